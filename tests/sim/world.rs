//! The world of one seed: its nodes with their clocks, disks and network, its bootstrap, and
//! queries over its disks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use a3_node::{Node, Options, Ports};
use a3_ports::{Entropy, PeerHandler, Spawn};
use a3_types::{Key, NodeNum, Slot, TokenSeed, Version, majority};
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::changes::{copies, outsiders, wandering, zone};
use crate::clients::Shared;
use crate::clocks::{self, Clocks};
use crate::disk::{Disk, SimStore};
use crate::healing::is_serving;
use crate::history::{History, Witness};
use crate::listing::List;
use crate::machine::{Life, Seeded, SimClock, Trace};
use crate::names::Names;
use crate::network::Network;
use crate::network::peers::SimPeers;
use crate::network::socket::Socket;
use crate::operator::{self, Operator};
use crate::replaced_instance::predecessor;
use crate::tokens;
use crate::watch::Seen;
use crate::weather::Weather;

/// The machine of one node: its disk and clock, which survive restarts, and the process that runs
/// now.
pub(crate) struct Place {
    pub(crate) number: NodeNum,
    pub(crate) socket: Socket,
    pub(crate) disk: Arc<Disk>,
    pub(crate) clock: Arc<SimClock>,
    life: Mutex<Option<(Arc<Node>, Arc<Life>)>>,
    lives: Mutex<u64>,
}

impl Place {
    /// Returns the node and its life while the node is up.
    pub(crate) fn node(&self) -> Option<(Arc<Node>, Arc<Life>)> {
        self.life.lock().clone().filter(|(_, life)| life.is_alive())
    }

    pub(crate) fn is_in_first_life(&self) -> bool {
        *self.lives.lock() == 1
    }
}

struct Keys {
    all: Vec<Key>,
    token_seed: TokenSeed,
}

pub(crate) struct World {
    pub(crate) seed: u64,
    pub(crate) rf: u8,
    /// How many of 1,000 requests are linearizable or conditional. The others are plain.
    pub(crate) exact: u64,
    /// How many of 1,000 values expire. If none do, clients send no touches, either.
    pub(crate) ending: u64,
    /// `CLOCK_SKEW_MAX` of the nodes. In some worlds the clocks differ by more.
    clock_skew_max: Duration,
    /// Present in worlds whose clocks are wrong by more than the limit. These worlds have faults
    /// of their own.
    pub(crate) clocks: Option<Clocks>,
    /// The grace period, in worlds that purge tombstones. In the others it is longer than the run.
    pub(crate) grace: Option<Duration>,
    /// The listings of the client that lists, if the world has one.
    pub(crate) lists: Mutex<Vec<List>>,
    /// The changes that the watching client received, if the world has one.
    pub(crate) seen: Mutex<Option<Seen>>,
    /// The time between two rounds of anti-entropy.
    interval: Duration,
    /// The bootstrap members first, then the nodes that are not members at the start.
    pub(crate) places: Vec<Place>,
    founders: usize,
    /// The bootstrap member that a new instance replaces, if the world has this fault. The last
    /// place belongs to the new instance.
    pub(crate) predecessor: Option<NodeNum>,
    pub(crate) network: Arc<Network>,
    pub(crate) random: Arc<Seeded>,
    pub(crate) trace: Arc<Trace>,
    pub(crate) history: History,
    pub(crate) witness: Arc<Witness>,
    /// The keys that clients use. They are known once the cluster exists.
    keys: OnceLock<Keys>,
    pub(crate) shared: Shared,
    pub(crate) names: Names,
    /// The node whose disk was wiped or that was replaced. It is a new instance once it has fetched
    /// its slots.
    wiped: Mutex<Option<NodeNum>>,
    /// When that disk was lost, and when the new instance had all slots of a replaced member. Both
    /// are positions in the order of events.
    pub(crate) lost_at: Mutex<Option<u64>>,
    pub(crate) whole_since: Mutex<Option<u64>>,
    /// The greatest version of each key that each node has acknowledged, if a client received that
    /// acknowledgement.
    promised: Mutex<BTreeMap<(NodeNum, Key), Version>>,
    /// Violations that were found during the run.
    pub(crate) broken: Mutex<Vec<String>>,
    /// The tasks of clients and faults.
    pub(crate) life: Arc<Life>,
    pub(crate) weather: Weather,
    pub(crate) operator: Operator,
}

