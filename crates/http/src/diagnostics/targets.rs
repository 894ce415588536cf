//! Checks the targets that producers scrape.

use aklight_protocol::api::Finding;
use aklight_store::history::ScrapedTarget;

/// The number of targets whose problems are listed.
const LISTED_MAX: usize = 10;

pub(super) fn check_targets(targets: &[ScrapedTarget]) -> Vec<Finding> {
    let mut findings: Vec<_> = targets.iter().filter_map(check_target).collect();
    if findings.len() > LISTED_MAX {
        let further = findings.len() - LISTED_MAX;
        findings.truncate(LISTED_MAX);
        findings.push(Finding::problem(
            "targets",
            format!("{further} further targets have problems: /api/v1/targets lists them"),
        ));
    } else if findings.is_empty() && !targets.is_empty() {
        findings.push(Finding::ok(
            "targets",
            format!("all scraped targets are up: {}", targets.len()),
        ));
    }
    findings
}

fn check_target(target: &ScrapedTarget) -> Option<Finding> {
    let job = target.labels.get("job");
    let instance = target.labels.get("instance");
    let description = &target.description;
    let error = &description.error;

    let text = if description.url.is_empty() {
        format!(
            "the job {job} on {} has a problem: {error}",
            description.producer
        )
    } else if !target.is_up {
        format!("the job {job} cannot scrape {instance}: {error}")
    } else if !error.is_empty() {
        format!("the job {job} loses samples of {instance}: {error}")
    } else if target.producers.len() > 1 {
        let producers: Vec<_> = target
            .producers
            .iter()
            .take(LISTED_MAX)
            .map(String::as_str)
            .collect();
        let text = format!(
            "{} have scraped {instance} of the job {job} within the last hour: if they still do, their samples are mixed, so give each another label",
            producers.join(" and ")
        );
        return Some(Finding::note("targets", text));
    } else {
        return None;
    };
    Some(Finding::problem("targets", text))
}
