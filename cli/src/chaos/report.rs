//! Prints the report at the end of a run: the faults, the counts, and the errors.

use aklight_oracle::{QueueCounts, Rule};

use super::nemesis::Broken;
use super::story::Story;
use super::witness::{Silence, Witness};

/// The results of a chaos run, apart from what its clients observed.
pub struct Report {
    /// The number of injected faults of each kind, or `None` if this program did not inject faults itself.
    pub broken: Option<Broken>,
    /// The number of records that each broker holds at the end.
    pub copies: Vec<u64>,
    /// The number of bytes that each broker's data takes on the disk.
    pub disk_bytes: Vec<u64>,
}

impl Report {
    /// Prints the report. Returns true if nothing is wrong.
    pub fn tell(&self, story: &Story, witness: &Witness, seed: u64) -> bool {
        let elections = witness.elections();
        let (counts, silence) = witness.counts();
        let messages = witness.queue_counts();
        let (others, violations, left_out) = witness.finish();
        story.line("");
        let sent = counts.sent;
        story.line(&format!(
            "records      {sent} sent, {} acknowledged, {} with an unknown result, {} refused",
            counts.acked, counts.unknown, counts.refused
        ));
        story.line(&format!("consumers    {} records delivered, with repeats", counts.delivered));
        tell_queue(story, messages);
        let copies: Vec<_> = self.copies.iter().map(u64::to_string).collect();
        story.line(&format!("copies       {} records, read at the end", copies.join(", ")));
        if let Some(broken) = &self.broken {
            story.line(&format!(
                "broken       {} kills, {} kills of all at once, {} restarts, {} pauses, \
                 {} isolations, {} slow, {} full disks",
                broken.kills,
                broken.kills_of_all,
                broken.restarts,
                broken.pauses,
                broken.isolations,
                broken.slows,
                broken.full_disks
            ));
        }
        story.line(&format!("elections    {elections} observed after the first ones"));
        let Silence { longest_us, ended_us } = silence;
        let seconds = |us: u64| us as f64 / 1e6;
        story.line(&format!(
            "silence      {:.2} s at most between two ACKs, until {:.1} s",
            seconds(longest_us),
            seconds(ended_us)
        ));
        let disk_bytes: u64 = self.disk_bytes.iter().sum();
        if disk_bytes > 0 && sent > 0 {
            story.line(&format!(
                "disk         {} MiB on all brokers, {} bytes per record and copy",
                disk_bytes >> 20,
                disk_bytes / sent / self.disk_bytes.len().max(1) as u64
            ));
        }
        // If there are very many violations, only the first ones are listed, so the counts below may be too low.
        let at_least = if left_out > 0 { "at least " } else { "" };
        let of = |rules: &[Rule]| violations.iter().filter(|v| rules.contains(&v.rule)).count();
        let lost = of(&[Rule::Durable, Rule::Delivered, Rule::Worked]);
        story.line(&format!("lost         {at_least}{lost}"));
        story.line(&format!("doubled      {at_least}{}", of(&[Rule::Once, Rule::DeadOnce])));
        for text in &others {
            story.line(&format!("WRONG        {text}"));
        }
        for violation in &violations {
            story.line(&format!("VIOLATION    {violation}"));
        }
        if left_out > 0 {
            story.line(&format!("VIOLATION    and {left_out} more"));
        }
        let wrong = (others.len() + violations.len()) as u64 + left_out;
        match wrong {
            0 => story.line("every promise was kept"),
            _ => story.line(&format!("{wrong} findings with seed {seed}")),
        }
        wrong == 0
    }
}

fn tell_queue(story: &Story, QueueCounts { sent, finished, dead, received }: QueueCounts) {
    if sent > 0 {
        story.line(&format!(
            "queue        {sent} messages sent, {finished} finished, {dead} of them as dead letters; {received} attempts"
        ));
    }
}
