//! `a3 dev --chaos`: one fault after another, in an order that a seed decides.
//!
//! Invariant: a fault begins only when the nodes have recovered from the one before. A cluster with
//! three copies thus keeps a majority for every key.

use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Duration;

use a3_types::DiskFault;
use clap::ValueEnum as _;
use tokio::time::sleep;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::commands::apply;
use crate::cli::dev_control::request::{ControlRequest, FaultKind};
use crate::cli::dev_control::socket::ask;
use crate::cli::{CliError, output};

/// The time without a fault before each fault.
const CALM: Duration = Duration::from_secs(1);
/// How long a fault lasts. Nodes notice a cut after three seconds, so they notice only some.
const FAULT_SECONDS: RangeInclusive<u64> = 2..=5;
/// A conditional write needs up to six messages in a row, within a timeout of a second.
const DELAY_MS: RangeInclusive<u64> = 20..=100;
/// A wrong clock makes values expire early or late, so this is far below the usual time of a lock.
const CLOCK_ERROR_MS: RangeInclusive<u64> = 100..=900;

/// The faults of a seed. Each round has every kind once.
struct ChaosOrder {
    seed: u64,
    draws: u64,
    /// The kinds that this round has not had yet.
    round: Vec<FaultKind>,
}

#[derive(Debug, PartialEq)]
struct ChaosFault {
    begin: ControlRequest,
    end: ControlRequest,
    seconds: u64,
}

impl ChaosOrder {
    fn new(seed: u64) -> Self {
        Self { seed, draws: 0, round: Vec::new() }
    }

    /// Uses a hash, because the generators of `rand` may change with its version.
    fn draw(&mut self, range: RangeInclusive<u64>) -> u64 {
        self.draws += 1;
        let hash = xxh3_64_with_seed(&self.draws.to_le_bytes(), self.seed);
        range.start() + hash % (range.end() - range.start() + 1)
    }

    fn index(&mut self, length: usize) -> usize {
        self.draw(0..=length.saturating_sub(1) as u64) as usize
    }

    /// Returns `None` if there is no node.
    fn next(&mut self, nodes: &[u16]) -> Option<ChaosFault> {
        if self.round.is_empty() {
            self.round = FaultKind::value_variants().to_vec();
        }
        let at = self.index(self.round.len());
        let (kind, node) = (self.round.remove(at), *nodes.get(self.index(nodes.len()))?);
        let begin = match kind {
            FaultKind::Kill => ControlRequest::Kill { node },
            FaultKind::Stop => ControlRequest::Stop { node },
            FaultKind::Pause => ControlRequest::Pause { node },
            FaultKind::Cut => ControlRequest::Cut { node, from: Vec::new() },
            FaultKind::Slow => ControlRequest::Slow { node, ms: self.draw(DELAY_MS) },
            FaultKind::Clock => {
                let ms = self.draw(CLOCK_ERROR_MS).cast_signed();
                ControlRequest::Clock { node, ms: [ms, -ms][self.index(2)] }
            }
            FaultKind::Fill => ControlRequest::Disk { node, fault: Some(DiskFault::Full) },
            FaultKind::Freeze => ControlRequest::Disk { node, fault: Some(DiskFault::Frozen) },
            FaultKind::Drop => ControlRequest::Drop { node: Some(node) },
        };
        let end = ControlRequest::Heal { node: Some(node), from: Vec::new(), only: Some(kind) };
        Some(ChaosFault { begin, end, seconds: self.draw(FAULT_SECONDS) })
    }
}

pub(super) fn how_to_repeat(seed: u64) -> String {
    format!("a3: chaos with seed {seed}; to repeat its order of faults, use --chaos {seed}")
}

/// Orders the faults of a seed in the cluster in `dir`. Runs until it is dropped.
pub(super) async fn run(dir: &Path, seed: u64) -> ! {
    let mut order = ChaosOrder::new(seed);
    loop {
        sleep(CALM).await;
        // For example, a person has already killed the node.
        if let Err(error) = one_fault(dir, &mut order).await {
            output::note(&format!("a3: chaos: skipped a fault: {error}"));
        }
    }
}

async fn one_fault(dir: &Path, order: &mut ChaosOrder) -> Result<(), CliError> {
    let state = ask(dir, &ControlRequest::Ls).await?;
    let nodes: Vec<u16> = state.nodes.iter().filter(|row| !row.left).map(|row| row.node).collect();
    let Some(ChaosFault { begin, end, seconds }) = order.next(&nodes) else { return Ok(()) };
    ask(dir, &begin).await?;
    output::note(&format!("a3: chaos: {} for {seconds} s", begin.words().unwrap_or_default()));
    sleep(Duration::from_secs(seconds)).await;
    while let Err(error) = apply(dir, &end).await {
        output::note(&format!("a3: chaos: the fault is not healed yet: {error}"));
        sleep(CALM).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn faults(seed: u64) -> Vec<ChaosFault> {
        let mut order = ChaosOrder::new(seed);
        (0..27).map(|_| order.next(&[1, 2, 3]).unwrap()).collect()
    }

    #[test]
    fn seed_decides_the_order_and_each_round_has_every_kind() {
        assert_eq!(faults(7), faults(7));
        assert_ne!(faults(7), faults(8));
        for round in faults(7).chunks(9) {
            for kind in FaultKind::value_variants() {
                let is_kind =
                    |one: &&ChaosFault| one.begin.words().unwrap().starts_with(&kind.name());
                let fault = round.iter().find(is_kind).unwrap();
                assert!(fault.end.words().unwrap().ends_with(&kind.name()), "{fault:?}");
            }
        }
    }
}
