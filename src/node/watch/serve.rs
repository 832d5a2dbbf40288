//! Serves this node's change log to the watches of other members.

use std::time::Duration;

use a3_ports::{PeerError, PeerReply};
use a3_types::{ChangesRequest, Epoch, Key, LogPosition, NodeNum, WatchFilter};
use tokio::time::Instant;

use super::Watches;
use super::notifier::ChangeWaiter;

impl Watches {
    /// Returns a waiter that is woken whenever this node stores a change of the key.
    pub(crate) fn follow_local_changes(&self, key: &Key) -> ChangeWaiter {
        self.notifier.register(WatchFilter::One(key.clone()))
    }

    /// Returns the changes that this node stored after the requested log position. If there are
    /// none yet, waits up to the request's `wait_ms` for a change.
    ///
    /// # Errors
    /// Returns `Refused` if this node cannot serve its log, or `Overloaded` if too many requests
    /// are waiting.
    pub(crate) async fn serve_changes(
        &self,
        from: NodeNum,
        epoch: Epoch,
        request: ChangesRequest,
    ) -> Result<PeerReply, PeerError> {
        if let Err(result) = self.parts.routing.check_peer_epoch(self.parts.me, from, epoch) {
            return result;
        }

        let permits = match request.watched {
            WatchFilter::One(_) => &self.key_request_permits,
            WatchFilter::Prefix(_) => &self.prefix_request_permits,
        };
        let _permit = permits.try_acquire().map_err(|_| PeerError::Overloaded)?;

        let deadline = Instant::now() + Duration::from_millis(request.wait_ms.into());
        let waiter = self.notifier.register(request.watched.clone());
        let mut position = request.from;
        loop {
            let page = self.change_log.page(position, &request.watched);
            let must_reply = !page.reaches || page.more || !page.changes.is_empty();
            if must_reply || Instant::now() >= deadline {
                return Ok(PeerReply::Changed(page));
            }

            let checked_up_to = waiter.wait_for_change(deadline).await;
            position = Some(LogPosition { seq: page.at.seq.max(checked_up_to), ..page.at });
        }
    }
}
