//! A watch of simulated replicas. They store writes, restart, become unreachable, and learn of
//! topology changes one by one.

use a3_types::majority;
use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

/// A random event. Its numbers select a key, a node or a message.
#[derive(Clone, Copy, Debug)]
enum Event {
    /// A write that a majority of the group acknowledges, if there is one. Other replicas store it
    /// soon or never.
    Write(u8, u64),
    /// A message arrives or is lost.
    Arrive(u8, bool),
    Restart(u8),
    /// The watch asks a member for its changes.
    Poll(u8),
    Cut(u8, bool),
    /// Another watch resumes from the cursor, at a node that may have an older topology.
    Resume(bool),
    /// A new watch starts.
    NewWatch,
    AdvanceTime(u16),
    /// A topology change starts or is aborted.
    Change(u8),
    /// The current topology change completes, without this member ever hearing about it.
    Complete(u8),
    /// A member gets the newest topology.
    Learn(u8),
    /// The watch gets the newest topology.
    MoveWatch,
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        6 => any::<(u8, u64)>().prop_map(|(key, choice)| Event::Write(key, choice)),
        3 => any::<(u8, bool)>().prop_map(|(which, arrives)| Event::Arrive(which, arrives)),
        1 => any::<u8>().prop_map(Event::Restart),
        6 => any::<u8>().prop_map(Event::Poll),
        1 => any::<(u8, bool)>().prop_map(|(node, cut)| Event::Cut(node, cut)),
        1 => any::<bool>().prop_map(Event::Resume),
        1 => Just(Event::NewWatch),
        2 => (0..7_000u16).prop_map(Event::AdvanceTime),
        1 => any::<u8>().prop_map(Event::Change),
        1 => any::<u8>().prop_map(Event::Complete),
        2 => any::<u8>().prop_map(Event::Learn),
        1 => Just(Event::MoveWatch),
    ]
}

struct Replica {
    rows: BTreeMap<u8, u64>,
    /// The changes since the last restart.
    log: Vec<KeyChange>,
    boot: u64,
    /// Whether the watch cannot reach the replica.
    cut: bool,
    epoch: Epoch,
}

impl Replica {
    /// Returns at most two changes after this position.
    fn page(&self, from: Option<LogPosition>) -> ChangesPage {
        let end = self.log.len();
        let at = |seq: usize| LogPosition { boot: self.boot, seq: seq as u64 };
        let Some(from) = from.filter(|from| from.boot == self.boot) else {
            return page(self.boot, end as u64, false, vec![]);
        };

        let from = from.seq as usize;
        let to = end.min(from + 2);
        ChangesPage {
            changes: self.log[from..to].to_vec(),
            at: at(to),
            reaches: true,
            more: to < end,
        }
    }
}

struct Model {
    /// One ring for each epoch.
    rings: Vec<Arc<Ring>>,
    replicas: BTreeMap<NodeNum, Replica>,
    watch: WatchMachine,
    now_ms: u64,
    version: u64,
    /// Messages on their way: deadline, receiver, key, version and epoch.
    in_flight: Vec<(u64, NodeNum, u8, u64, Epoch)>,
    acked: BTreeMap<u8, u64>,
    reported: BTreeMap<u8, u64>,
}

const KEYS: u8 = 4;

impl Model {
    fn new(members: u16, rf: u8) -> Self {
        let ring = ring(1, members, rf);
        let blank =
            || Replica { rows: BTreeMap::new(), log: vec![], boot: 1, cut: false, epoch: Epoch(1) };
        let replicas = (1..=members).map(|n| (NodeNum(n), blank()));
        let watch = WatchMachine::new(ring.clone(), all_slots(), None).unwrap();

        let mut model = Self {
            rings: vec![ring],
            replicas: replicas.collect(),
            watch,
            now_ms: 0,
            version: 0,
            in_flight: Vec::new(),
            acked: BTreeMap::new(),
            reported: BTreeMap::new(),
        };
        model.activate_watch().unwrap();
        model
    }

    fn activate_watch(&mut self) -> Result<(), WatchGone> {
        self.poll_all()?;
        assert!(self.watch.covers_all_slots());
        self.watch.activate();
        Ok(())
    }

    fn ring(&self) -> &Arc<Ring> {
        self.rings.last().unwrap()
    }

    fn ring_of(&self, epoch: Epoch) -> &Arc<Ring> {
        &self.rings[epoch.0 as usize - 1]
    }

