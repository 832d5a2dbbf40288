//! The driver of hinted handoff: it delivers the writes that this node stored for other replicas.
//!
//! When a replica returns, for example after a restart, a background task sends it the hints that
//! have accumulated (`delivery`). The replica thus catches up without waiting for anti-entropy.
//!
//! A hint is *rerouted* to its slot's home replicas if its target is no longer one of them, or if
//! this node is leaving and the target is unreachable or full (`protocol::repair::handoff`).
//!
//! Invariants:
//! - A hint is deleted only after its target has confirmed that the record or a newer one is on
//!   disk. A rerouted hint needs the home replicas of every write set instead. A newer hint that
//!   was stored in the meantime is kept.
//! - At most `CONCURRENT_PAGES` pages per target are in flight, to leave capacity for clients.
//! - One rejected hint does not stop the others.
//!
//! A second delivery, after a crash, is harmless: the replica already has the record.

mod delivery;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::HintTotals;
use a3_ports::metrics::{self, Counter, Gauge, RUNTIME_LABEL_VALUES};
use a3_protocol::repair::handoff::{HandoffSchedule, HintRoute};
use a3_protocol::topology::ring::Ring;
use a3_types::text::pluralize;
use a3_types::{Epoch, NodeNum, Slot};
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use crate::parts::NodeParts;
use crate::shared::event_log::EventKind;
use crate::shared::hint_backlog::HintBacklog;
use delivery::{DeliveryResult, HintDelivery};

/// How many hints are read and sent together.
const HINTS_PER_PAGE: usize = 256;
/// How often to check for hints. A peer that comes back also triggers a check.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often to check whether an unreachable target's hints can be rerouted. A new epoch also
/// triggers a check.
const REROUTE_INTERVAL: Duration = Duration::from_secs(600);
/// How often hints that are too old are dropped.
const DROP_OLD_HINTS_INTERVAL: Duration = Duration::from_secs(60);

metrics::table! {
    HINTS_PENDING: Gauge = "a3_hints_pending",
        "Number of hints stored on this node, by target.", target: RUNTIME_LABEL_VALUES;
    HINTS_BYTES: Gauge = "a3_hints_bytes",
        "Size of the hints stored on this node, in bytes, by target.", target: RUNTIME_LABEL_VALUES;
    HINTS_OLDEST: Gauge = "a3_hints_oldest_age_seconds",
        "Age of the oldest hint stored on this node, in seconds.";
    HINTS_DELIVERED: Counter = "a3_hints_delivered_total", "Hints delivered by this node.";
}

/// Delivers hints to their home replicas.
pub(crate) struct Handoff {
    parts: NodeParts,
    started_at: Instant,
    pub(crate) backlog: Arc<HintBacklog>,
    metrics: Mutex<Metrics>,
    hints_delivered: Counter,
}

/// Records when each target's hints were last fully checked for rerouting in this epoch, so that
/// they are not scanned again too soon.
#[derive(Default)]
struct LastSweeps {
    epoch: Epoch,
    by_target: BTreeMap<NodeNum, Instant>,
}

type RunningDeliveries = FuturesUnordered<BoxFuture<'static, (NodeNum, Epoch, DeliveryResult)>>;

impl Handoff {
    pub(crate) fn new(parts: &NodeParts) -> Arc<Self> {
        Arc::new(Self {
            parts: parts.clone(),
            started_at: Instant::now(),
            backlog: Arc::default(),
            metrics: Mutex::new(Metrics::default()),
            hints_delivered: metrics::counter(HINTS_DELIVERED, &[]),
        })
    }

    /// Delivers hints and drops expired ones, until the node shuts down.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut schedule = HandoffSchedule::default();
        let mut running = RunningDeliveries::new();
        let mut last_sweeps = LastSweeps::default();
        let mut returns = self.parts.health.follow_recoveries();
        let mut next_drop = Instant::now() + DROP_OLD_HINTS_INTERVAL;

