//! Keeps the store's list of keys in step with its records. This needs no other replica.

use a3_protocol::repair::rollback::sole_replica_slots;
use a3_types::text::pluralize;
use futures_util::StreamExt;
use tokio::time::{Instant, sleep};

use super::AntiEntropy;
use super::scrub::PAUSE_TO_WORK_RATIO;
use crate::shared::event_log::EventKind;

impl AntiEntropy {
    /// Compares the list with the records at the pace of a scrub, and mends it.
    pub(super) async fn check_key_list(&self) {
        let Some(ring) = self.parts.routing.ring() else { return };
        let sole_slots = sole_replica_slots(&ring, self.parts.me).into_iter().collect();
        let mut steps = self.parts.store.check_key_list(sole_slots);
        let mut mended = 0;
        let mut started_at = Instant::now();
        while let Some(step) = steps.next().await {
            match step {
                Ok(entries) => mended += entries,
                Err(error) => tracing::warn!(%error, "cannot check the list of keys"),
            }
            sleep(started_at.elapsed() * PAUSE_TO_WORK_RATIO).await;
            started_at = Instant::now();
        }

        if mended > 0 {
            tracing::warn!(keys = mended, "mended the list of keys");
            let text = format!("mended {} in its list of keys", pluralize(mended, "key"));
            self.parts.events.record(self.parts.me, EventKind::Damage, text);
        }
    }

    /// Rebuilds the list if it has turned out to be damaged. Returns false if that has failed.
    pub(super) async fn rebuild_damaged_key_list(&self) -> bool {
        match self.parts.store.rebuild_key_list_if_damaged().await {
            Ok(false) => {}
            Ok(true) => {
                tracing::warn!("rebuilt the damaged list of keys");
                let text = "rebuilt its damaged list of keys";
                self.parts.events.record(self.parts.me, EventKind::Damage, text);
            }
            Err(error) => {
                tracing::error!(%error, "cannot rebuild the damaged list of keys");
                return false;
            }
        }
        true
    }
}
