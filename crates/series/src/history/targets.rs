//! The targets that producers scrape, from their descriptions and the series of their last scrapes.

use std::collections::BTreeSet;

use aklight_common::Pattern;
use aklight_common::labels::{Labels, NAME};
use aklight_common::sample::is_stale;
use aklight_common::series::{PREFIX, TargetDescription};
use aklight_partition::StoreError;
use aklight_promql::LOOKBACK_MS;
use aklight_tsdb::{DAY_MS, LabelMatcher, Samples, SelectRange, SelectedSeries};
use foldhash::HashMap;

use super::HistoryReader;
use super::topics::public_labels;
use crate::{KIND, kind};

/// A producer repeats the description of a target within this time, unless it scrapes less often.
const DESCRIPTION_INTERVAL_MS: i64 = 3_600_000 + LOOKBACK_MS;

/// The number of recent descriptions of a target that are searched for other producers.
const DESCRIPTIONS_READ_MAX: usize = 16;

/// A target that is being scraped.
#[derive(Debug)]
pub struct ScrapedTarget {
    /// Its labels, with `job` and `instance`.
    pub labels: Labels,
    /// What its producer has last reported.
    pub description: TargetDescription,
    /// Whether the last scrape has succeeded.
    pub is_up: bool,
    /// When that scrape began, in Unix milliseconds.
    pub last_scrape_ms: i64,
    /// How long it took.
    pub last_scrape_seconds: f64,
    /// The producers that have scraped a target with these labels within the last hour.
    pub producers: BTreeSet<String>,
}

/// Returns the producers that have lately described a target.
fn recent_producers(series: &SelectedSeries, now_ms: i64) -> Result<BTreeSet<String>, StoreError> {
    let times = now_ms - DESCRIPTION_INTERVAL_MS..=i64::MAX;
    let chunks = series.chunks(&times)?;
    let mut samples = Samples::default();
    let mut producers = Vec::new();
    for chunk in (0..chunks.infos.len()).rev().take(DESCRIPTIONS_READ_MAX) {
        chunks.decode(chunk, &mut samples)?;
        samples.retain(&times);

        let newest = samples
            .values
            .iter()
            .rev()
            .take(DESCRIPTIONS_READ_MAX - producers.len());
        let descriptions = newest.filter_map(|index| {
            serde_json::from_slice::<TargetDescription>(samples.object(*index)).ok()
        });
        producers.extend(descriptions.map(|description| description.producer));
    }
    Ok(producers.into_iter().collect())
}

impl HistoryReader {
    /// Returns the targets whose series the principal may read, ordered by their labels.
    ///
    /// # Errors
    /// Those of every query.
    pub fn targets(&self) -> Result<Vec<ScrapedTarget>, StoreError> {
        let now_ms = self.now_ms();
        // The longest interval of scrapes is a day.
        let times = now_ms - DAY_MS - DESCRIPTION_INTERVAL_MS..=i64::MAX;
        let topics = Vec::from_iter(Pattern::new(&format!("{PREFIX}+/+")));
        let select = |name, kind| -> Result<HashMap<Labels, SelectedSeries>, StoreError> {
            let matchers = [
                LabelMatcher::equals(NAME, name),
                LabelMatcher::equals(KIND, kind),
            ];
            let range = SelectRange::from(times.clone());
            let selected = self.select_in(&topics, &matchers, range)?.into_iter();
            Ok(selected
                .map(|series| (public_labels(&series.labels).with(NAME, ""), series))
                .collect())
        };
        let descriptions = select("up", kind::JSON)?;
        if descriptions.is_empty() {
            return Ok(Vec::new());
        }
        let up_series = select("up", kind::NUMBER)?;
        let durations = select("scrape_duration_seconds", kind::NUMBER)?;

        let last_sample = |series: Option<&SelectedSeries>| -> Result<_, StoreError> {
            match series {
                Some(series) => Ok(series.last(&times)?.iter().next_back()),
                None => Ok(None),
            }
        };
        let mut targets = Vec::new();
        for (labels, series) in descriptions {
            let Some((last_scrape_ms, up)) = last_sample(up_series.get(&labels))? else {
                continue;
            };
            let last = series.last(&times)?;
            let json = last
                .values
                .last()
                .map_or(&[][..], |index| last.object(*index));
            self.charge(size_of::<ScrapedTarget>() + 2 * json.len())?;
            let description: TargetDescription = serde_json::from_slice(json).unwrap_or_default();

            let lookback_ms = description
                .interval_ms
                .saturating_mul(2)
                .max(LOOKBACK_MS as u64);
            if now_ms.saturating_sub(last_scrape_ms) > lookback_ms.min(i64::MAX as u64) as i64 {
                continue;
            }

            // The samples after a staleness marker are another sender's, or they would have a new description.
            let described_ms = last.times.last().copied().unwrap_or(last_scrape_ms);
            let since =
                up_series[&labels].samples_within(&(described_ms..=i64::MAX), &self.budget)?;
            if since.values.iter().copied().any(is_stale) {
                continue;
            }

            let producers = recent_producers(&series, now_ms)?;
            self.charge(producers.iter().map(String::len).sum())?;
            targets.push(ScrapedTarget {
                last_scrape_seconds: last_sample(durations.get(&labels))?
                    .map_or(0.0, |(_, seconds)| seconds),
                labels,
                description,
                is_up: up == 1.0,
                last_scrape_ms,
                producers,
            });
        }
        targets.sort_unstable_by(|one, other| one.labels.cmp(&other.labels));
        Ok(targets)
    }
}
