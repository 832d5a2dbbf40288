//! `a3 dev --chaos`: injects one fault after another, in an order determined by a seed.
//!
//! Invariant: a fault is injected only after the nodes have recovered from the previous one, so a
//! cluster with three replicas keeps a majority for every key.

use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Duration;

use a3_types::DiskFault;
use clap::ValueEnum as _;
use tokio::time::sleep;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::commands::apply;
use crate::toolkit::dev_control::request::{ControlRequest, FaultKind};
use crate::toolkit::dev_control::socket::request_state;
use crate::toolkit::{CliError, output};

/// How long the cluster is left alone between faults.
const FAULT_INTERVAL: Duration = Duration::from_secs(1);
/// How long a fault lasts. Nodes take three seconds to detect a cut, so some cuts go undetected.
const FAULT_SECONDS: RangeInclusive<u64> = 2..=5;
/// The delay that is added to a slow node's messages. It is small enough that a conditional write,
/// which waits for up to six messages in a row, still finishes within the one-second timeout.
const MESSAGE_DELAY_MS: RangeInclusive<u64> = 20..=100;
/// The size of an injected clock offset. Clock skew makes values expire early or late, so the
/// offset is kept far below a lock's typical TTL.
const CLOCK_OFFSET_MS: RangeInclusive<u64> = 100..=900;

/// Generates a sequence of faults from a seed. Each round injects every kind of fault once.
struct ChaosSchedule {
    seed: u64,
    draw_count: u64,
    /// The kinds of fault that remain to be injected in this round.
    round: Vec<FaultKind>,
}

#[derive(Debug, PartialEq)]
struct ChaosFault {
    inject: ControlRequest,
    heal: ControlRequest,
    duration_s: u64,
}

impl ChaosSchedule {
    fn new(seed: u64) -> Self {
        Self { seed, draw_count: 0, round: Vec::new() }
    }

    /// Draws a random number. It comes from a hash, because `rand` may generate different numbers
    /// from the same seed in a future version.
    fn random_in_range(&mut self, range: RangeInclusive<u64>) -> u64 {
        self.draw_count += 1;
        let hash = xxh3_64_with_seed(&self.draw_count.to_le_bytes(), self.seed);
        range.start() + hash % (range.end() - range.start() + 1)
    }

    fn random_index(&mut self, length: usize) -> usize {
        self.random_in_range(0..=length.saturating_sub(1) as u64) as usize
    }

    /// Returns the next fault, or `None` if `nodes` is empty.
    fn next(&mut self, nodes: &[u16]) -> Option<ChaosFault> {
        if self.round.is_empty() {
            self.round = FaultKind::value_variants().to_vec();
        }
        let index = self.random_index(self.round.len());
        let kind = self.round.remove(index);
        let node = *nodes.get(self.random_index(nodes.len()))?;

        let inject = match kind {
            FaultKind::Kill => ControlRequest::Kill { node },
            FaultKind::Stop => ControlRequest::Stop { node },
            FaultKind::Pause => ControlRequest::Pause { node },
            FaultKind::Cut => ControlRequest::Cut { node, from: Vec::new() },
            FaultKind::Slow => {
                ControlRequest::Slow { node, ms: self.random_in_range(MESSAGE_DELAY_MS) }
            }
            FaultKind::Clock => {
                let ms = self.random_in_range(CLOCK_OFFSET_MS).cast_signed();
                ControlRequest::Clock { node, ms: [ms, -ms][self.random_index(2)] }
            }
            FaultKind::Fill => ControlRequest::Disk { node, fault: Some(DiskFault::Full) },
            FaultKind::Freeze => ControlRequest::Disk { node, fault: Some(DiskFault::Frozen) },
            FaultKind::Drop => ControlRequest::Drop { node: Some(node) },
        };

        let heal = ControlRequest::Heal { node: Some(node), from: Vec::new(), only: Some(kind) };
        Some(ChaosFault { inject, heal, duration_s: self.random_in_range(FAULT_SECONDS) })
    }
}

pub(super) fn replay_hint(seed: u64) -> String {
    format!("a3: chaos with seed {seed}; to replay the same faults, use --chaos {seed}")
}

/// Injects faults into the cluster in `dir` until canceled.
pub(super) async fn run(dir: &Path, seed: u64) -> ! {
    let mut schedule = ChaosSchedule::new(seed);
    loop {
        sleep(FAULT_INTERVAL).await;
        // This can fail if, for example, the user has already killed the node.
        if let Err(error) = inject_and_heal(dir, &mut schedule).await {
            output::print_note(&format!("a3: chaos: skipped a fault: {error}"));
        }
    }
}

async fn inject_and_heal(dir: &Path, schedule: &mut ChaosSchedule) -> Result<(), CliError> {
    let state = request_state(dir, &ControlRequest::Ls).await?;
    let nodes: Vec<u16> =
        state.nodes.iter().filter(|row| !row.has_left).map(|row| row.node).collect();
    let Some(ChaosFault { inject, heal, duration_s: seconds }) = schedule.next(&nodes) else {
        return Ok(());
    };

    request_state(dir, &inject).await?;
    output::print_note(&format!(
        "a3: chaos: {} for {seconds} s",
        inject.subcommand().unwrap_or_default()
    ));
    sleep(Duration::from_secs(seconds)).await;

    while let Err(error) = apply(dir, &heal).await {
        output::print_note(&format!("a3: chaos: cannot heal the fault yet: {error}"));
        sleep(FAULT_INTERVAL).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn faults(seed: u64) -> Vec<ChaosFault> {
        let mut schedule = ChaosSchedule::new(seed);
        (0..27).map(|_| schedule.next(&[1, 2, 3]).unwrap()).collect()
    }

    #[test]
    fn seed_decides_the_order_and_each_round_has_every_kind() {
        assert_eq!(faults(7), faults(7));
        assert_ne!(faults(7), faults(8));

        for round in faults(7).chunks(9) {
            for kind in FaultKind::value_variants() {
                let is_kind = |fault: &&ChaosFault| {
                    fault.inject.subcommand().unwrap().starts_with(&kind.name())
                };
                let fault = round.iter().find(is_kind).unwrap();
                assert!(fault.heal.subcommand().unwrap().ends_with(&kind.name()), "{fault:?}");
            }
        }
    }
}