impl World {
    pub(crate) fn new(seed: u64, traced: bool) -> Arc<Self> {
        let random = Seeded::new(seed, 0);
        let rf = copies(seed).unwrap_or(*random.pick(&[1, 2, 2, 3, 3, 3, 5]));
        let nodes = random.between(u64::from(rf.max(2)), 5) as u16;
        let exact = *random.pick(&[0, 1000, 1000, 500, 800, 900]);
        // A separate random stream, so that worlds without purges stay the same.
        let purging = Seeded::new(seed, 3);
        let purges = purging.below(4) == 0 || operator::is_in(seed);
        let grace = purges.then(|| Duration::from_secs(*purging.pick(&[4, 8, 15])));
        let most_ms = if grace.is_some() { 500 } else { 4_000 };
        let skew_ms = most_ms.min(*random.pick(&[0, 50, 500, 4_000]));
        let clock_skew_max = Duration::from_secs(*random.pick(&[300, 300, 300, 2]));
        let clocks = (clocks::is_in(seed) && outsiders(seed) == 0).then(Clocks::default);
        let (trace, witness) = (Trace::new(traced), Arc::new(Witness::new(clocks.is_none())));
        let of_wrong_clocks =
            clocks.is_some().then_some((clocks::RIGHT_WITHIN_MS, clocks::SKEW_MAX));
        let (skew_ms, clock_skew_max) = of_wrong_clocks.unwrap_or((skew_ms, clock_skew_max));
        let sync_ms = *random.pick(&[1, 4, 40]);
        let sql = random.below(10) == 0;
        let interval = Duration::from_secs(*random.pick(&[2, 30]));
        let ending = *random.pick(&[0, 0, 200, 600]);
        let place = |number: NodeNum, socket: Socket, lives: u64| {
            let off_ms = random.between(0, 2 * skew_ms) as i64 - skew_ms as i64;
            let random = Seeded::new(seed, 100 + lives + u64::from(number.0));
            let disk =
                Disk::new((number, socket), sql, sync_ms, random, witness.clone(), trace.clone());
            let (life, lives) = (Mutex::default(), Mutex::new(lives));
            Place { number, socket, disk, clock: SimClock::new(off_ms), life, lives }
        };
        let numbers = (1..=nodes + outsiders(seed)).map(NodeNum);
        let mut places: Vec<Place> =
            numbers.map(|number| place(number, Socket::of(number), 0)).collect();
        let weather = Weather::drawn(seed, &random, grace.map(|_| &*purging), clocks.is_some());
        let predecessor = predecessor(seed, nodes)
            .filter(|_| rf >= 3 && outsiders(seed) == 0 && clocks.is_none());
        // The offset gives the second instance a random stream of its own, though both have one
        // node number.
        places.extend(predecessor.map(|number| place(number, Socket::second_of(number), 1_000)));
        let network = Network::new(Seeded::new(seed, 1), trace.clone());
        trace.note(format_args!(
            "{} nodes, {nodes} of them founders, rf {rf}, {exact} of 1000 exact, {ending} of 1000 values end, clocks within {skew_ms} ms of {clock_skew_max:?}, syncs within {sync_ms} ms, sql {sql}, tombstones kept for {grace:?}, {weather:?}",
            places.len()
        ));
        Arc::new(Self {
            seed,
            rf,
            exact,
            ending,
            clock_skew_max,
            clocks,
            grace,
            lists: Mutex::default(),
            seen: Mutex::default(),
            interval,
            places,
            founders: usize::from(nodes),
            predecessor,
            network,
            random,
            trace,
            history: History::default(),
            witness,
            keys: OnceLock::new(),
            shared: Shared::default(),
            names: Names::default(),
            wiped: Mutex::default(),
            lost_at: Mutex::default(),
            whole_since: Mutex::default(),
            promised: Mutex::default(),
            broken: Mutex::default(),
            life: Life::new(),
            weather,
            operator: Operator::default(),
        })
    }

