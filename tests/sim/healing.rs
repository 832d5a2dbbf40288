//! The recovery of a world: all faults end, and the cluster must repair itself.

use std::time::Duration;

use a3_ports::NodeState;
use tokio::time::{sleep, timeout};

use crate::weather::Weather;
use crate::world::{Place, World};

/// The maximum virtual time for a start, and for each step of the recovery.
pub(crate) const PATIENCE: Duration = Duration::from_secs(120);

impl World {
    /// Recovers from all faults, and waits for the purge if the world has one.
    pub(crate) async fn heal(&self) -> Result<(), String> {
        self.recover_without_purge().await?;
        if self.grace.is_some() {
            self.purged().await?;
            self.until("all copies are still equal", || {
                self.keys().iter().all(|k| self.are_equal(k))
            })
            .await?;
        }
        Ok(())
    }

    /// Ends all faults, starts all members, and waits until hints are delivered and all copies are
    /// in sync.
    pub(crate) async fn recover_without_purge(&self) -> Result<(), String> {
        self.trace.note("healing");
        self.network.set_weather(Weather::default());
        for place in &self.places {
            place.disk.set_full(false);
            // A replica rejects a timestamp too far ahead of its own clock, until that clock has
            // caught up.
            place.clock.set_right();
        }
        self.bring_back().await?;
        tokio::select! {
            biased;
            settled = self.finish_changes() => settled?,
            () = self.start_late_members() => {}
        }
        // Requests in flight may still leave hints.
        sleep(Duration::from_secs(3)).await;
        self.until("every hint is delivered", || self.hints() == 0).await?;
        self.until("all copies are equal, though nobody reads", || {
            self.keys().iter().all(|k| self.are_equal(k))
        })
        .await?;
        sleep(Duration::from_secs(1)).await;
        Ok(())
    }

    async fn finish_changes(&self) -> Result<(), String> {
        if self.is_upgraded_meanwhile() {
            self.finish_upgrade().await?;
        }
        // A member may just have been replaced. Its new instance still fetches its slots.
        let settled = || self.is_settled() && self.all_ready();
        self.until("every change of the topology ends, every member knows, and serves", settled)
            .await
    }

    /// Starts nodes that become members while they are down. A vote on their join may end only after
    /// the faults.
    async fn start_late_members(&self) {
        let outsiders = Vec::from_iter(self.places.iter().filter(|place| !self.is_member(place)));
        loop {
            sleep(PATIENCE / 4).await;
            for place in &outsiders {
                if self.is_member(place) && place.node().is_none() {
                    self.start(place).await;
                }
            }
        }
    }

    /// Waits until the slots of the keys have nothing left to purge.
    pub(crate) async fn purged(&self) -> Result<(), String> {
        self.until("tombstones are purged, and registers without a record", || {
            self.to_be_purged() == 0
        })
        .await
    }

    fn to_be_purged(&self) -> u64 {
        let slots = self.slots();
        let members = self.member_places();
        members
            .iter()
            .flat_map(|place| slots.iter().map(|slot| place.disk.to_be_purged(*slot)))
            .sum()
    }

    /// Starts members until they serve, as a process supervisor does. A node with a lost disk is a
    /// new instance, and exits while the members consider the old instance alive.
    async fn bring_back(&self) -> Result<(), String> {
        let again = async {
            while !self.all_ready() {
                for place in self.member_places().into_iter().filter(|place| place.node().is_none())
                {
                    self.start(place).await;
                }
                sleep(Duration::from_millis(500)).await;
            }
        };
        timeout(PATIENCE, again)
            .await
            .map_err(|_| format!("not within {PATIENCE:?}: every member serves again"))
    }

    /// Returns the number of hints on the members' disks.
    fn hints(&self) -> u64 {
        self.member_places().iter().map(|p| p.disk.hints()).sum()
    }

    /// Whether every member serves.
    fn all_ready(&self) -> bool {
        self.member_places().into_iter().all(is_serving)
    }

    pub(crate) async fn until(&self, what: &str, done: impl Fn() -> bool) -> Result<(), String> {
        let wait = async {
            while !done() {
                sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(PATIENCE, wait).await.map_err(|_| format!("not within {PATIENCE:?}: {what}"))
    }
}

/// Whether the node answers clients. Its clock may be wrong.
pub(crate) fn is_serving(place: &Place) -> bool {
    place.node().is_some_and(|(node, _)| node.state() == NodeState::Serving)
}
