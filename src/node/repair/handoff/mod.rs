//! The driver of hinted handoff: it delivers the writes that this node stored for other replicas.
//!
//! When a replica returns, for example after a restart, a background task sends it the hints that
//! have accumulated (`delivery`). The replica thus catches up without waiting for anti-entropy.
//!
//! Some hints are *rerouted* to the home replicas of their slot: those whose target is not a home
//! replica any more, and those of a leaving node that cannot reach the target
//! (`protocol::repair::handoff`).
//!
//! Invariants:
//! - A hint is deleted only after its target has confirmed that the record or a newer one is on
//!   disk. For a rerouted hint, a majority of every write set must confirm it. A newer hint that
//!   was stored meanwhile stays.
//! - At most `PAGES_UNDER_WAY` pages per target are in flight, to leave capacity for clients.
//! - One rejected hint does not stop the others.
//!
//! A second delivery, after a crash, is harmless: the replica already has the record.

mod delivery;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::metrics::{self, AT_RUNTIME, Counter, Gauge};
use a3_ports::{HintTotals, log};
use a3_protocol::repair::handoff::{HandoffSchedule, HintRoute};
use a3_protocol::topology::ring::Ring;
use a3_types::text::counted;
use a3_types::{Epoch, NodeNum};
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use crate::parts::NodeParts;
use crate::shared::event_log::EventKind;
use delivery::{DeliveryResult, HintDelivery};

/// How many hints are read and sent together.
const PAGE: usize = 256;
/// How often the driver checks for hints. A node that returns wakes it earlier.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// How often hints of an unreachable target are checked for rerouting, besides at each new epoch.
const REROUTE_EVERY: Duration = Duration::from_secs(600);
/// How often hints that are too old are dropped.
const DROP_EVERY: Duration = Duration::from_secs(60);

metrics::table! {
    HINTS_PENDING: Gauge = "a3_hints_pending",
        "Hints stored on this node, by target.", target: AT_RUNTIME;
    HINTS_BYTES: Gauge = "a3_hints_bytes",
        "Size of the hints stored on this node, in bytes, by target.", target: AT_RUNTIME;
    HINTS_OLDEST: Gauge = "a3_hints_oldest_age_seconds",
        "Age of the oldest hint stored on this node, in seconds.";
    HINTS_DELIVERED: Counter = "a3_hints_delivered_total", "Hints delivered by this node.";
}

/// Delivers hints to their home replicas.
pub struct Handoff {
    parts: NodeParts,
    started: Instant,
    metrics: Mutex<Metrics>,
    delivered: Counter,
}

/// When all hints of a target that could be rerouted were delivered, in the current epoch.
#[derive(Default)]
struct LastSweeps {
    epoch: Epoch,
    targets: BTreeMap<NodeNum, Instant>,
}

type RunningDeliveries = FuturesUnordered<BoxFuture<'static, (NodeNum, Epoch, DeliveryResult)>>;

impl Handoff {
    pub fn new(parts: &NodeParts) -> Arc<Self> {
        Arc::new(Self {
            parts: parts.clone(),
            started: Instant::now(),
            metrics: Mutex::new(Metrics::default()),
            delivered: metrics::counter(HINTS_DELIVERED, &[]),
        })
    }

    /// Delivers and drops hints. Runs for the node's life.
    pub async fn run(self: Arc<Self>) {
        let mut schedule = HandoffSchedule::default();
        let mut running = RunningDeliveries::new();
        let mut swept = LastSweeps::default();
        let mut returns = self.parts.health.returns();
        let mut next_drop = Instant::now() + DROP_EVERY;
        loop {
            self.start_due(&mut schedule, &mut running, &mut swept);
            let regular = Instant::now() + LOOK_EVERY;
            // Without a ring no delivery starts, even if it is due.
            let next_ms = schedule.next_ms().filter(|_| self.parts.routing.ring().is_some());
            let look_at =
                next_ms.map_or(regular, |ms| regular.min(self.started + Duration::from_millis(ms)));
            tokio::select! {
                biased;
                Some((target, epoch, result)) = running.next(), if !running.is_empty() => {
                    if result.is_clean() && epoch == swept.epoch {
                        swept.targets.insert(target, Instant::now());
                    }
                    schedule.ended(target, result.ok(), self.now_ms(), self.parts.entropy.u64());
                }
                () = returns.changed() => {}
                () = sleep_until(next_drop) => {
                    next_drop = Instant::now() + DROP_EVERY;
                    self.drop_old().await;
                }
                () = sleep_until(look_at) => {}
            }
        }
    }

