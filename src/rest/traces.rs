//! Documents that describe a traced request step by step.

use super::NodeName;

documents! {

/// The last traces of a node.
#[schema(as = Traces)]
struct TracesBody {
    /// The newest trace comes first.
    traces: Vec<TraceBody>,
}

/// One request, as its coordinator recorded it. A trace has the key, but no value.
#[schema(as = Trace)]
struct TraceBody {
    /// The `X-Request-Id` of the request.
    id: String,
    /// The coordinator.
    node: NodeName,
    #[schema(example = "PUT")]
    method: String,
    /// The key as text. Bytes that are not UTF-8 show as U+FFFD.
    #[schema(example = "name")]
    key: String,
    /// The exact key. Present if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")] #[schema(nullable = false)]
    key_base64: Option<String>,
    /// The start of the request in milliseconds since 1970.
    started_ms: u64,
    /// The response status. Null if no response has been sent yet or the client disconnected first.
    status: Option<u16>,
    /// Whether the trace is final. Replies and hints may still be recorded after the response.
    complete: bool,
    /// The number of steps that are missing, because a trace has at most 256.
    dropped_steps: usize,
    /// The nodes that the steps name: the coordinator, then the others by their numbers.
    nodes: Vec<NodeName>,
    /// The steps in chronological order.
    steps: Vec<TraceStepBody>,
}

/// One step of a request.
#[schema(as = TraceStep)]
struct TraceStepBody {
    /// Microseconds since the start of the request. Steps on a remote proposer are timed from when
    /// the coordinator forwarded the request.
    at_us: u64,
    /// The node that recorded the step: the coordinator, or the proposer of a conditional write.
    node: NodeName,
    /// `send`: a request to the peer. `reply`: its reply. `skip`: the peer is not asked. `silence`:
    /// the peer does not reply. `note`: a decision of the node. `response`: to the client.
    #[schema(example = "reply")]
    kind: String,
    /// The other node. It is the node itself for its own replica, and null for a note or a
    /// response.
    peer: Option<NodeName>,
    /// A short human-readable label, which may change between releases.
    #[schema(example = "on disk")]
    label: String,
    /// A human-readable reason or count. May be empty.
    #[schema(example = "2 of 2: enough")]
    detail: String,
}

}