    fn store(&mut self, node: NodeNum, key: u8, version: u64) {
        let replica = self.replicas.get_mut(&node).unwrap();
        if replica.rows.get(&key).is_none_or(|row| *row < version) {
            replica.rows.insert(key, version);
            replica.log.push(change(&key.to_string(), version));
        }
    }

    /// Returns the write sets of a key. While its slot moves, the previous one comes first.
    fn write_sets(&self, epoch: Epoch, key: u8) -> Vec<Vec<NodeNum>> {
        let ring = self.ring_of(epoch);
        let placement = ring.placement(ring.token(&Key::new(key.to_string()).unwrap()).slot());
        placement.write_sets.iter().map(|set| set.to_vec()).collect()
    }

    fn poll(&mut self, node: NodeNum) -> Result<bool, WatchGone> {
        let replica = &self.replicas[&node];
        if replica.cut {
            return Ok(false);
        }
        if replica.epoch > self.watch.epoch() {
            let newer = self.ring_of(replica.epoch).clone();
            self.watch.switch_ring(newer)?;
        }

        let page = self.replicas[&node].page(self.watch.log_position(node));
        for change in self.watch.on_page(node, page, (self.now_ms, self.now_ms))? {
            let reported =
                self.reported.entry(change.key.to_string().parse().unwrap()).or_default();
            *reported = change.version.hlc.0.max(*reported);
        }
        Ok(true)
    }

    fn poll_all(&mut self) -> Result<(), WatchGone> {
        for node in self.replicas.keys().copied().collect::<Vec<_>>() {
            self.poll(node)?;
        }
        Ok(())
    }

    fn write(&mut self, key: u8, choice: u64) {
        // The coordinator may be one epoch behind. Replicas with a newer epoch reject its request.
        let last = self.ring().epoch();
        let epoch = Epoch(last.0.saturating_sub(choice >> 32 & 1).max(1));
        let sets = self.write_sets(epoch, key);
        self.version += 1;

        let ring = self.ring_of(epoch).clone();
        let hint = change(&key.to_string(), self.version);
        let mut acks = BTreeSet::new();
        let mut met = true;
        for group in ring.placement(ring.token(&hint.key).slot()).groups() {
            let quorum = majority(group.homes.len());
            let mut open: Vec<NodeNum> =
                group.members().filter(|node| self.replicas[node].epoch <= epoch).collect();
            met &= open.len() >= quorum;
            let first = choice as usize % open.len().max(1);
            open.rotate_left(first);

            for node in open.into_iter().take(quorum) {
                if group.fallback == Some(node) {
                    self.replicas.get_mut(&node).unwrap().log.push(hint.clone());
                } else {
                    self.store(node, key, self.version);
                    acks.insert(node);
                }
            }
        }

        let others: BTreeSet<NodeNum> =
            sets.into_iter().flatten().filter(|node| !acks.contains(node)).collect();
        let deadline = self.now_ms + WRITE_IN_FLIGHT_MS;
        self.in_flight
            .extend(others.into_iter().map(|node| (deadline, node, key, self.version, epoch)));
        if met {
            self.acked.insert(key, self.version);
        }
    }

    /// Completes the topology change. The new replicas catch up first. All members except `behind`
    /// must know of the change, and `behind` too if a slot needs it.
    fn complete(&mut self, behind: NodeNum) {
        let epoch = self.ring().epoch();
        if self.ring().topology().moving.is_none() {
            return;
        }

        let slots = self.ring().topology();
        let before = &slots.moving.as_ref().unwrap().ring;
        let now = &slots.ring;
        let needed = |set: &Vec<NodeNum>| {
            majority(set.len()) > set.iter().filter(|node| **node != behind).count()
        };
        let waits = now.iter().any(|set| set.contains(&behind)) || before.iter().any(needed);
        for (node, replica) in &mut self.replicas {
            if waits || *node != behind {
                replica.epoch = epoch;
            }
        }

        for key in 0..KEYS {
            let [before, now] = &self.write_sets(epoch, key)[..] else { continue };
            let informed = before.iter().filter(|node| self.replicas[node].epoch == epoch);
            let newest =
                informed.filter_map(|node| self.replicas[node].rows.get(&key)).max().copied();
            let Some(version) = newest else { continue };
            for node in now {
                self.store(*node, key, version);
            }
        }
        self.rings.push(next_epoch(self.ring(), complete));
    }

