//! Restarts members under a watch, which erases their change logs.
//!
//! A storm rarely loses every log that has a write, because repair soon copies the write into
//! another one. This phase, the last of a run with watches, arranges that loss. The tests below add
//! the restarts that a watch must survive.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use a3_node::kv::request::{NewContent, Put, Write};
use a3_node::watch::{Cursor, WatchEnd, WatchError, WatchGone, WatchTimeouts};
use a3_protocol::topology::ring::Ring;
use a3_types::{Key, Level, NodeNum, Slot, Version};
use bytes::Bytes;
use tokio::time::{Instant, sleep};

use crate::faults::cut;
use crate::healing::is_serving;
use crate::violation::Verdict;
use crate::watch::CATCH_UP_DELAY;
use crate::world::{Machine, World};

const SECOND: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(5);

/// A client that watches all keys, and resumes on the next node whenever its stream closes.
#[derive(Default)]
struct Watcher {
    cursor: Option<Arc<Cursor>>,
    reported: BTreeMap<Key, Version>,
    /// How often a running node has closed or refused the stream.
    interruptions: usize,
}

impl Watcher {
    /// Watches until `meanwhile` has finished.
    async fn watch_during<T>(
        &mut self,
        machines: &[&Machine],
        meanwhile: impl Future<Output = T>,
    ) -> Result<T, WatchGone> {
        tokio::select! {
            biased;
            result = meanwhile => Ok(result),
            gone = self.watch_until_gone(machines) => Err(gone),
        }
    }

    async fn watch_until_gone(&mut self, machines: &[&Machine]) -> WatchGone {
        for machine in machines.iter().cycle() {
            if let Err(gone) = self.watch_at(machine).await {
                return gone;
            }
            sleep(SECOND).await;
        }
        panic!("a watcher needs a machine");
    }

    /// Follows one stream until it closes.
    async fn watch_at(&mut self, machine: &Machine) -> Result<(), WatchGone> {
        let Some((node, process)) = machine.node().filter(|_| is_serving(machine)) else {
            return Ok(());
        };

        let cursor = self.cursor.as_deref();
        let timeouts = WatchTimeouts::each(TIMEOUT);
        let mut watch = match node.watch("restarts", Bytes::new(), cursor, timeouts).await {
            Ok(watch) => watch,
            Err(_) if !process.is_alive() => return Ok(()),
            Err(WatchError::Gone(gone)) => return Err(gone),
            Err(_) => {
                self.interruptions += 1;
                return Ok(());
            }
        };

        loop {
            match watch.next(Instant::now() + SECOND).await {
                _ if !process.is_alive() => return Ok(()),
                Ok(update) => {
                    self.cursor = update.cursor.clone().or(self.cursor.take());
                    for change in update.changes.iter() {
                        let last = self.reported.entry(change.key.clone()).or_default();
                        *last = change.version.max(*last);
                    }
                }
                Err(WatchEnd::Gone(gone)) => return Err(gone),
                Err(WatchEnd::Stalled) => {
                    self.interruptions += 1;
                    return Ok(());
                }
            }
        }
    }

    fn expect_reported(&self, key: &Key, version: Version) -> Verdict {
        if self.reported.get(key) < Some(&version) {
            return Err(format!("a watch missed {version:?} of {key:?} across restarts").into());
        }
        Ok(())
    }
}

/// A write that reaches the fallback in place of one home replica.
struct SloppyWrite<'a> {
    world: &'a World,
    key: Key,
    home: &'a Machine,
    fallback: &'a Machine,
    /// The home replica that is cut off from `home`.
    behind: &'a Machine,
}

impl<'a> SloppyWrite<'a> {
    /// Chooses a key whose fallback shares no slot with one of its home replicas. If they shared
    /// one, losing both logs would end the watch because of that slot.
    fn choose(world: &'a World) -> Option<Self> {
        let ring = Ring::new(world.topology()?);
        let share_a_slot = |one, other| {
            Slot::all().map(|slot| ring.placement(slot)).any(|p| p.is_home(one) && p.is_home(other))
        };
        let machine = |node: NodeNum| {
            world.member_machines().into_iter().find(|machine| machine.number == node)
        };

        (0..64).filter_map(|n| Key::new(format!("sloppy{n}")).ok()).find_map(|key| {
            let placement = ring.placement(ring.token(&key).slot());
            let fallback = placement.group_fallback?;
            let homes = placement.home_replicas();
            let home = *homes.iter().find(|home| !share_a_slot(**home, fallback))?;
            let behind = *homes.iter().find(|other| **other != home)?;
            Some(Self {
                world,
                key,
                home: machine(home)?,
                fallback: machine(fallback)?,
                behind: machine(behind)?,
            })
        })
    }