    /// Starts a node that is down. It joins by itself, and then serves.
    pub(crate) async fn start(&self, place: &Place) {
        let life = Life::new();
        *place.lives.lock() += 1;
        let lives = *place.lives.lock();
        self.trace.note(format_args!("{} starts", place.socket));
        self.check_promises(place);
        let is_later = self.keys.get().is_some() && (self.changes() || self.predecessor.is_some());
        let options = Options {
            seeds: self.places.iter().map(|p| p.socket.mesh_address()).collect(),
            // Nodes that start later must not bootstrap another cluster with each other.
            cluster_size: if is_later { 1 } else { self.founders as u16 },
            rf: self.rf,
            zone: zone(self.seed, place.number.0),
            mesh_address: place.socket.mesh_address(),
            http_address: format!("{}:8000", place.socket.host()),
            gossip_interval: Duration::from_secs(1),
            clock_skew_max: self.clock_skew_max,
            hint_window: Duration::from_secs(3600),
            anti_entropy_interval: self.interval,
            needs_tokens: tokens::is_in(self.seed),
            gc_grace: self.grace.unwrap_or(Duration::from_secs(86_400)),
            features: self.features(),
            results_kept: self.results_kept(),
            ..Options::for_tests()
        };
        let ports = Ports {
            peers: SimPeers::new(&self.network, (place.number, place.socket), &life),
            store: SimStore::open(place.disk.clone(), place.clock.clone(), life.clone()),
            clock: place.clock.clone(),
            entropy: Seeded::new(self.seed, u64::from(place.number.0) << 32 | lives),
            spawn: life.clone(),
        };
        let node = Node::start(options, ports).await.expect("the simulated store always opens");
        self.network.plug(place.socket, node.clone() as Arc<dyn PeerHandler>, life.clone());
        let (joining, trace, at) = (node.clone(), self.trace.clone(), place.socket);
        let (end, network) = (life.clone(), self.network.clone());
        let join = async move {
            match joining.join_cluster().await {
                Ok(()) => trace.note(format_args!("{at} serves")),
                Err(error) => {
                    trace.note(format_args!("{at} cannot start, and exits: {error}"));
                    end.end();
                    network.unplug(at);
                }
            }
        };
        let (fenced, trace, at) = (node.clone(), self.trace.clone(), place.socket);
        let (end, network, lingers) = (life.clone(), self.network.clone(), self.lingers(place));
        let replaced = async move {
            let error = fenced.replaced().await;
            trace.note(format_args!("{at} has been replaced, and exits: {error}"));
            if let Some(lasts) = lingers {
                fenced.announce_leave().await;
                sleep(lasts).await;
            }
            end.end();
            network.unplug(at);
        };
        life.spawn(self.ends_to_start_again(place, &node, &life).boxed());
        *place.life.lock() = Some((node, life.clone()));
        life.spawn(join.boxed());
        life.spawn(replaced.boxed());
    }

    /// Kills the node between two of its steps.
    pub(crate) fn crash(&self, place: &Place) {
        if let Some((node, life)) = place.life.lock().take() {
            self.check_age(place, &node);
            self.trace.note(format_args!("{} crashes", place.socket));
            life.end();
            self.network.unplug(place.socket);
        }
    }

    /// Bootstraps a cluster, and waits until it serves.
    pub(crate) async fn found(&self) -> Result<(), String> {
        for place in &self.places[..self.founders] {
            self.start(place).await;
        }
        self.until("every node serves", || self.places[..self.founders].iter().all(is_serving))
            .await?;
        let (node, _) = self.places[0].node().ok_or("no node")?;
        self.choose_keys(&node)?;
        self.network.set_weather(self.weather);
        Ok(())
    }