        loop {
            self.start_due_deliveries(&mut schedule, &mut running, &mut last_sweeps);
            let next_poll = self.next_poll(&schedule);

            tokio::select! {
                biased;
                Some((target, epoch, result)) = running.next(), if !running.is_empty() => {
                    if result.is_full_sweep() && epoch == last_sweeps.epoch {
                        last_sweeps.by_target.insert(target, Instant::now());
                    }
                    let can_continue = result.can_continue();
                    schedule.on_delivery_finished(target, can_continue, self.now_ms(), self.parts.entropy.u64());
                }
                () = returns.changed() => {}
                () = sleep_until(next_drop) => {
                    next_drop = Instant::now() + DROP_OLD_HINTS_INTERVAL;
                    self.drop_old_hints().await;
                }
                () = sleep_until(next_poll) => {}
            }
        }
    }

    fn next_poll(&self, schedule: &HandoffSchedule) -> Instant {
        let regular_poll = Instant::now() + POLL_INTERVAL;
        match schedule.next_delivery_at_ms() {
            // No delivery can start without a ring, so waking up early would only spin.
            Some(due_ms) if self.parts.routing.ring().is_some() => {
                regular_poll.min(self.started_at + Duration::from_millis(due_ms))
            }
            _ => regular_poll,
        }
    }

    fn start_due_deliveries(
        self: &Arc<Self>,
        schedule: &mut HandoffSchedule,
        running: &mut RunningDeliveries,
        last_sweeps: &mut LastSweeps,
    ) {
        let totals = self.parts.store.hint_totals();
        self.metrics.lock().update(&totals, self.parts.clock.wall_ms());
        let Some(ring) = self.parts.routing.ring() else { return };

        let now = Instant::now();
        last_sweeps.by_target.retain(|_, at| now < *at + REROUTE_INTERVAL);
        if last_sweeps.epoch != ring.epoch() {
            *last_sweeps = LastSweeps { epoch: ring.epoch(), by_target: BTreeMap::new() };
            schedule.reset_backoffs();
        }

        let routes: Vec<(NodeNum, HintRoute)> = totals
            .into_iter()
            .filter(|(_, hints)| hints.count > 0)
            .map(|(target, _)| (target, self.choose_route(&ring, target, last_sweeps)))
            .collect();
        for target in schedule.start_due_deliveries(&routes, self.now_ms()) {
            let route = routes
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

    fn choose_route(&self, ring: &Ring, target: NodeNum, last_sweeps: &LastSweeps) -> HintRoute {
        let is_leaving = ring.topology().leaving_member() == Some(self.parts.me);
        let is_member = ring.topology().member(target).is_some();

        if is_member && self.parts.health.is_reachable(target) {
            HintRoute::Direct
        } else if is_leaving || !is_member || !last_sweeps.by_target.contains_key(&target) {
            HintRoute::Rerouted
        } else {
            HintRoute::Blocked
        }
    }

    /// Delivers as many of the hints for `target` as possible, and reports the result.
    async fn deliver(&self, target: NodeNum, route: HintRoute, ring: Arc<Ring>) -> DeliveryResult {
        let began_at = Instant::now();
        let mut delivery = HintDelivery::new(&self.parts, ring, target, route == HintRoute::Direct);
        if let Err(error) = delivery.deliver_pages(HINTS_PER_PAGE).await {
            tracing::warn!(%target, %error, "cannot read or delete hints");
            delivery.result.was_interrupted = true;
            delivery.result.remaining_slots = Slot::all().collect();
        }

        let result = delivery.result;
        self.backlog.on_delivery(target, began_at, result.remaining_slots);

        self.hints_delivered.increment(result.delivered_hints + result.rerouted_hints);
        if result.delivered_hints > 0 {
            let hints = pluralize(result.delivered_hints, "hint");
            tracing::debug!(target: "a3::events", "{hints} delivered to {target}");
            self.record_event(format!("delivered {hints} to {target}"));
        }
        if result.rerouted_hints > 0 {
            let hints = pluralize(result.rerouted_hints, "hint");
            tracing::debug!(
                target: "a3::events",
                "{hints} for {target} delivered to other home replicas"
            );
            self.record_event(format!("rerouted {hints} for {target} to the other home replicas"));
        }
        result
    }

    /// Drops hints older than the hint window, unless they counted toward a write's quorum. Does
    /// nothing while the clock is wrong, because all hints could then seem too old.
    async fn drop_old_hints(&self) {
        if self.parts.clock.excessive_wall_skew_ms().is_some() {
            return;
        }

        let window_ms =
            u64::try_from(self.parts.options.hint_window.as_millis()).unwrap_or(u64::MAX);
        let cutoff_ms = self.parts.clock.wall_ms().saturating_sub(window_ms);

        match self.parts.store.drop_hints_before(cutoff_ms).await {
            Ok(0) => {}
            Ok(dropped) => {
                tracing::info!(
                    dropped,
                    "dropped hints that are older than the hint window; read repair and \
                     anti-entropy will update the replicas instead"
                );
                self.record_event(format!(
                    "dropped {} that could not be delivered within the hint window",
                    pluralize(dropped, "hint")
                ));
            }
            Err(error) => tracing::warn!(%error, "cannot drop old hints"),
        }
    }

    fn record_event(&self, text: String) {
        self.parts.events.record(self.parts.me, EventKind::Hints, text);
    }

    fn now_ms(&self) -> u64 {
        self.started_at.elapsed().as_millis() as u64
    }
}

/// The hint gauges. A target keeps its gauges, at zero, after its last hint is gone.
#[derive(Debug, Default)]
struct Metrics {
    gauges_by_target: BTreeMap<NodeNum, (Gauge, Gauge)>,
    oldest_age: Option<Gauge>,
}

impl Metrics {
    fn update(&mut self, totals: &[(NodeNum, HintTotals)], wall_ms: u64) {
        for (target, _) in totals {
            self.gauges_by_target.entry(*target).or_insert_with(|| {
                let name = target.to_string();
                let label = [("target", name.as_str())];
                (metrics::gauge(HINTS_PENDING, &label), metrics::gauge(HINTS_BYTES, &label))
            });
        }

        for (target, (pending, bytes)) in &self.gauges_by_target {
            let hints = totals
                .iter()
                .find(|(t, _)| t == target)
                .map_or_else(HintTotals::default, |(_, t)| *t);
            pending.set(hints.count as f64);
            bytes.set(hints.bytes as f64);
        }

        let oldest_age = self.oldest_age.get_or_insert_with(|| metrics::gauge(HINTS_OLDEST, &[]));
        let oldest_ms = totals.iter().filter(|(_, t)| t.count > 0).map(|(_, t)| t.oldest_ms).min();
        oldest_age.set(oldest_ms.map_or(0.0, |ms| wall_ms.saturating_sub(ms) as f64 / 1000.0));
    }
}