    /// Writes while the watcher is away, and restarts `holders`. The watcher then reconnects, but
    /// is away again when the other home replica receives the write and restarts in turn.
    ///
    /// Returns the version of the write, if it was acknowledged.
    async fn hide_from(
        &self,
        watcher: &mut Watcher,
        holders: &[&Machine],
    ) -> Result<Option<Version>, WatchGone> {
        let Self { world, home, fallback, behind, .. } = *self;
        watcher.watch_during(&[fallback], sleep(2 * SECOND)).await?;
        if watcher.cursor.is_none() {
            return Ok(None);
        }

        let links = BTreeSet::from([(home.socket, behind.socket), (behind.socket, home.socket)]);
        let mut version = None;
        let mut watched = Ok(());
        world.network.hold_handoff(true);
        cut(world, &links, async {
            version = write(home, &self.key).await;
            for holder in holders {
                restart(world, holder).await;
            }
            watched = watcher.watch_during(&[fallback], sleep(CATCH_UP_DELAY)).await;
        })
        .await;
        world.network.hold_handoff(false);
        watched?;

        world.wait_until("the hint is delivered", || fallback.disk.hints() == 0).await.unwrap();
        restart(world, behind).await;
        watcher.watch_during(&[fallback], sleep(CATCH_UP_DELAY)).await?;
        Ok(version)
    }
}

