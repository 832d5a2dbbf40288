//! `a3 dev load`: clients that count in five ways side by side. A fault thus shows in their
//! figures, and each promise of a consistency level becomes a zero.

mod clients;
mod judge;
mod latency;
mod plan;
pub(super) mod table;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use a3_ports::{Entropy as _, Spawn};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::cli::client::Host;
use crate::cli::dev_control::load_report::{CountingWay, FaultMark, LoadReport};
use crate::cli::dev_control::state::DevNodeRow;
use crate::system::SystemEntropy;
use clients::WayCounters;
pub(super) use plan::GivenPace;
use plan::LoadPlan;

/// The load stops by itself after this time, because it remembers every addition.
const DURATION_MAX: Duration = Duration::from_secs(2 * 3600);
/// Maximum number of nodes with clients. Further nodes get none.
const NODES_MAX: usize = 9;
/// The number of seconds for which a report has figures of their own.
const SECONDS_SHOWN: u64 = 60;
/// Maximum number of marks. A new one replaces the oldest.
const MARKS_MAX: usize = 32;

/// One run of the clients, from zero. They stop when this is dropped.
pub(super) struct CountingLoad {
    began: Instant,
    /// `None` while the clients run.
    lasted: Option<Duration>,
    /// Empty until the plan is made.
    ways: Arc<OnceLock<Vec<Arc<WayCounters>>>>,
    /// Stops the clients at each node.
    clients: BTreeMap<u16, DropGuard>,
    marks: VecDeque<FaultMark>,
}

impl CountingLoad {
    pub(super) fn new(pace: GivenPace, hosts: Vec<Host>, spawn: &dyn Spawn) -> Self {
        // Each run has keys of its own, so that no late write of an earlier run disturbs it.
        let (began, run) = (Instant::now(), SystemEntropy::default().u64() as u32);
        let ways = Arc::new(OnceLock::new());
        let planned = Arc::clone(&ways);
        spawn.spawn(Box::pin(async move {
            let plan = Box::pin(LoadPlan::new(&hosts, pace, run)).await;
            let counters = |way| Arc::new(WayCounters::new(way, &plan, began));
            planned.get_or_init(|| Vec::from(CountingWay::ALL.map(counters)));
        }));
        Self { began, lasted: None, ways, clients: BTreeMap::new(), marks: VecDeque::new() }
    }

    /// Gives each node its clients, also a dead one. A node that has left loses them.
    pub(super) fn follow(&mut self, nodes: &[DevNodeRow], spawn: &dyn Spawn) {
        if self.lasted.is_some() || self.began.elapsed() >= DURATION_MAX {
            return self.stop();
        }
        let Some(ways) = self.ways.get() else { return };
        for row in nodes {
            if row.left {
                self.clients.remove(&row.node);
            } else if !self.clients.contains_key(&row.node) && self.clients.len() < NODES_MAX {
                let stop = CancellationToken::new();
                for way in ways.iter().cloned() {
                    let host = Host::of(row.http.clone());
                    spawn.spawn(Box::pin(way.count(row.node, host, stop.clone())));
                }
                self.clients.insert(row.node, stop.drop_guard());
            }
        }
    }

    pub(super) fn stop(&mut self) {
        self.lasted.get_or_insert(self.began.elapsed());
        self.clients.clear();
    }

    /// Notes a fault, or its end.
    pub(super) fn mark(&mut self, text: String) {
        if self.lasted.is_none() {
            if self.marks.len() == MARKS_MAX {
                self.marks.pop_front();
            }
            self.marks.push_back(FaultMark { second: self.began.elapsed().as_secs(), text });
        }
    }

    pub(super) fn report(&self) -> LoadReport {
        let seconds = self.lasted.unwrap_or_else(|| self.began.elapsed()).as_secs();
        let first_second = seconds.saturating_sub(SECONDS_SHOWN);
        let ways = self.ways.get().map(Vec::as_slice).unwrap_or_default();
        let pace = ways.first().map(|way| way.pace).unwrap_or_default();
        LoadReport {
            running: self.lasted.is_none(),
            seconds,
            first_second,
            marks: self.marks.iter().cloned().collect(),
            interval_ms: pace.interval.as_millis() as u64,
            timeout_ms: pace.timeout.as_millis() as u64,
            ways: ways.iter().map(|way| way.report(first_second..seconds)).collect(),
        }
    }
}
