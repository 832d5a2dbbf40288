//! The id of a client's request, carried to every node that works on it, so that their log lines
//! have it.
//!
//! The id is a variable of the task and no function argument, as no decision depends on it. A
//! request has none if its client sent none and events are not logged. The only cost is then one
//! read of the variable.
//!
//! A client may also ask for the steps of its request. The same variable then has a [`Recorder`].
//!
//! With the feature `otlp`, spans are exported if the command line has enabled this. The spans of
//! other nodes belong to the span that caused them.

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

/// Runs the work with this id.
pub fn carried<F: Future>(trace: Option<Arc<Trace>>, work: F) -> impl Future<Output = F::Output> {
    recorded(trace, None, work)
}

/// Runs the work with this id, and records its steps if there is a recorder.
pub fn recorded<F: Future>(
    trace: Option<Arc<Trace>>,
    recorder: Option<Arc<Recorder>>,
    work: F,
) -> impl Future<Output = F::Output> {
    CURRENT.scope((trace, recorder), work)
}

/// The id, the recorder and the span of a request, for another task that works on it.
#[derive(Clone, Debug)]
pub(crate) struct TraceContext(Option<Arc<Trace>>, Option<Arc<Recorder>>, Span);

impl TraceContext {
    pub(crate) fn current() -> Self {
        Self(current(), recorder(), Span::current())
    }

    pub(crate) fn records_steps(&self) -> bool {
        self.1.is_some()
    }

    pub(crate) fn run<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        recorded(self.0, self.1, work).instrument(self.2)
    }
}

/// Returns the id of the request that this task works on.
pub(crate) fn current() -> Option<Arc<Trace>> {
    CURRENT.try_with(|(trace, _)| trace.clone()).ok().flatten()
}

/// Returns the recorder of the request that this task works on, if its client asked for the steps.
pub(crate) fn recorder() -> Option<Arc<Recorder>> {
    CURRENT.try_with(|(_, recorder)| recorder.clone()).ok().flatten()
}

/// Records a decision, if the request has a recorder.
pub(crate) fn note(label: &str, detail: &str) {
    if let Some(recorder) = recorder() {
        recorder.note(label, detail);
    }
}

/// Whether events of requests are logged here. A request then needs an id even if its client sent
/// none.
pub fn wanted() -> bool {
    tracing::enabled!(target: "a3::events", tracing::Level::DEBUG)
}

/// Returns the span for the log lines of a request on this node.
pub fn span(trace: Option<&Trace>) -> Span {
    let Some(trace) = trace else { return Span::none() };
    let (id, parent) = (trace.request_id(), trace.traceparent());
    let span = tracing::debug_span!(target: "a3::events", "request", id, trace = parent);
    #[cfg(feature = "otlp")]
    otlp::join(&span, trace);
    span
}

/// Returns the id for the requests that the span's work sends. It names this span as their parent.
#[cfg(feature = "otlp")]
pub fn within(span: &Span, trace: Option<Arc<Trace>>) -> Option<Arc<Trace>> {
    otlp::within(span, trace)
}

/// Returns the id for the requests that the span's work sends.
#[cfg(not(feature = "otlp"))]
pub fn within(_: &Span, trace: Option<Arc<Trace>>) -> Option<Arc<Trace>> {
    trace
}
