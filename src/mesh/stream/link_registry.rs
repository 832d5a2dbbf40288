//! Tracks the links that peers have opened to this node. A link is a connection with two streams,
//! which share their reply queues.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::pending::Lane;
use super::reply_queues::{BufferLimits, ReplyQueues};

/// Maximum length of the name that a peer gives its connection, in bytes. It is normally a UUID.
const NAME_BYTES_MAX: usize = 64;

/// The incoming links that have at least one open stream, keyed by the name that the peer chose.
#[derive(Debug, Default)]
pub(in crate::mesh) struct LinkRegistry(Mutex<BTreeMap<String, Weak<ReplyQueues>>>);

/// Keeps a stream registered with its link until the guard is dropped.
#[derive(Debug)]
pub(in crate::mesh) struct StreamGuard {
    pub(super) replies: Arc<ReplyQueues>,
    pub(super) lane: Lane,
    link: Option<(Arc<LinkRegistry>, String)>,
}

impl LinkRegistry {
    /// Registers a stream with the link called `name`, so that it shares that link's reply queues.
    /// The stream gets separate queues if `name` is missing, or if the link already has a stream
    /// for `lane`.
    pub(in crate::mesh) fn register_stream(
        self: &Arc<Self>,
        name: Option<&str>,
        lane: Lane,
        bounds: BufferLimits,
    ) -> StreamGuard {
        let new_link = |link| {
            let replies = Arc::new(ReplyQueues::new(bounds));
            replies.attach(lane);
            StreamGuard { replies, lane, link }
        };
        let Some(name) = name.filter(|name| name.len() <= NAME_BYTES_MAX) else {
            return new_link(None);
        };

        let link = Some((self.clone(), name.to_owned()));
        let mut links = self.0.lock();
        match links.get(name).and_then(Weak::upgrade) {
            Some(replies) if replies.attach(lane) => StreamGuard { replies, lane, link },
            Some(_) => new_link(None),
            None => {
                let guard = new_link(link);
                links.insert(name.to_owned(), Arc::downgrade(&guard.replies));
                guard
            }
        }
    }
}

impl Drop for StreamGuard {
    /// Unregisters the stream, and removes the link if this was its last stream.
    fn drop(&mut self) {
        if self.replies.detach(self.lane)
            && let Some((links, name)) = self.link.take()
        {
            links.0.lock().remove(&name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_of_a_link_share_queues_until_both_close() {
        let links = Arc::new(LinkRegistry::default());
        let bounds = BufferLimits { in_flight_max: 1, bytes_max: 1 };

        let small = links.register_stream(Some("a"), Lane::Small, bounds);
        let large = links.register_stream(Some("a"), Lane::Large, bounds);
        assert!(Arc::ptr_eq(&small.replies, &large.replies));
        for other in [
            links.register_stream(Some("a"), Lane::Small, bounds),
            links.register_stream(None, Lane::Large, bounds),
        ] {
            assert!(!Arc::ptr_eq(&small.replies, &other.replies));
        }

        drop(small);
        assert_eq!(links.0.lock().len(), 1);
        drop(large);
        assert!(links.0.lock().is_empty());
    }
}