    /// Chooses one to three keys. In half of the worlds they share one slot. If nodes join,
    /// the first one would get these slots.
    fn choose_keys(&self, node: &Node) -> Result<(), String> {
        let cluster = node.identity().cluster.ok_or("it serves and has no cluster")?;
        let slot = |key: &Key| key.token(TokenSeed::of(cluster)).slot();
        let one_slot = self.random.below(2) == 0;
        let count = self.random.between(1, 3) as usize;
        let wandering =
            self.topology().map(|topology| wandering(self.seed, &topology)).unwrap_or_default();
        let mut all: Vec<Key> = Vec::new();
        for key in (0..).filter_map(|n| Key::new(format!("key{n}")).ok()) {
            if all.len() == count {
                break;
            }
            let fits = !one_slot || all.first().is_none_or(|first| slot(first) == slot(&key));
            if fits && (wandering.is_empty() || wandering.contains(&slot(&key))) {
                all.push(key);
            }
        }
        for place in &self.places {
            *place.disk.watched.lock() = all.iter().map(slot).collect();
        }
        let keys = Keys { all, token_seed: TokenSeed::of(cluster) };
        self.keys.set(keys).map_err(|_| "founded twice".to_owned())
    }

    /// Returns no keys before the cluster exists.
    pub(crate) fn keys(&self) -> &[Key] {
        self.keys.get().map_or(&[], |keys| &keys.all)
    }

    /// Returns no slot before the cluster exists.
    fn slot(&self, key: &Key) -> Option<Slot> {
        self.keys.get().map(|keys| key.token(keys.token_seed).slot())
    }

    /// Returns the write sets of the key by the newest topology on any disk: two while its slot
    /// moves.
    pub(crate) fn write_sets(&self, key: &Key) -> Vec<Vec<NodeNum>> {
        let Some((topology, slot)) = self.topology().zip(self.slot(key)) else { return Vec::new() };
        let sets = [topology.previous_replicas(slot), Some(topology.home_replicas(slot))];
        sets.into_iter().flatten().map(<[NodeNum]>::to_vec).collect()
    }

    /// Returns the home replicas of all write sets.
    pub(crate) fn homes(&self, key: &Key) -> BTreeSet<NodeNum> {
        self.write_sets(key).into_iter().flatten().collect()
    }

    pub(crate) fn wiped(&self) -> Option<NodeNum> {
        *self.wiped.lock()
    }

    /// Wipes the disk of a node that is down. Acknowledgements of this node are not checked
    /// afterwards. A world wipes one disk at most, and only while a majority of each key's home
    /// replicas stays.
    pub(crate) fn wipe(&self, place: &Place, identity_too: bool, restored: Option<u64>) {
        self.trace.note(format_args!(
            "the disk of {} is wiped, its identity too: {identity_too}",
            place.number
        ));
        place.disk.wipe(identity_too, restored);
        self.owe_one_copy_less(place.number);
    }

    /// Stops checking the acknowledgements of this node, because its disk was lost.
    pub(crate) fn owe_one_copy_less(&self, of: NodeNum) {
        *self.wiped.lock() = Some(of);
        *self.lost_at.lock() = Some(self.tick());
        self.promised.lock().retain(|(node, _), _| *node != of);
    }

    /// Whether this disk may be wiped. While the replication factor changes, the lower one must be
    /// at least three.
    pub(crate) fn may_wipe(&self, place: &Place) -> bool {
        let Some(topology) =
            self.topology().filter(|topology| topology.member(place.number).is_some())
        else {
            return false;
        };
        let copies =
            topology.moving.as_ref().map_or(topology.rf, |moving| moving.rf.min(topology.rf));
        // A recovery may leave fewer members than copies.
        let copies = usize::from(copies).min(topology.members.len());
        copies >= 3 && self.wiped().is_none() && self.predecessor.is_none()
    }

    /// Records that a client received an acknowledgement of this version from these nodes.
    pub(crate) fn promise(&self, acked: &[NodeNum], key: &Key, version: Version) {
        let mut promised = self.promised.lock();
        for node in acked.iter().filter(|n| Some(**n) != self.wiped()) {
            let most = promised.entry((*node, key.clone())).or_default();
            *most = version.max(*most);
        }
    }

