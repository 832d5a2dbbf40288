//! Replies to the watches of other members.

use std::time::Duration;

use a3_ports::{PeerError, PeerReply};
use a3_types::{ChangesRequest, Epoch, LogPosition, NodeNum, WatchFilter};
use tokio::time::Instant;

use super::Watches;

impl Watches {
    /// Returns the changes that this node stored after a log position, for a member's watch. If
    /// there are none, it waits for one, at most as long as the request allows.
    ///
    /// # Errors
    /// `Refused` if this node cannot reply, `Overloaded` if too many requests wait.
    pub async fn answer(
        &self,
        from: NodeNum,
        epoch: Epoch,
        ask: ChangesRequest,
    ) -> Result<PeerReply, PeerError> {
        if let Err(result) = self.parts.routing.check_peer_epoch(self.parts.me, from, epoch) {
            return result;
        }
        let permits = match ask.watched {
            WatchFilter::One(_) => &self.key_requests,
            WatchFilter::Prefix(_) => &self.prefix_requests,
        };
        let _permit = permits.try_acquire().map_err(|_| PeerError::Overloaded)?;
        let until = Instant::now() + Duration::from_millis(ask.wait_ms.into());
        let waiter = self.notifier.register(ask.watched.clone());
        let mut from = ask.from;
        loop {
            let page = self.log.page(from, &ask.watched);
            let must_reply = !page.reaches || page.more || !page.changes.is_empty();
            if must_reply || Instant::now() >= until {
                return Ok(PeerReply::Changed(page));
            }
            let unchanged_to = waiter.wait_for_change(until).await;
            from = Some(LogPosition { seq: page.at.seq.max(unchanged_to), ..page.at });
        }
    }
}
