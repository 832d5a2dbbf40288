//! Delivers a reply to whoever sent the request.

use std::fmt;
use std::sync::Arc;

use a3_types::{PeerError, ReplicaResult};

/// Receives replies. `deliver` only stores the reply and wakes the reader; it never blocks.
pub trait Inbox: Send + Sync {
    /// `tag` is the value passed to [`ReplyTo::new`], and identifies the request.
    fn deliver(&self, tag: u64, reply: ReplicaResult);
}

/// Where to send the reply to one request. If dropped without a reply, it sends
/// [`PeerError::Lost`].
pub struct ReplyTo {
    inbox: Option<Arc<dyn Inbox>>,
    tag: u64,
}

impl ReplyTo {
    pub fn new(inbox: Arc<dyn Inbox>, tag: u64) -> Self {
        Self { inbox: Some(inbox), tag }
    }

    pub fn send(mut self, reply: ReplicaResult) {
        if let Some(inbox) = self.inbox.take() {
            inbox.deliver(self.tag, reply);
        }
    }
}

impl Drop for ReplyTo {
    fn drop(&mut self) {
        if let Some(inbox) = self.inbox.take() {
            inbox.deliver(self.tag, Err(PeerError::Lost));
        }
    }
}

impl fmt::Debug for ReplyTo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ReplyTo({})", self.tag)
    }
}
