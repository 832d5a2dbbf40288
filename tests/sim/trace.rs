//! A log with one line per event. It is normally disabled for speed, and a failing seed is run a
//! second time to produce it.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;

/// How many events an excerpt shows before each time of interest, unless `SIM_LINES` is set.
const LEADING_EVENTS: usize = 50;
/// How many faults it adds from before those events, because they may still be in effect.
/// Only the latest of each kind counts, so that frequent restarts do not hide a wiped disk.
const EARLIER_FAULTS: usize = 30;

pub(crate) struct Trace {
    enabled: bool,
    started_at: Instant,
    lines: Mutex<Vec<Line>>,
}

struct Line {
    at: Instant,
    text: String,
    is_call: bool,
}

impl Line {
    fn names_a_key(&self) -> bool {
        self.text.contains("Key(")
    }

    /// Whether the line reports a fault or another event that affects a whole node.
    fn is_fault(&self) -> bool {
        !self.is_call && !self.names_a_key()
    }

    /// Returns the words that name a fault's node and kind, such as "n1's disk is full".
    fn fault_kind(&self) -> Vec<&str> {
        let is_amount = |word: &&str| word.starts_with(|first: char| first.is_ascii_digit());
        self.text.split_whitespace().filter(|word| !is_amount(word)).take(4).collect()
    }
}

impl Trace {
    pub(crate) fn new(enabled: bool) -> Arc<Self> {
        Arc::new(Self { enabled, started_at: Instant::now(), lines: Mutex::default() })
    }

    pub(crate) fn log(&self, event: impl Display) {
        self.push(event, false);
    }

    /// Logs a call between two nodes. Most calls are background work, which an excerpt omits.
    pub(crate) fn log_call(&self, call: impl Display) {
        self.push(call, true);
    }

    fn push(&self, event: impl Display, is_call: bool) {
        if !self.enabled {
            return;
        }

        let time = self.started_at.elapsed();
        let text = format!("{:3}.{:03} {event}", time.as_secs(), time.subsec_millis());
        self.lines.lock().push(Line { at: Instant::now(), text, is_call });
    }

    /// Converts an instant to the seconds shown in the trace.
    pub(crate) fn seconds(&self, time: Instant) -> f64 {
        (time - self.started_at).as_secs_f64()
    }

    pub(crate) fn lines(&self) -> Vec<String> {
        self.lines.lock().iter().map(|line| line.text.clone()).collect()
    }

    /// Returns the run's settings, and the events and faults that led up to each of `times`, where
    /// `None` is the end of the run. If a `key` is given, events about other keys are left out.
    pub(crate) fn excerpt(&self, key: Option<&str>, times: &[Option<Instant>]) -> String {
        let requested_count = std::env::var("SIM_LINES").ok().and_then(|text| text.parse().ok());
        let is_relevant = |line: &&Line| {
            if line.names_a_key() {
                key.is_none_or(|key| line.text.contains(key))
            } else {
                line.is_fault() || requested_count.is_some()
            }
        };
        let all_lines = self.lines.lock();
        let lines: Vec<&Line> = all_lines.iter().filter(is_relevant).collect();

        let mut shown = BTreeSet::from([0]);
        let mut window_starts = BTreeSet::new();
        for time in times {
            let end = lines.partition_point(|line| time.is_none_or(|time| line.at <= time));
            let start = end.saturating_sub(requested_count.unwrap_or(LEADING_EVENTS));
            let mut kinds = BTreeSet::new();
            let earlier_faults = (0..start)
                .rev()
                .filter(|index| lines[*index].is_fault())
                .filter(|index| kinds.insert(lines[*index].fault_kind()));
            shown.extend(earlier_faults.take(EARLIER_FAULTS).chain(start..end));
            window_starts.insert(start);
        }

        let mut excerpt = Vec::new();
        for &index in &shown {
            if index > 0 && !shown.contains(&(index - 1)) && window_starts.contains(&index) {
                excerpt.push("    ... (events omitted, except for the latest faults)");
            }
            excerpt.push(&lines[index].text);
        }
        excerpt.join("\n")
    }
}

#[tokio::test(start_paused = true)]
async fn excerpt_ends_at_the_violation_and_keeps_earlier_faults() {
    let trace = Trace::new(true);
    trace.log("3 nodes");
    trace.log("n1 crashes");
    for number in 0..500 {
        trace.log(format_args!("n3 hangs for {number} ms"));
        trace.log(format_args!("n2 stores Key(a) {number}"));
        trace.log("n2 stores Key(b)");
    }
    let violated_at = Instant::now();
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    trace.log("final read of Key(a)");

    let excerpt = trace.excerpt(Some("Key(a)"), &[Some(violated_at)]);

    assert!(excerpt.contains("n1 crashes"));
    assert!(excerpt.ends_with("Key(a) 499"));
    assert!(!excerpt.contains("Key(b)"));
}
