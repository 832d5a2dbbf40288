//! Propagates a client request's ID to every node that works on the request, so that it appears in
//! their logs.
//!
//! The ID is a task-local variable rather than a function argument, because no decision depends on
//! it. A request has an ID only if its client sent one or debug logging is on. For all other
//! requests, the only cost is reading the variable.
//!
//! A client may also ask for the steps of its request, which adds a [`Recorder`] to the variable.
//!
//! With the `otlp` feature, spans can be exported to OpenTelemetry. A span on another node becomes
//! a child of the span that sent the request.

use std::sync::Arc;

use tracing::{Instrument as _, Span};

pub(crate) mod debug_log;
#[cfg(feature = "otlp")]
mod otlp;
mod recorder;
mod round;

use a3_types::Trace;
pub use recorder::{RecordedSteps, Recorder, Recording};
pub(crate) use round::RoundRecorder;

tokio::task_local! {
    static CURRENT: (Option<Arc<Trace>>, Option<Arc<Recorder>>);
}

/// Runs `work` with `trace` as the current request ID.
pub(crate) fn with_trace<F: Future>(
    trace: Option<Arc<Trace>>,
    work: F,
) -> impl Future<Output = F::Output> {
    with_recorder(trace, None, work)
}

/// Runs `work` with `trace` as the current request ID, and records its steps if there is a
/// recorder.
pub fn with_recorder<F: Future>(
    trace: Option<Arc<Trace>>,
    recorder: Option<Arc<Recorder>>,
    work: F,
) -> impl Future<Output = F::Output> {
    CURRENT.scope((trace, recorder), work)
}

/// A request's tracing state, captured so that another task can work on its behalf.
#[derive(Clone, Debug)]
pub(crate) struct TraceContext {
    trace: Option<Arc<Trace>>,
    recorder: Option<Arc<Recorder>>,
    span: Span,
}

impl TraceContext {
    pub(crate) fn current() -> Self {
        Self { trace: current_trace(), recorder: current_recorder(), span: Span::current() }
    }

    pub(crate) fn records_steps(&self) -> bool {
        self.recorder.is_some()
    }

    pub(crate) fn run<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        with_recorder(self.trace, self.recorder, work).instrument(self.span)
    }
}

/// Returns the ID of the request that this task is working on.
pub(crate) fn current_trace() -> Option<Arc<Trace>> {
    CURRENT.try_with(|(trace, _)| trace.clone()).ok().flatten()
}

/// Returns the current request's recorder, if its client asked for a trace.
pub(crate) fn current_recorder() -> Option<Arc<Recorder>> {
    CURRENT.try_with(|(_, recorder)| recorder.clone()).ok().flatten()
}

/// Adds a note to the current request's trace, if the request is being traced.
pub(crate) fn record_note(label: &str, detail: &str) {
    if let Some(recorder) = current_recorder() {
        recorder.record_note(label, detail);
    }
}

/// Whether this node logs request events. If so, every request needs an ID, even if its client did
/// not send one.
pub fn is_logging_enabled() -> bool {
    tracing::enabled!(target: "a3::events", tracing::Level::DEBUG)
}

/// Creates the span that attaches a request's ID to this node's log lines.
pub fn span(trace: Option<&Trace>) -> Span {
    let Some(trace) = trace else { return Span::none() };

    let id = trace.request_id();
    let parent = trace.traceparent();
    let span = tracing::debug_span!(target: "a3::events", "request", id, trace = parent);
    #[cfg(feature = "otlp")]
    otlp::set_remote_parent(&span, trace);
    span
}

/// Returns the trace to attach to outgoing requests, with `span` as their parent.
#[cfg(feature = "otlp")]
pub fn child_of(span: &Span, trace: Option<Arc<Trace>>) -> Option<Arc<Trace>> {
    otlp::child_of(span, trace)
}

/// Returns the trace to attach to outgoing requests. Without OpenTelemetry, it is unchanged.
#[cfg(not(feature = "otlp"))]
pub fn child_of(_: &Span, trace: Option<Arc<Trace>>) -> Option<Arc<Trace>> {
    trace
}