/// Checks that a watch reports a write or ends, if the only nodes with that write restart.
pub(crate) async fn run(world: &World) -> Verdict {
    let Some(sloppy) = SloppyWrite::choose(world) else { return Ok(()) };
    world.history.count("watch: a home replica and its fallback restarted");

    let mut watcher = Watcher::default();
    match sloppy.hide_from(&mut watcher, &[sloppy.home, sloppy.fallback]).await {
        Ok(Some(version)) if watcher.interruptions == 0 => {
            watcher.expect_reported(&sloppy.key, version)
        }
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Deletes a key at `quorum`, and returns the version if the write was acknowledged.
async fn write(machine: &Machine, key: &Key) -> Option<Version> {
    let (node, _) = machine.node()?;
    let put = Put {
        key: key.clone(),
        content: NewContent::Tombstone,
        level: Level::Quorum,
        deadline: (Instant::now() + TIMEOUT).into(),
        first_attempt_ms: None,
    };
    node.write(Write::Plain(put)).await.ok().map(|receipt| receipt.version)
}

async fn restart(world: &World, machine: &Machine) {
    world.crash(machine);
    start(world, machine).await;
}

async fn start(world: &World, machine: &Machine) {
    world.start(machine).await;
    world.wait_until("a restarted member is serving", || is_serving(machine)).await.unwrap();
}

#[cfg(test)]
mod tests {
    use a3_protocol::topology::change::TopologyRequest;
    use futures_util::FutureExt;
    use futures_util::future::try_join_all;

    use super::*;
    use crate::changes::try_begin;
    use crate::settings::Settings;
    use crate::{LIMITS, runner};

    /// The pause between restarts that `docs/operations/upgrade.md` asks for.
    const RESTART_INTERVAL: Duration = Duration::from_secs(15);
    /// Members and copies.
    const CLUSTERS: [(u16, u8); 3] = [(3, 2), (5, 2), (5, 3)];

    fn check(nodes: u16, rf: u8, scenario: impl AsyncFnOnce(&World) -> Verdict + Send + 'static) {
        let run = runner::run(Settings::ordinary(nodes, rf), false, LIMITS, async |world| {
            world.bootstrap().await?;
            scenario(world).await
        });

        if let Err(violation) = run.verdict {
            panic!("with {nodes} nodes and {rf} copies: {violation}");
        }
    }

    /// Gives n3 a weight of 0, so that it serves only as a fallback.
    async fn take_slots_from_n3(world: &World) -> Verdict {
        assert!(try_begin(world, 0, TopologyRequest::Weight(NodeNum(3), 0)).await);
        world.wait_until("the change has ended", || world.is_topology_stable()).await?;
        Ok(())
    }

    /// Writes a few new keys, each of which must be acknowledged.
    async fn write_keys(world: &World, written: &mut Vec<(Key, Version)>) {
        let machine = &world.machines[world.members_up()[0]];
        for _ in 0..10 {
            let key = Key::new(format!("written{}", written.len())).unwrap();
            let version = write(machine, &key).await.expect("one node is down at most");
            written.push((key, version));
        }
    }

    /// Starts one watcher at each node, and expects them all to report the writes of `scenario`.
    async fn expect_watches_to_survive(
        world: &World,
        scenario: impl Future<Output = Vec<(Key, Version)>>,
    ) -> Verdict {
        let scenario = async {
            sleep(2 * SECOND).await;
            scenario.await
        }
        .shared();

        let watchers = (0..world.machines.len()).map(async |first| -> Verdict {
            let mut machines = Vec::from_iter(&world.machines);
            machines.rotate_left(first);
            let mut watcher = Watcher::default();

            let written = watcher.watch_during(&machines, scenario.clone()).await;

            assert_eq!(watcher.interruptions, 0);
            let written = written.map_err(|gone| format!("a watch ended: {gone}"))?;
            written.iter().try_for_each(|(key, version)| watcher.expect_reported(key, *version))
        });
        try_join_all(watchers).await.map(drop)
    }

    async fn restart_one_by_one(world: &World) -> Vec<(Key, Version)> {
        let mut written = Vec::new();
        for machine in &world.machines {
            write_keys(world, &mut written).await;
            world.crash(machine);
            write_keys(world, &mut written).await;
            sleep(2 * SECOND).await;
            start(world, machine).await;
            sleep(RESTART_INTERVAL).await;
        }
        written
    }

    #[test]
    fn watch_ends_if_a_home_replica_and_the_fallback_lose_a_write() {
        check(3, 2, async |world| {
            take_slots_from_n3(world).await?;
            let sloppy = SloppyWrite::choose(world).unwrap();
            let mut watcher = Watcher::default();

            match sloppy.hide_from(&mut watcher, &[sloppy.home, sloppy.fallback]).await {
                Ok(version) => watcher.expect_reported(&sloppy.key, version.unwrap()),
                Err(_) => Ok(()),
            }
        });
    }

    #[test]
    fn watch_reports_a_write_that_only_the_fallback_remembers() {
        check(3, 2, async |world| {
            take_slots_from_n3(world).await?;
            let sloppy = SloppyWrite::choose(world).unwrap();
            let mut watcher = Watcher::default();

            let version = sloppy.hide_from(&mut watcher, &[sloppy.home]).await.unwrap();

            watcher.expect_reported(&sloppy.key, version.unwrap())
        });
    }

    #[test]
    fn watches_survive_a_rolling_restart() {
        for (nodes, rf) in CLUSTERS {
            check(nodes, rf, async |world| {
                expect_watches_to_survive(world, restart_one_by_one(world)).await
            });
        }
    }

    #[test]
    fn watches_survive_a_rolling_restart_with_a_fallback_that_owns_no_slot() {
        check(3, 2, async |world| {
            take_slots_from_n3(world).await?;
            expect_watches_to_survive(world, restart_one_by_one(world)).await
        });
    }

    #[test]
    fn watches_survive_a_dead_node_and_its_return() {
        for (nodes, rf) in CLUSTERS {
            check(nodes, rf, async |world| {
                let outage = async {
                    let mut written = Vec::new();
                    world.crash(&world.machines[0]);
                    for _ in 0..3 {
                        write_keys(world, &mut written).await;
                        sleep(10 * SECOND).await;
                    }
                    start(world, &world.machines[0]).await;
                    write_keys(world, &mut written).await;
                    sleep(RESTART_INTERVAL).await;
                    written
                };
                expect_watches_to_survive(world, outage).await
            });
        }
    }
}
