//! Changes the topology while acknowledged writes still depend on a fallback's hints.
//!
//! In a random storm, hints are delivered long before a change completes. A real fallback may need
//! hours for its backlog, so this phase holds back all hinted handoff. It writes with a home replica
//! down, gives the slot another group, and then reads and writes with another node down.
//! `checks::order` and `checks::listing` judge the responses.

use std::sync::Arc;
use std::time::Duration;

use a3_node::topology::consensus::DEAD_MEMBER_TIMEOUT;
use a3_ports::Entropy;
use a3_protocol::topology::change::{TopologyRequest as Change, begin};
use a3_protocol::topology::ring::Ring;
use a3_types::{Key, Level, NodeNum, Topology};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::availability::CLOCK_CORRECTION_DELAY;
use crate::changes::try_begin;
use crate::clients::send_recorded;
use crate::healing::is_serving;
use crate::history::{Action, Request};
use crate::listing;
use crate::runtime::SimRng;
use crate::world::{Machine, World};

/// Identifies this phase's requests in the history.
const CLIENT: usize = 89;
const ROUNDS: usize = 2;
const PAGE_SIZE: usize = 2;
const ABORT_TIMEOUT: Duration = Duration::from_secs(15);
/// Enough time for a change to complete once nothing holds it up.
const COMPLETION_TIME: Duration = Duration::from_secs(15);

type Verdict = Result<(), String>;

/// Purges are left out, because they wait for all hints to be delivered.
pub(crate) fn is_enabled(world: &World) -> bool {
    world.changes_topology() && world.grace.is_none() && SimRng::new(world.seed, 90).below(2) == 0
}

pub(crate) async fn run(world: &Arc<World>, clocks_corrected_at: Instant) -> Verdict {
    sleep_until(clocks_corrected_at + CLOCK_CORRECTION_DELAY).await;
    let key = world.keys().first().ok_or("the run has no keys")?.clone();
    let mut phase = Phase { world, key, random: SimRng::new(world.seed, 91), count: 0 };
    if !phase.give_group_a_fallback().await? {
        return Ok(());
    }

    world.network.hold_handoff(true);
    if phase.random.below(4) == 0 {
        phase.remove_dead_replica().await?;
    } else {
        for _ in 0..ROUNDS {
            phase.change_group().await?;
        }
    }
    world.network.hold_handoff(false);
    Ok(())
}

struct Phase<'a> {
    world: &'a Arc<World>,
    key: Key,
    random: Arc<SimRng>,
    count: u64,
}

impl<'a> Phase<'a> {
    /// Switches to two or four copies. Returns whether the key's group then has a fallback.
    async fn give_group_a_fallback(&self) -> Result<bool, String> {
        let members = self.world.members().len();
        let copies = if members > 4 && self.random.below(2) == 0 { 4 } else { 2 };
        if try_begin(self.world, self.any_server(), Change::ReplicationFactor(copies)).await {
            self.wait_for_change().await?;
        }

        let topology = self.world.topology().ok_or("no disk has a topology")?;
        let ring = Ring::new(topology);
        Ok(ring.placement(ring.token(&self.key).slot()).group_fallback.is_some())
    }

    /// Writes before or during a change, completes or aborts it, and looks for the write.
    async fn change_group(&mut self) -> Verdict {
        let writes_during_change = self.random.below(3) == 0;
        if !writes_during_change {
            self.write_through_fallback().await?;
        }

        let Some(change) = self.pick_change() else { return Ok(()) };
        if !try_begin(self.world, self.any_server(), change).await {
            return Ok(());
        }
        if writes_during_change {
            self.write_through_fallback().await?;
        }
        if self.random.below(4) == 0
            && let Some((node, _)) = self.world.machines[self.any_server()].node()
        {
            drop(timeout(ABORT_TIMEOUT, node.abort_change()).await);
        }

        self.wait_for_change().await?;
        self.world.history.count("late hints: the group changed");
        self.probe_without(self.any_home()).await
    }

