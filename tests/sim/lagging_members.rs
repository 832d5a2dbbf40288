//! Makes members lag behind the topology. One or two are cut off just as a new epoch begins, so
//! they keep operating under the previous one.
//!
//! Exposing a bug here takes two requests: one under the old epoch, and one under the new epoch
//! that should see its effect. This client times both carefully. The other clients are usually
//! paused, because their requests could mask or repair the damage.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::Entropy;
use a3_types::{Key, NodeNum, Version};
use tokio::time::{Instant, sleep, sleep_until};

use crate::clients::Client;
use crate::faults::cut;
use crate::runtime::SimRng;
use crate::world::World;

/// How often the disks are checked for a new epoch.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The longest that a member stays cut off while the new replicas catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// Identifies this client in the history.
const CLIENT: usize = 90;

pub(crate) async fn run(world: Arc<World>, deadline: Instant) {
    let Some(key) = world.keys().first().cloned() else { return };
    let random = SimRng::new(world.seed, 21);
    let client = Client::new(&world, CLIENT, random.clone());
    EpochClient { world, client, key, random, deadline }.run().await;
}

/// A client that writes and reads the first key around each new epoch.
struct EpochClient {
    world: Arc<World>,
    client: Client,
    key: Key,
    random: Arc<SimRng>,
    deadline: Instant,
}

impl EpochClient {
    async fn run(mut self) {
        self.client.write(0).await;
        let mut known_epoch = self.world.topology().map(|topology| topology.epoch);
        let mut durable_version = None;

        while Instant::now() < self.deadline {
            sleep(POLL_INTERVAL).await;
            let Some(topology) =
                self.world.topology().filter(|topology| Some(topology.epoch) != known_epoch)
            else {
                durable_version = self.world.majority_version(&self.key);
                continue;
            };
            known_epoch = Some(topology.epoch);

            let is_catching_up = self.world.majority_version(&self.key) < durable_version;
            let roll = self.random.below(6);
            match self.bystander() {
                _ if roll == 0 => continue,
                Some(index) if is_catching_up && roll < 5 => {
                    self.world.clients.set_paused(true);
                    self.isolate_until_caught_up(index, durable_version).await;
                }
                _ => {
                    self.world.clients.set_paused(roll > 2);
                    self.isolate_briefly().await;
                }
            }
            self.world.clients.set_paused(false);
        }
    }

    /// Cuts off one or two nodes when an epoch begins, and sends requests to them and to others
    /// meanwhile.
    async fn isolate_briefly(&mut self) {
        let index = self.random_node();
        let other = self.random_node();
        let another_node = self.another_node(index);
        let ends_at =
            Instant::now() + Duration::from_millis(*self.random.pick(&[100, 300, 1_000, 3_000]));

        let lagging = BTreeSet::from([index, other]);
        let cut_off = cut_off(&self.world, &lagging, sleep_until(ends_at.min(self.deadline)));
        tokio::join!(cut_off, async {
            self.client.write(another_node).await;
            self.client.read(index).await;
        });

        self.client.write(index).await;
        self.wait_for_change().await;
        self.client.read(another_node).await;
    }

    /// Cuts off one member until the new home replicas have caught up to `durable_version`, and
    /// then immediately sends it a write.
    async fn isolate_until_caught_up(&mut self, index: usize, durable_version: Option<Version>) {
        let ends_at = self.deadline.min(Instant::now() + CATCH_UP_TIMEOUT);
        let world = &self.world;
        let catch_up = async {
            while Instant::now() < ends_at && world.majority_version(&self.key) < durable_version {
                sleep(POLL_INTERVAL).await;
            }
        };
        cut_off(world, &BTreeSet::from([index]), catch_up).await;

        self.client.write(index).await;
        self.wait_for_change().await;
        self.client.read(self.another_node(index)).await;
    }

    /// Waits until the current topology change has ended.
    async fn wait_for_change(&self) {
        let moves = || self.world.topology().is_some_and(|topology| topology.moving.is_some());
        while Instant::now() < self.deadline && moves() {
            sleep(POLL_INTERVAL).await;
        }
    }

    fn random_node(&self) -> usize {
        self.random.below(self.world.machines.len() as u64) as usize
    }

    fn another_node(&self, index: usize) -> usize {
        let count = self.world.machines.len() as u64;
        (index + self.random.between(1, count - 1) as usize) % count as usize
    }

    /// Picks a member that is not a home replica of the key before or after the change, so that no
    /// home replica waits for it.
    fn bystander(&self) -> Option<usize> {
        let members = self.world.members();
        let homes = self.world.homes(&self.key);
        let is_bystander = |number: &NodeNum| members.contains(number) && !homes.contains(number);
        let all = (0..self.world.machines.len())
            .filter(|index| is_bystander(&self.world.machines[*index].number));
        let all = Vec::from_iter(all);
        (!all.is_empty()).then(|| *self.random.pick(&all))
    }
}

/// Isolates these nodes from all others while `meanwhile` runs.
async fn cut_off(world: &World, lagging: &BTreeSet<usize>, meanwhile: impl Future<Output = ()>) {
    let socket = |index: &usize| world.machines[*index].socket;
    let others = (0..world.machines.len()).filter(|index| !lagging.contains(index));
    let pairs = others
        .flat_map(|other| lagging.iter().map(move |lagging| (socket(lagging), socket(&other))));
    let links: BTreeSet<_> = pairs.flat_map(|(a, b)| [(a, b), (b, a)]).collect();
    cut(world, &links, meanwhile).await;
}
