//! Requests with an `Idempotency-Key`, which any client may retry while their result must be kept.
//!
//! Some worlds have a *crowd*: many clients that send such requests to one key. Others begin with
//! nodes that have no features, and upgrade each one when it starts again.

use std::collections::BTreeMap;
use std::time::Duration;

use a3_ports::Entropy;
use a3_types::limits::{LAST_RESULTS, RESULTS_KEPT_MS};
use a3_types::{Features, Key};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::history::Request;
use crate::machine::Seeded;
use crate::world::World;

/// How long results are kept in worlds that purge. Their purge waits for this.
const KEPT_BRIEFLY: Duration = Duration::from_secs(24);
/// A retry takes time, and clocks may step meanwhile.
const MARGIN: Duration = Duration::from_secs(8);

/// The requests of each key, in the order of their names, and when each was made.
#[derive(Default)]
pub(crate) struct Names(Mutex<BTreeMap<Key, Vec<(Instant, Request)>>>);

impl World {
    pub(crate) fn has_crowd(&self) -> bool {
        self.exact > 0 && self.clocks.is_none() && Seeded::new(self.seed, 50).below(6) == 0
    }

    pub(crate) fn is_upgraded_meanwhile(&self) -> bool {
        self.grace.is_none() && Seeded::new(self.seed, 51).below(6) == 0
    }

    /// Returns the features of a node that starts now.
    pub(crate) fn features(&self) -> Features {
        let is_old = self.is_upgraded_meanwhile() && self.keys().is_empty();
        if is_old { Features::default() } else { Features::SUPPORTED }
    }

    pub(crate) fn results_kept(&self) -> Duration {
        if self.grace.is_some() { KEPT_BRIEFLY } else { Duration::from_millis(RESULTS_KEPT_MS) }
    }

    /// Returns an unused name. Without features, a key has only its last results.
    pub(crate) fn new_name(&self, key: &Key) -> Option<String> {
        let used = self.names.0.lock().get(key).map_or(0, Vec::len);
        (used < LAST_RESULTS || !self.is_upgraded_meanwhile()).then(|| format!("i{used}"))
    }

    pub(crate) fn remember(&self, request: Request) {
        self.names.0.lock().entry(request.key.clone()).or_default().push((Instant::now(), request));
    }

    /// Whether the result of a request from that time must still be kept, by any clock.
    pub(crate) fn is_result_kept(&self, made: Instant) -> bool {
        let extremes = self.places.iter().map(|place| place.clock.extremes_ms());
        let (least, most) = extremes.fold((0, 0), |all, one| (all.0.min(one.0), all.1.max(one.1)));
        let doubt = Duration::from_millis(most.abs_diff(least)) + MARGIN;
        made.elapsed() + doubt < self.results_kept()
    }

    /// Returns the requests of a key whose results must still be kept.
    pub(crate) fn repeatable(&self, key: &Key) -> Vec<Request> {
        let names = self.names.0.lock();
        let fresh = names.get(key).into_iter().flatten();
        let fresh = fresh.filter(|(made, _)| self.is_result_kept(*made));
        fresh.map(|(_, request)| request.clone()).collect()
    }

    /// Restarts the members that are not upgraded yet, and waits until the features are on.
    pub(crate) async fn finish_upgrade(&self) -> Result<(), String> {
        for place in self.member_places() {
            if place.is_in_first_life() && place.node().is_some() {
                self.crash(place);
                self.start(place).await;
            }
        }
        let is_on = || self.topology().is_some_and(|t| t.features == Features::SUPPORTED);
        self.until("the features are switched on", is_on).await?;
        self.history.count("upgrade: the features were switched on");
        Ok(())
    }
}