    /// Starts the deliveries that are due.
    fn start_due(
        self: &Arc<Self>,
        schedule: &mut HandoffSchedule,
        running: &mut RunningDeliveries,
        swept: &mut LastSweeps,
    ) {
        let totals = self.parts.store.hint_totals();
        self.metrics.lock().show(&totals, self.parts.clock.wall_ms());
        let Some(ring) = self.parts.routing.ring() else { return };
        let now = Instant::now();
        swept.targets.retain(|_, at| now < *at + REROUTE_EVERY);
        if swept.epoch != ring.epoch() {
            *swept = LastSweeps { epoch: ring.epoch(), targets: BTreeMap::new() };
            schedule.reset();
        }
        let leaving = ring.topology().leaving_member() == Some(self.parts.me);
        let mut due = Vec::new();
        for (target, _) in totals.into_iter().filter(|(_, t)| t.count > 0) {
            let is_member = ring.topology().member(target).is_some();
            let direct = is_member && self.parts.health.is_reachable(target);
            let route = match direct {
                true => HintRoute::Direct,
                false if leaving || !is_member || !swept.targets.contains_key(&target) => {
                    HintRoute::Rerouted
                }
                false => HintRoute::Blocked,
            };
            due.push((target, route));
        }
        for target in schedule.start(&due, self.now_ms()) {
            let route = due
                .iter()
                .find(|(node, _)| *node == target)
                .map_or(HintRoute::Blocked, |(_, route)| *route);
            let this = Arc::clone(self);
            let ring = Arc::clone(&ring);
            running.push(Box::pin(async move {
                (target, ring.epoch(), this.deliver(target, route, ring).await)
            }));
        }
    }

    /// Delivers all hints of one target that can be sent, page by page.
    async fn deliver(&self, target: NodeNum, route: HintRoute, ring: Arc<Ring>) -> DeliveryResult {
        let mut delivery = HintDelivery::new(&self.parts, ring, target, route == HintRoute::Direct);
        if let Err(error) = delivery.pages(PAGE).await {
            log::warn!(%target, %error, "cannot read or delete hints");
            delivery.result.stopped = true;
        }
        let result = delivery.result;
        self.delivered.increment(result.delivered + result.rerouted);
        if result.delivered > 0 {
            tracing::debug!(target: "a3::events", "{} delivered to {target}", counted(result.delivered, "hint"));
            self.note(format!("delivered {} to {target}", counted(result.delivered, "hint")));
        }
        if result.rerouted > 0 {
            tracing::debug!(target: "a3::events", "{} for {target} delivered to other home replicas", counted(result.rerouted, "hint"));
            self.note(format!(
                "delivered {} for {target} to the other home replicas of the keys",
                counted(result.rerouted, "hint")
            ));
        }
        result
    }

    /// Drops uncounted hints older than the window. Does nothing while the clock is wrong, because
    /// all hints could then seem too old.
    async fn drop_old(&self) {
        if self.parts.clock.skewed_by_ms().is_some() {
            return;
        }
        let window_ms =
            u64::try_from(self.parts.options.hint_window.as_millis()).unwrap_or(u64::MAX);
        let before_ms = self.parts.clock.wall_ms().saturating_sub(window_ms);
        match self.parts.store.drop_hints_before(before_ms).await {
            Ok(0) => {}
            Ok(dropped) => {
                log::info!(
                    dropped,
                    "dropped hints that are older than the hint window; read repair and anti-entropy update the copies"
                );
                self.note(format!(
                    "dropped {} undelivered: older than the hint window",
                    counted(dropped, "hint")
                ));
            }
            Err(error) => log::warn!(%error, "cannot drop old hints"),
        }
    }

    fn note(&self, text: String) {
        self.parts.events.note(self.parts.me, EventKind::Hints, text);
    }

    fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }
}

/// The gauges, for each target that ever had a hint.
#[derive(Debug, Default)]
struct Metrics {
    targets: BTreeMap<NodeNum, (Gauge, Gauge)>,
    oldest_age: Option<Gauge>,
}

impl Metrics {
    fn show(&mut self, totals: &[(NodeNum, HintTotals)], wall_ms: u64) {
        for (target, _) in totals {
            self.targets.entry(*target).or_insert_with(|| {
                let name = target.to_string();
                let label = [("target", name.as_str())];
                (metrics::gauge(HINTS_PENDING, &label), metrics::gauge(HINTS_BYTES, &label))
            });
        }
        for (target, (pending, bytes)) in &self.targets {
            let of_target = totals
                .iter()
                .find(|(t, _)| t == target)
                .map_or_else(HintTotals::default, |(_, t)| *t);
            pending.set(of_target.count as f64);
            bytes.set(of_target.bytes as f64);
        }
        let oldest_age = self.oldest_age.get_or_insert_with(|| metrics::gauge(HINTS_OLDEST, &[]));
        let oldest_ms = totals.iter().filter(|(_, t)| t.count > 0).map(|(_, t)| t.oldest_ms).min();
        oldest_age.set(oldest_ms.map_or(0.0, |ms| wall_ms.saturating_sub(ms) as f64 / 1000.0));
    }
}
