//! Tracks requests with an `Idempotency-Key`, which any client may retry for as long as the store
//! must retain their results.
//!
//! Some runs stress this with many clients contending for one key. Others start at feature level 0
//! and upgrade each node when it restarts.

use std::collections::BTreeMap;
use std::time::Duration;

use a3_ports::Entropy;
use a3_types::limits::RESULT_RETENTION_MS;
use a3_types::{FeatureLevel, Key};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::history::Request;
use crate::runtime::SimRng;
use crate::world::World;

/// Runs that purge retain results only briefly, because the purge has to wait for them to expire.
const SHORT_RETENTION: Duration = Duration::from_secs(24);
/// Allows for the time a retry takes, and for clock jumps in the meantime.
const RETRY_MARGIN: Duration = Duration::from_secs(8);

/// Each key's idempotent requests with their creation times, oldest first.
#[derive(Default)]
pub(crate) struct IdempotentRequests(Mutex<BTreeMap<Key, Vec<(Instant, Request)>>>);

impl World {
    pub(crate) fn has_contention(&self) -> bool {
        self.linearizable_per_mille > 0
            && self.clocks.is_none()
            && SimRng::new(self.seed, 50).below(6) == 0
    }

    pub(crate) fn has_rolling_upgrade(&self) -> bool {
        self.grace.is_none() && SimRng::new(self.seed, 51).below(6) == 0
    }

    /// Returns the features of a node that starts now.
    pub(crate) fn features(&self) -> FeatureLevel {
        let is_old = self.has_rolling_upgrade() && self.keys().is_empty();
        if is_old { FeatureLevel::default() } else { FeatureLevel::SUPPORTED }
    }

    pub(crate) fn results_kept(&self) -> Duration {
        if self.grace.is_some() {
            SHORT_RETENTION
        } else {
            Duration::from_millis(RESULT_RETENTION_MS)
        }
    }

    /// Returns an unused idempotency key.
    pub(crate) fn new_idempotency_key(&self, key: &Key) -> String {
        let used = self.idempotent_requests.0.lock().get(key).map_or(0, Vec::len);
        format!("i{used}")
    }

    pub(crate) fn remember(&self, request: Request) {
        self.idempotent_requests
            .0
            .lock()
            .entry(request.key.clone())
            .or_default()
            .push((Instant::now(), request));
    }

    /// Whether every node must still retain the result of a request made then, despite clock skew.
    pub(crate) fn is_result_kept(&self, created_at: Instant) -> bool {
        let extremes = self.machines.iter().map(|machine| machine.clock.offset_range_ms());
        let (least, most) = extremes.fold((0, 0), |all, one| (all.0.min(one.0), all.1.max(one.1)));
        let uncertainty = Duration::from_millis(most.abs_diff(least)) + RETRY_MARGIN;
        created_at.elapsed() + uncertainty < self.results_kept()
    }

    /// Returns the requests of a key whose results must still be kept.
    pub(crate) fn retryable_requests(&self, key: &Key) -> Vec<Request> {
        let idempotent_requests = self.idempotent_requests.0.lock();
        let fresh = idempotent_requests.get(key).into_iter().flatten();
        let fresh = fresh.filter(|(created_at, _)| self.is_result_kept(*created_at));
        fresh.map(|(_, request)| request.clone()).collect()
    }

    /// Restarts the members that have not been upgraded, and waits for the features to be enabled.
    pub(crate) async fn finish_upgrade(&self) -> Result<(), String> {
        for machine in self.member_machines() {
            if machine.has_never_restarted() && machine.node().is_some() {
                self.crash(machine);
                self.start(machine).await;
            }
        }

        let is_on = || self.topology().is_some_and(|t| t.features == FeatureLevel::SUPPORTED);
        self.wait_until("the features are enabled", is_on).await?;
        self.history.count("upgrade: the features were enabled");
        Ok(())
    }
}
