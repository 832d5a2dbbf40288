//! JSON bodies that describe a traced request step by step.

use super::NodeName;

documents! {

/// A node's most recent traces.
#[schema(as = Traces)]
struct TracesBody {
    /// The traces, newest first.
    traces: Vec<TraceBody>,
}

/// A request as recorded by its coordinator. Traces include the key but never the value.
#[schema(as = Trace)]
struct TraceBody {
    /// The `X-Request-Id` of the request.
    id: String,
    /// The node that coordinated the request.
    node: NodeName,
    #[schema(example = "PUT")]
    method: String,
    /// The key as text. Invalid UTF-8 is replaced with U+FFFD.
    #[schema(example = "name")]
    key: String,
    /// The key in base64. Present only if the key is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")] #[schema(nullable = false)]
    key_base64: Option<String>,
    /// When the request started, in milliseconds since 1970.
    started_ms: u64,
    /// The response status. Null if no response has been sent yet or the client disconnected first.
    status: Option<u16>,
    /// Whether the trace is final. Replies and hints may still be recorded after the response.
    complete: bool,
    /// The number of steps that were dropped because the trace reached its limit of 256.
    dropped_steps: usize,
    /// The nodes that appear in the steps. The coordinator comes first, followed by the others in
    /// numerical order.
    nodes: Vec<NodeName>,
    /// The steps in chronological order.
    steps: Vec<TraceStepBody>,
}

/// One step of a request.
#[schema(as = TraceStep)]
struct TraceStepBody {
    /// Microseconds since the start of the request. If a conditional write was forwarded to another
    /// node, that node's steps are timed as if it had received the request instantly.
    at_us: u64,
    /// The node that recorded the step: the coordinator, or the proposer of a conditional write.
    node: NodeName,
    /// One of `send` (a request to the peer), `reply` (the peer's reply), `skip` (the peer was not
    /// contacted), `silence` (the peer did not reply), `note` (a local decision) or `response` (the
    /// response to the client).
    #[schema(example = "reply")]
    kind: String,
    /// The other node involved in this step. It equals `node` for a request to the local replica,
    /// and is null for a note or a response.
    peer: Option<NodeName>,
    /// A short human-readable label, which may change between releases.
    #[schema(example = "on disk")]
    label: String,
    /// Human-readable details, such as why the step failed or how many replies have arrived. May be
    /// empty.
    #[schema(example = "2 of 2: enough")]
    detail: String,
}

}
