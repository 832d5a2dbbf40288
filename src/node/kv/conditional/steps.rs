//! Records the proposer's rounds, its verdict and any forwarding in a request's trace.

use a3_ports::{PeerError, PeerReply, ReplicaRequest};
use a3_protocol::register::ProposerStep;
use a3_protocol::topology::ring::Placement;
use a3_types::{NodeNum, TraceStepKind, Verdict};

use crate::kv::coordinator::Coordinator;
use crate::trace::{self, Recorder};

/// Records the state machine's next step.
pub(super) fn record_proposer(
    coordinator: &Coordinator,
    placement: &Placement,
    step: &ProposerStep,
    has_open_round: bool,
) {
    match step {
        ProposerStep::Send { to, request: ReplicaRequest::Prepare { .. } } => {
            coordinator.trace_majority_round("prepare", placement, to);
        }
        ProposerStep::Send { to, .. } => coordinator.trace_majority_round("accept", placement, to),
        ProposerStep::Done(verdicts)
            if !has_open_round && matches!(verdicts[..], [Verdict::Unavailable { .. }, ..]) =>
        {
            coordinator.trace_majority_round("prepare", placement, &[]);
        }
        ProposerStep::BackOff { .. } => {
            trace::record_note("retry", "the proposer must retry with a higher ballot")
        }
        ProposerStep::Wait
        | ProposerStep::Remember { .. }
        | ProposerStep::Write { .. }
        | ProposerStep::Done(_) => {}
    }
}

pub(super) fn record_verdict(verdict: &Verdict) {
    let Some(recorder) = trace::current_recorder() else { return };
    let detail = match verdict {
        Verdict::Applied { .. } => "the write was applied".into(),
        Verdict::ConditionFailed { current: Some(record) } if !record.is_tombstone() => {
            format!("the condition is false: the key has version {}", record.version)
        }
        Verdict::ConditionFailed { .. } => "the condition is false: the key has no value".into(),
        Verdict::FailedBefore { .. } => "the condition was false".into(),
        Verdict::Unfit { error, .. } => error.to_string(),
        Verdict::IdempotencyKeyReused => {
            "the Idempotency-Key was already used for another request".into()
        }
        Verdict::Conflict => "timed out competing with other conditional writes".into(),
        Verdict::MustWait { proposer } => format!("waiting in line at {proposer}"),
        Verdict::VersionsExhausted => {
            "the key's conditional-write counter is at its maximum".into()
        }
        Verdict::Unavailable { .. } => "too few replicas replied, so nothing was written".into(),
        Verdict::Unknown { .. } => String::from("unknown: the write may have been applied"),
    };
    recorder.record_note("verdict", &detail);
}

/// Records that a proposal is being forwarded, and returns the step's time in microseconds.
pub(super) fn record_forward(recorder: &Recorder, to: NodeNum) -> u64 {
    recorder.record_note(
        "forward",
        &format!("{to} is the first reachable home replica, so it is the proposer"),
    );
    recorder.record_peer_step(TraceStepKind::Send, to, "propose", "");
    recorder.elapsed_us()
}

/// Records a remote proposer's reply, along with the steps that it reported.
pub(super) fn record_proposer_reply(
    recorder: &Recorder,
    from: NodeNum,
    sent_us: u64,
    reply: &Result<PeerReply, PeerError>,
) {
    let (kind, label, detail) = match reply {
        Ok(PeerReply::Proposed { steps, .. }) if !steps.is_empty() => {
            recorder.add_remote_steps(sent_us, steps.clone());
            (TraceStepKind::Reply, "verdict", format!("end of the trace from {from}"))
        }
        Ok(_) => (TraceStepKind::Reply, "verdict", format!("{from} sent no trace")),
        Err(PeerError::Refused(reason)) => (TraceStepKind::Reply, "rejected", reason.clone()),
        Err(error) => (TraceStepKind::NoReply, "no reply", error.to_string()),
    };
    recorder.record_peer_step(kind, from, label, &detail);
}
