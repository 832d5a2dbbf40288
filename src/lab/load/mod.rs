//! `a3 dev load`: a workload that increments counters using five strategies side by side. Its
//! statistics show how a fault affects each strategy, and which anomalies each one rules out.

mod checker;
mod clients;
mod latency;
mod plan;
pub(super) mod table;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use a3_ports::{Entropy as _, Spawn};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::system::SystemEntropy;
use crate::toolkit::client::Host;
use crate::toolkit::dev_control::load_report::{FaultMark, IncrementStrategy, LoadReport};
use crate::toolkit::dev_control::state::DevNodeRow;
use clients::StrategyCounters;
use plan::LoadPlan;
pub(super) use plan::PaceOverrides;

/// The workload stops automatically after this long, because it keeps every increment in memory.
const DURATION_MAX: Duration = Duration::from_secs(2 * 3600);
/// The maximum number of nodes that the workload sends requests to.
const NODES_MAX: usize = 9;
/// How many recent seconds a report's time series cover.
const REPORT_WINDOW_SECONDS: u64 = 60;
/// How many injected or healed faults the report lists. Older ones are dropped.
const FAULT_MARKS_MAX: usize = 32;

/// One run of the workload. Dropping it stops the clients.
pub(super) struct CounterWorkload {
    started_at: Instant,
    /// How long the workload ran, or `None` if it is still running.
    final_duration: Option<Duration>,
    /// The counters for each strategy. Set once the [`LoadPlan`] is ready.
    strategy_counters: Arc<OnceLock<Vec<Arc<StrategyCounters>>>>,
    /// One guard per node, which stops that node's clients when dropped.
    clients: BTreeMap<u16, DropGuard>,
    marks: VecDeque<FaultMark>,
}

impl CounterWorkload {
    pub(super) fn new(pace: PaceOverrides, hosts: Vec<Host>, spawn: &dyn Spawn) -> Self {
        let started_at = Instant::now();
        // Each run uses its own keys, so that a late write from an earlier run cannot disturb it.
        let run_id = SystemEntropy::default().u64() as u32;

        let strategies = Arc::new(OnceLock::new());
        let cell = Arc::clone(&strategies);
        spawn.spawn(Box::pin(async move {
            let plan = Box::pin(LoadPlan::new(&hosts, pace, run_id)).await;
            let counters = |strategy| Arc::new(StrategyCounters::new(strategy, &plan, started_at));
            cell.get_or_init(|| Vec::from(IncrementStrategy::ALL.map(counters)));
        }));

        Self {
            started_at,
            final_duration: None,
            strategy_counters: strategies,
            clients: BTreeMap::new(),
            marks: VecDeque::new(),
        }
    }

    /// Starts clients for each node that has none yet, even if the node is down. Stops the clients
    /// of nodes that have left the cluster.
    pub(super) fn update_clients(&mut self, nodes: &[DevNodeRow], spawn: &dyn Spawn) {
        if self.final_duration.is_some() || self.started_at.elapsed() >= DURATION_MAX {
            return self.stop();
        }
        let Some(strategies) = self.strategy_counters.get() else { return };

        for row in nodes {
            if row.has_left {
                self.clients.remove(&row.node);
            } else if !self.clients.contains_key(&row.node) && self.clients.len() < NODES_MAX {
                let stop = CancellationToken::new();
                for strategy in strategies.iter().cloned() {
                    let host = Host::from_address(row.http_address.clone());
                    spawn.spawn(Box::pin(strategy.run_client(row.node, host, stop.clone())));
                }
                self.clients.insert(row.node, stop.drop_guard());
            }
        }
    }

    pub(super) fn stop(&mut self) {
        self.final_duration.get_or_insert(self.started_at.elapsed());
        self.clients.clear();
    }

    /// Records that a fault was injected or healed.
    pub(super) fn add_fault_mark(&mut self, text: String) {
        if self.final_duration.is_some() {
            return;
        }

        if self.marks.len() == FAULT_MARKS_MAX {
            self.marks.pop_front();
        }
        self.marks.push_back(FaultMark { second: self.started_at.elapsed().as_secs(), text });
    }

    pub(super) fn report(&self) -> LoadReport {
        let seconds = self.final_duration.unwrap_or_else(|| self.started_at.elapsed()).as_secs();
        let first_second = seconds.saturating_sub(REPORT_WINDOW_SECONDS);
        let strategies = self.strategy_counters.get().map(Vec::as_slice).unwrap_or_default();
        let pace = strategies.first().map(|strategy| strategy.pace).unwrap_or_default();

        LoadReport {
            running: self.final_duration.is_none(),
            seconds,
            first_second,
            fault_marks: self.marks.iter().cloned().collect(),
            interval_ms: pace.interval.as_millis() as u64,
            timeout_ms: pace.timeout.as_millis() as u64,
            strategies: strategies
                .iter()
                .map(|strategy| strategy.report(first_second..seconds))
                .collect(),
        }
    }
}
