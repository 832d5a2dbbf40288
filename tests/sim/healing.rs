//! The recovery phase, in which all faults are cleared and the cluster must repair itself.

use std::time::Duration;

use a3_ports::NodeState;
use tokio::time::{sleep, timeout};

use crate::network_profile::NetworkProfile;
use crate::world::{Machine, World};

/// How long to wait, in virtual time, for startup and for each step of the recovery.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const STABLE: &str = "the topology is stable and every member is serving";

impl World {
    /// Recovers from all faults, and waits for tombstones to be purged if this run purges them.
    pub(crate) async fn heal(&self) -> Result<(), String> {
        self.recover_without_purge().await?;
        if self.grace.is_some() {
            self.wait_for_purge().await?;
            self.wait_until("the replicas agree after the purge", || {
                self.keys().iter().all(|k| self.has_converged(k))
            })
            .await?;
        }
        Ok(())
    }

    /// Clears all faults, starts all members, and waits until hints are delivered and the replicas
    /// have converged.
    pub(crate) async fn recover_without_purge(&self) -> Result<(), String> {
        self.trace.log("clearing all faults");
        self.network.set_profile(NetworkProfile::default());
        for machine in &self.machines {
            machine.disk.set_full(false);
            // A replica rejects a timestamp too far ahead of its own clock, until that clock has
            // caught up.
            machine.clock.correct();
        }

        self.restart_members().await?;
        tokio::select! {
            biased;
            stable = self.finish_changes() => stable?,
            () = self.start_late_members() => {}
        }

        // Requests in flight may still leave hints.
        sleep(Duration::from_secs(3)).await;
        self.wait_until("every hint is delivered", || self.hints() == 0).await?;
        self.wait_until("the replicas converge without read repair", || {
            self.keys().iter().all(|k| self.has_converged(k))
        })
        .await?;
        sleep(Duration::from_secs(1)).await;
        Ok(())
    }

    async fn finish_changes(&self) -> Result<(), String> {
        if self.has_rolling_upgrade() {
            self.finish_upgrade().await?;
        }
        // A member may have just been replaced, with its new instance still fetching slots.
        let stable = || self.is_topology_stable() && self.all_ready();
        // Several nodes may be waiting to join, and each of their changes gets the full time.
        let epoch = || self.topology().map(|topology| topology.epoch);
        for _ in 0..self.machines.len() {
            let epoch_before = epoch();
            let result = self.wait_until(STABLE, stable).await;
            if result.is_ok() || epoch() == epoch_before {
                return result;
            }
        }
        Err(format!("the topology kept changing while waiting until {STABLE}"))
    }

    /// Starts nodes that become members while they are down. This happens if the vote on a join
    /// only completes once the faults are cleared.
    async fn start_late_members(&self) {
        let non_members =
            Vec::from_iter(self.machines.iter().filter(|machine| !self.is_member(machine)));
        loop {
            sleep(WAIT_TIMEOUT / 4).await;
            for machine in &non_members {
                if self.is_member(machine) && machine.node().is_none() {
                    self.start(machine).await;
                }
            }
        }
    }

    /// Waits until the slots of the keys have nothing left to purge.
    pub(crate) async fn wait_for_purge(&self) -> Result<(), String> {
        self.wait_until("tombstones and orphaned registers are purged", || {
            self.purgeable_count() == 0
        })
        .await
    }

    fn purgeable_count(&self) -> u64 {
        let slots = self.slots();
        let members = self.member_machines();
        members
            .iter()
            .flat_map(|machine| slots.iter().map(|slot| machine.disk.purgeable_count(*slot)))
            .sum()
    }

    /// Restarts members until they all serve requests, like a process supervisor. A node that lost
    /// its disk is a new instance, and keeps exiting while its peers believe the old one is alive.
    async fn restart_members(&self) -> Result<(), String> {
        let restart_loop = async {
            while !self.all_ready() {
                for machine in
                    self.member_machines().into_iter().filter(|machine| machine.node().is_none())
                {
                    self.start(machine).await;
                }
                sleep(Duration::from_millis(500)).await;
            }
        };

        timeout(WAIT_TIMEOUT, restart_loop)
            .await
            .map_err(|_| format!("some members were still not serving after {WAIT_TIMEOUT:?}"))
    }

    /// Returns the number of hints on the members' disks.
    fn hints(&self) -> u64 {
        self.member_machines().iter().map(|p| p.disk.hints()).sum()
    }

    fn all_ready(&self) -> bool {
        self.member_machines().into_iter().all(is_serving)
    }

    /// Polls until `done` returns true. `condition` describes the condition for the timeout error.
    pub(crate) async fn wait_until(
        &self,
        condition: &str,
        done: impl Fn() -> bool,
    ) -> Result<(), String> {
        let wait = async {
            while !done() {
                sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(WAIT_TIMEOUT, wait)
            .await
            .map_err(|_| format!("timed out after {WAIT_TIMEOUT:?} waiting until {condition}"))
    }
}

/// Whether the node is serving client requests, even if its clock is wrong.
pub(crate) fn is_serving(machine: &Machine) -> bool {
    machine.node().is_some_and(|(node, _)| node.state() == NodeState::Serving)
}
