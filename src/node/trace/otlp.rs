//! Links spans across nodes into one OpenTelemetry trace.

use std::sync::Arc;

use a3_types::Trace;
use opentelemetry::Context;
use opentelemetry::trace::{
    SpanContext, SpanId, TraceContextExt as _, TraceFlags, TraceId, TraceState,
};
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt as _;

/// Makes the span a child of the sender's span. Does nothing if no spans are exported.
pub(super) fn set_remote_parent(span: &Span, trace: &Trace) {
    if let Some(parent) = trace.traceparent().and_then(parse_traceparent) {
        // This fails if no layer exports spans.
        let _ = span.set_parent(Context::new().with_remote_span_context(parent));
    }
}

/// Returns a copy of `trace` that has `span` as its parent.
pub(super) fn child_of(span: &Span, trace: Option<Arc<Trace>>) -> Option<Arc<Trace>> {
    let trace = trace?;
    let context = span.context();
    let local = context.span().span_context().clone();
    if !local.is_valid() {
        return Some(trace);
    }

    let parent =
        format!("00-{}-{}-{:02x}", local.trace_id(), local.span_id(), local.trace_flags().to_u8());
    Trace::new(trace.request_id(), Some(&parent)).map(Arc::new)
}

/// Parses a `traceparent`: version, trace, span, flags. Returns `None` if it is malformed.
fn parse_traceparent(traceparent: &str) -> Option<SpanContext> {
    let mut parts = traceparent.split('-').skip(1);
    let trace = TraceId::from_hex(parts.next()?).ok()?;
    let span = SpanId::from_hex(parts.next()?).ok()?;
    let flags = TraceFlags::new(u8::from_str_radix(parts.next()?, 16).ok()?);

    let context = SpanContext::new(trace, span, flags, true, TraceState::default());
    context.is_valid().then_some(context)
}