    /// Checks after a crash that the disk still has every acknowledged version.
    fn check_promises(&self, place: &Place) {
        if self.changes() {
            // The node may have dropped the slot since.
            return;
        }
        for ((node, key), version) in
            self.promised.lock().iter().filter(|((n, _), _)| *n == place.number)
        {
            if self.held(place, key, false) < Some(*version) {
                let lost = format!(
                    "{node} acknowledged {version:?} of {key:?}, and its disk has lost it in a crash"
                );
                self.broken.lock().push(lost);
            }
        }
    }

    fn held(&self, place: &Place, key: &Key, hints: bool) -> Option<Version> {
        place.disk.version(self.slot(key)?, key, hints)
    }

    /// Returns the version of the key on each home replica's disk. A wiped disk counts only when it
    /// is complete again.
    pub(crate) fn copies(&self, key: &Key) -> Vec<Option<Version>> {
        self.copies_of(key, &self.homes(key))
    }

    fn copies_of(&self, key: &Key, homes: &BTreeSet<NodeNum>) -> Vec<Option<Version>> {
        let wiped = self.wiped();
        let is_home = |p: &&Place| homes.contains(&p.number) && self.is_member(p);
        let kept = self
            .places
            .iter()
            .filter(is_home)
            .filter(|p| Some(p.number) != wiped || p.disk.is_whole());
        kept.map(|place| self.held(place, key, false)).collect()
    }

    pub(crate) fn are_equal(&self, key: &Key) -> bool {
        let copies = self.copies(key);
        copies.iter().all(|copy| Some(copy) == copies.first())
    }

    /// Returns how many home replicas the key has, wiped ones included.
    pub(crate) fn replicas(&self, key: &Key) -> usize {
        self.homes(key).len()
    }

    /// Returns the greatest version that is settled: a majority of the home replicas' disks has it
    /// or a newer one. While the slot moves, this holds for each write set.
    pub(crate) fn settled(&self, key: &Key) -> Option<Version> {
        let sets = self.write_sets(key).into_iter().map(BTreeSet::from_iter);
        let of_each = sets.map(|set| {
            let mut copies = self.copies_of(key, &set);
            copies.sort_unstable_by(|a, b| b.cmp(a));
            copies.get(majority(set.len()) - 1).copied().flatten()
        });
        of_each.min().flatten()
    }

    /// Returns the greatest version that a purge floor of the key's slot names on any disk.
    pub(crate) fn floor(&self, key: &Key) -> Version {
        let floors = self.places.iter().filter_map(|place| Some(place.disk.floor(self.slot(key)?)));
        floors.max().unwrap_or_default()
    }

    /// Returns the next position in the order of events.
    pub(crate) fn tick(&self) -> u64 {
        self.history.tick()
    }

    /// Returns how many disks have this version of the key or a newer one, as a record or a hint.
    /// The disk of a replaced instance does not count.
    pub(crate) fn disks_with(&self, key: &Key, version: Version) -> usize {
        let counts =
            |place: &&Place| self.predecessor != Some(place.number) || self.is_member(place);
        self.places
            .iter()
            .filter(counts)
            .filter(|place| self.held(place, key, true) >= Some(version))
            .count()
    }

    /// Returns another key of the same slot that no client uses.
    pub(crate) fn neighbour(&self, key: &Key) -> Option<Key> {
        let seed = TokenSeed::of(self.topology()?.cluster_id);
        let is_near = |other: &Key| other.token(seed).slot() == key.token(seed).slot();
        (0..).filter_map(|n| Key::new(format!("neighbour{n}")).ok()).find(is_near)
    }

    /// Returns the slots of the world's keys.
    pub(crate) fn slots(&self) -> BTreeSet<Slot> {
        self.keys().iter().filter_map(|key| self.slot(key)).collect()
    }

    pub(crate) fn close(&self) {
        self.life.end();
        for place in &self.places {
            if let Some((_, life)) = place.life.lock().take() {
                life.end();
            }
        }
        self.network.close();
    }
}
