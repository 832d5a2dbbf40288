//! Traces of client requests across nodes. They are purely diagnostic and never affect a decision.

use super::id::NodeNum;

/// Longest request id that a client may send, in bytes.
const REQUEST_ID_BYTES_MAX: usize = 128;

/// A request's ID, and the W3C `traceparent` header if the client sent one.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Trace {
    request_id: Box<str>,
    traceparent: Option<Box<str>>,
}

impl Trace {
    /// Returns `None` if the ID is invalid. An invalid `traceparent` is ignored.
    pub fn new(request_id: &str, traceparent: Option<&str>) -> Option<Self> {
        let parent = traceparent.filter(|t| is_traceparent(t.as_bytes()));
        is_request_id(request_id.as_bytes())
            .then(|| Self { request_id: request_id.into(), traceparent: parent.map(Into::into) })
    }

    pub fn request_id(&self) -> &str {
        &self.request_id
    }

    pub fn traceparent(&self) -> Option<&str> {
        self.traceparent.as_deref()
    }
}

/// One step of a traced request. Steps never contain stored values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraceStep {
    /// The microseconds since the request began.
    pub at_us: u64,
    /// The node that recorded the step.
    pub node: NodeNum,
    pub kind: TraceStepKind,
    /// The other node involved in this step, or `None` for `Note` and `Response` steps.
    pub peer: Option<NodeNum>,
    /// A word or two that labels the step in a sequence diagram.
    pub label: String,
    /// An explanation, such as a reason or the number of replies so far. May be empty.
    pub detail: String,
}

/// The kind of a step, which decides how it is drawn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TraceStepKind {
    /// The node sends a request to the peer.
    Send,
    /// The peer's reply arrives.
    Reply,
    /// The node sends no request to the peer.
    Skip,
    /// The peer does not reply.
    NoReply,
    /// The node records a local decision.
    Note,
    /// The client gets its response.
    Response,
}

impl TraceStepKind {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Send => "send",
            Self::Reply => "reply",
            Self::Skip => "skip",
            Self::NoReply => "silence",
            Self::Note => "note",
            Self::Response => "response",
        }
    }

    /// Parses a kind. Unknown kinds, which a later release may send, become notes.
    pub fn from_name(name: &str) -> Self {
        let mut kinds =
            [Self::Send, Self::Reply, Self::Skip, Self::NoReply, Self::Response].into_iter();
        kinds.find(|kind| kind.as_str() == name).unwrap_or(Self::Note)
    }
}

/// Whether a request id is valid: printable ASCII without spaces, at most 128 bytes.
pub fn is_request_id(id: &[u8]) -> bool {
    !id.is_empty() && id.len() <= REQUEST_ID_BYTES_MAX && id.iter().all(u8::is_ascii_graphic)
}

/// Whether `value` has the form `00-<32 hex>-<16 hex>-<2 hex>` (W3C Trace Context), with nonzero
/// trace and span IDs. Only such headers are forwarded to other nodes.
pub fn is_traceparent(value: &[u8]) -> bool {
    let is_hex = |part: &[u8]| part.iter().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    let is_id = |part: &[u8], length| {
        part.len() == length && is_hex(part) && part.iter().any(|b| *b != b'0')
    };

    let mut parts = value.split(|b| *b == b'-');
    let [version, trace, parent, flags, rest] = std::array::from_fn(|_| parts.next());
    version.is_some_and(|part| part.len() == 2 && is_hex(part) && part != b"ff")
        && trace.is_some_and(|part| is_id(part, 32))
        && parent.is_some_and(|part| is_id(part, 16))
        && flags.is_some_and(|part| part.len() == 2 && is_hex(part))
        && rest.is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    #[test]
    fn only_a_valid_traceparent_is_forwarded() {
        assert!(is_traceparent(PARENT.as_bytes()));
        for bad in [
            "",
            "00",
            "ff-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
            "00-4BF92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01-x",
            "00-00000000000000000000000000000000-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-0000000000000000-01",
        ] {
            assert!(!is_traceparent(bad.as_bytes()), "{bad}");
            assert_eq!(Trace::new("a", Some(bad)).unwrap().traceparent(), None);
        }
    }

    #[test]
    fn request_id_must_be_short_and_printable() {
        assert_eq!(Trace::new("abc-1", Some(PARENT)).unwrap().traceparent(), Some(PARENT));
        for bad in ["", "a b", "a\nb", &"x".repeat(REQUEST_ID_BYTES_MAX + 1)] {
            assert_eq!(Trace::new(bad, None), None, "{bad}");
        }
    }
}