    fn apply(&mut self, event: Event) -> Result<(), WatchGone> {
        let members = self.replicas.len();
        let node = |choice: u8| NodeNum((usize::from(choice) % members) as u16 + 1);
        match event {
            Event::Write(key, choice) => self.write(key % KEYS, choice),
            Event::Arrive(which, arrives) if !self.in_flight.is_empty() => {
                let (_, to, key, version, epoch) =
                    self.in_flight.remove(usize::from(which) % self.in_flight.len());
                if arrives && self.replicas[&to].epoch <= epoch {
                    self.store(to, key, version);
                }
            }
            Event::Arrive(..) => {}
            Event::Restart(which) => {
                let replica = self.replicas.get_mut(&node(which)).unwrap();
                replica.boot += 1;
                replica.log.clear();
            }
            Event::Poll(which) => drop(self.poll(node(which))?),
            Event::Cut(which, cut) => self.replicas.get_mut(&node(which)).unwrap().cut = cut,
            Event::Resume(behind) => {
                let cursor = Cursor::from_bytes(&self.watch.cursor().to_bytes()).unwrap();
                let ring = if behind { self.ring_of(cursor.epoch) } else { self.ring() };
                self.watch = WatchMachine::new(ring.clone(), all_slots(), Some(&cursor))?;
            }
            Event::NewWatch => {
                self.watch = WatchMachine::new(self.ring().clone(), all_slots(), None)?;
                for replica in self.replicas.values_mut() {
                    replica.cut = false;
                }
                self.acked.clear();
                self.reported.clear();
                self.activate_watch()?;
            }
            Event::AdvanceTime(ms) => {
                self.now_ms += u64::from(ms);
                let now_ms = self.now_ms;
                self.in_flight.retain(|(deadline, ..)| *deadline >= now_ms);
            }
            Event::Change(choice) => {
                let next = match self.ring().topology().moving {
                    Some(_) => next_epoch(self.ring(), abort),
                    None => next_epoch(
                        self.ring(),
                        begin(choice.into(), 1 + choice / 16 % members.min(3) as u8),
                    ),
                };
                self.rings.push(next);
            }
            Event::Complete(behind) => self.complete(node(behind)),
            Event::Learn(which) => {
                self.replicas.get_mut(&node(which)).unwrap().epoch =
                    self.rings.last().unwrap().epoch()
            }
            Event::MoveWatch if self.ring().epoch() != self.watch.epoch() => {
                self.watch.switch_ring(self.ring().clone())?
            }
            Event::MoveWatch => {}
        }
        Ok(())
    }

    /// Gives all members the newest topology and reads all logs to the end.
    fn drain_logs(&mut self) -> Result<(), WatchGone> {
        let epoch = self.ring().epoch();
        for replica in self.replicas.values_mut() {
            replica.cut = false;
            replica.epoch = epoch;
        }

        let longest_log =
            self.replicas.values().map(|replica| replica.log.len()).max().unwrap_or(0);
        (0..=longest_log).try_for_each(|_| self.poll_all())
    }
}

/// Checks that the watch reports each acknowledged write, or reports that it is gone.
fn assert_no_write_is_missed(members: u16, rf: u8, events: &[Event]) {
    let mut model = Model::new(members, rf);
    let result =
        events.iter().try_for_each(|event| model.apply(*event)).and_then(|()| model.drain_logs());

    if result.is_ok() {
        for (key, acked) in &model.acked {
            let reported = model.reported.get(key).copied().unwrap_or_default();
            assert!(
                reported >= *acked,
                "key {key}: {acked} was acknowledged, {reported} was reported"
            );
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]
    #[test]
    fn no_acknowledged_write_is_missed(
        members in 1u16..5,
        rf in 1u8..4,
        events in prop::collection::vec(event(), 1..60),
    ) {
        assert_no_write_is_missed(members, rf.min(members as u8), &events);
    }
}

#[test]
fn write_after_a_restart_of_both_replicas_is_not_missed() {
    assert_no_write_is_missed(2, 2, &[Event::Restart(19), Event::Restart(6), Event::Write(0, 0)]);
}

#[test]
fn write_before_a_restart_of_the_only_replica_is_not_missed() {
    assert_no_write_is_missed(1, 1, &[Event::Write(0, 0), Event::Restart(0)]);
}