    /// Removes a home replica that has died with the only row of an acknowledged write.
    async fn remove_dead_replica(&mut self) -> Verdict {
        let behind = self.write_through_fallback().await?;
        let homes = self.world.homes(&self.key);
        let Some(dead) = homes.into_iter().find(|home| *home != behind) else { return Ok(()) };

        self.world.crash(self.machine(dead));
        if !try_begin(self.world, self.any_server(), Change::Leave(dead)).await {
            return Ok(());
        }
        sleep(DEAD_MEMBER_TIMEOUT + COMPLETION_TIME).await;
        self.probe().await;

        self.world.network.hold_handoff(false);
        self.wait_for_change().await?;
        self.world.history.count("late hints: a dead replica was removed");
        self.probe_without(behind).await
    }

    /// Returns a change that gives the key another group. Changes that keep its home replicas are
    /// preferred, because they are rare.
    fn pick_change(&self) -> Option<Change> {
        let topology = self.world.topology()?;
        let mut new_fallback = Vec::new();
        let mut new_homes = Vec::new();
        for change in possible_changes(&topology) {
            let Ok(pending) = begin(&topology, &change) else { continue };
            let ring = Ring::new(pending.into());
            let placement = ring.placement(ring.token(&self.key).slot());

            if placement.write_sets.len() > 1 {
                new_homes.push(change);
            } else if placement.group_fallback != placement.previous_group_fallback {
                new_fallback.push(change);
            }
        }

        let keeps_homes = !new_fallback.is_empty() && self.random.below(4) > 0;
        let changes = if keeps_homes { new_fallback } else { new_homes };
        (!changes.is_empty()).then(|| self.random.pick(&changes).clone())
    }

    /// Writes the key while a home replica is down, and returns that replica.
    async fn write_through_fallback(&mut self) -> Result<NodeNum, String> {
        let behind = self.any_home();
        self.world.crash(self.machine(behind));
        self.write().await;
        self.restart(behind).await?;
        Ok(behind)
    }

    async fn probe_without(&mut self, node: NodeNum) -> Verdict {
        self.world.crash(self.machine(node));
        self.probe().await;
        self.restart(node).await
    }

    /// Lists first, because a read would repair the key, and a write would replace it.
    async fn probe(&mut self) {
        listing::list(self.world, self.any_server(), PAGE_SIZE).await;
        if self.random.below(2) == 0 {
            self.send(Action::Get).await;
        } else {
            self.write().await;
        }
    }

    async fn write(&mut self) {
        self.count += 1;
        self.send(Action::Put(format!("h{}", self.count))).await;
    }

    async fn send(&self, action: Action) {
        let request = Request::plain(self.key.clone(), Level::Quorum, action);
        send_recorded(self.world, CLIENT, self.any_server(), request).await;
    }

    async fn restart(&self, node: NodeNum) -> Verdict {
        let machine = self.machine(node);
        self.world.start(machine).await;
        self.world.wait_until("a restarted member is serving", || is_serving(machine)).await
    }

    async fn wait_for_change(&self) -> Verdict {
        self.world.wait_until("the change has ended", || self.world.is_topology_stable()).await
    }

    fn machine(&self, node: NodeNum) -> &'a Machine {
        &self.world.machines[usize::from(node.0) - 1]
    }

    fn any_home(&self) -> NodeNum {
        *self.random.pick(&Vec::from_iter(self.world.homes(&self.key)))
    }

    fn any_server(&self) -> usize {
        *self.random.pick(&self.world.members_up())
    }
}

/// Leaves are not among them, because a leaving member waits until it has delivered its hints.
fn possible_changes(topology: &Topology) -> Vec<Change> {
    let mut changes = vec![Change::ReplicationFactor(topology.rf + 1)];
    for member in &topology.members {
        changes.extend([0, 1, 3].map(|weight| Change::Weight(member.node, weight)));
        changes.push(Change::Zone(member.node, Some("z0".to_owned())));
    }
    changes
}
