//! Records the steps of a traced request, timed by this node's clock.
//!
//! Invariants:
//! - A recording is complete when its [`Recorder`] is dropped. Every task and every open request
//!   that may still add a step holds the recorder.
//! - A recording holds at most [`TRACE_STEPS_MAX`] steps plus the response.
//! - Steps never contain stored values.

use std::sync::Arc;

use a3_types::limits::{TRACE_STEPS_MAX, TRACE_TEXT_CHARS_MAX};
use a3_types::{NodeNum, TraceStep, TraceStepKind};
use parking_lot::Mutex;
use tokio::time::Instant;

#[derive(Clone, Debug, Default)]
pub struct RecordedSteps {
    pub steps: Vec<TraceStep>,
    /// How many steps were discarded because the recording was full.
    pub dropped: usize,
    /// The HTTP status, once the client has its response.
    pub status: Option<u16>,
    /// Whether the recording has finished.
    pub is_complete: bool,
}

/// A handle for reading the steps that a [`Recorder`] has collected.
#[derive(Clone, Debug, Default)]
pub struct Recording(Arc<Mutex<RecordedSteps>>);

impl Recording {
    /// Returns the recorded steps in chronological order.
    pub fn read(&self) -> RecordedSteps {
        let mut recorded = self.0.lock().clone();
        recorded.steps.sort_by_key(|step| step.at_us);
        recorded
    }
}

/// Adds the steps of one request to its [`Recording`].
#[derive(Debug)]
pub struct Recorder {
    me: NodeNum,
    started_at: Instant,
    recording: Recording,
}

impl Recorder {
    pub fn new(me: NodeNum) -> Arc<Self> {
        Arc::new(Self { me, started_at: Instant::now(), recording: Recording::default() })
    }

    pub fn recording(&self) -> Recording {
        self.recording.clone()
    }

    /// Records the response to the client, even if the recording is full.
    pub fn record_response(&self, status: u16, detail: &str) {
        let step =
            self.new_step(TraceStepKind::Response, None, &format!("response {status}"), detail);
        let mut recorded = self.recording.0.lock();
        recorded.status = Some(status);
        recorded.steps.push(step);
    }

    /// Records a decision that this node made.
    pub(crate) fn record_note(&self, label: &str, detail: &str) {
        self.push(self.new_step(TraceStepKind::Note, None, label, detail));
    }

    /// Records a step that involves a peer. Returns its index, or `None` if the recording is full.
    pub(crate) fn record_peer_step(
        &self,
        kind: TraceStepKind,
        peer: NodeNum,
        label: &str,
        detail: &str,
    ) -> Option<usize> {
        self.push(self.new_step(kind, Some(peer), label, detail))
    }

    /// Appends `text` to the detail of an earlier step.
    pub(super) fn append_detail(&self, index: usize, text: &str) {
        if let Some(TraceStep { detail, .. }) = self.recording.0.lock().steps.get_mut(index) {
            let separator = if detail.is_empty() { "" } else { "; " };
            *detail = truncate(&format!("{detail}{separator}{text}"));
        }
    }

    /// Adds the steps that a remote proposer reported for a request sent at `sent_us`. Their times
    /// are taken as relative to `sent_us` and capped at the current time, so the two nodes' clocks
    /// need not agree.
    pub(crate) fn add_remote_steps(&self, sent_us: u64, steps: Vec<TraceStep>) {
        let now_us = self.elapsed_us();
        for step in steps {
            let at_us = sent_us.saturating_add(step.at_us).min(now_us);
            self.push(TraceStep {
                at_us,
                label: truncate(&step.label),
                detail: truncate(&step.detail),
                ..step
            });
        }
    }

    /// Returns the microseconds since the request began.
    pub(crate) fn elapsed_us(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    fn new_step(
        &self,
        kind: TraceStepKind,
        peer: Option<NodeNum>,
        label: &str,
        detail: &str,
    ) -> TraceStep {
        let label = truncate(label);
        let detail = truncate(detail);
        TraceStep { at_us: self.elapsed_us(), node: self.me, kind, peer, label, detail }
    }

    fn push(&self, step: TraceStep) -> Option<usize> {
        let mut recorded = self.recording.0.lock();
        let index = recorded.steps.len();
        if index >= TRACE_STEPS_MAX {
            recorded.dropped += 1;
            return None;
        }

        recorded.steps.push(step);
        Some(index)
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        self.recording.0.lock().is_complete = true;
    }
}

fn truncate(text: &str) -> String {
    text.chars().take(TRACE_TEXT_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn recording_is_limited_and_keeps_the_response() {
        let recorder = Recorder::new(NodeNum(1));
        let recording = recorder.recording();

        for _ in 0..TRACE_STEPS_MAX + 5 {
            recorder.record_note("read", &"é".repeat(TRACE_TEXT_CHARS_MAX + 1));
        }
        recorder.record_response(200, "");
        assert!(!recording.read().is_complete);

        drop(recorder);
        let RecordedSteps { steps, dropped, status, is_complete } = recording.read();
        assert_eq!((steps.len(), dropped), (TRACE_STEPS_MAX + 1, 5));
        assert_eq!((status, is_complete), (Some(200), true));
        assert_eq!(steps[0].detail.chars().count(), TRACE_TEXT_CHARS_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn steps_of_a_proposer_lie_between_the_request_and_its_reply() {
        let recorder = Recorder::new(NodeNum(1));
        let step =
            |at_us| TraceStep { at_us, ..recorder.new_step(TraceStepKind::Note, None, "", "") };
        tokio::time::advance(Duration::from_millis(5)).await;

        recorder.add_remote_steps(1_000, vec![step(500), step(u64::MAX)]);
        let times: Vec<u64> = recorder.recording().read().steps.iter().map(|s| s.at_us).collect();
        assert_eq!(times, [1_500, 5_000]);
    }
}
