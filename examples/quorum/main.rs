//! The core of a3.store, driven by hand: `cargo run --example quorum`.
//!
//! The ring, the state machines and the replica's rule are the ones that the server uses. Here,
//! each disk is a map and each message is a function call. Edit the constants, or the story below.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use a3_protocol::peers::health_view::ClusterHealthView;
use a3_protocol::quorum::{
    QuorumState, Reachability, ReadMachine, WriteMachine, WriteState, WriteToSend,
};
use a3_protocol::replica::{WriteRule, decide_write};
use a3_protocol::topology::bootstrap::first_topology;
use a3_protocol::topology::ring::{Placement, Ring};
use a3_types::{
    Announcement, ClusterId, Content, FeatureLevel, Floor, Hlc, InstanceId, Key, KeyError, Level,
    NodeNum, Record, RecordSummary, ReplicaReply, Version, WriterId,
};
use uuid::Uuid;

const NODES: u16 = 3;
const COPIES: u8 = 2;
const WRITE_LEVEL: Level = Level::Quorum;
/// Change this to `Level::Quorum`, and the stale read disappears.
const READ_LEVEL: Level = Level::One;

fn main() -> Result<(), KeyError> {
    let cluster = Cluster::new(NODES, COPIES);
    println!("{}", story(cluster, WRITE_LEVEL, READ_LEVEL)?);
    Ok(())
}

fn story(mut cluster: Cluster, write_level: Level, read_level: Level) -> Result<String, KeyError> {
    let key = Key::new("drink")?;
    let replicas = cluster.placement(&key).home_replicas();
    cluster.say(format!("The ring puts {key} on {replicas:?}."));
    cluster.put(&key, "tea", write_level);

    // One replica misses the second write, so another node keeps a hint for it.
    let victim = replicas[0];
    cluster.kill(victim);
    cluster.put(&key, "coffee", write_level);
    cluster.restart(victim);

    // The hint has not arrived yet. Only a read that asks a second replica can notice that.
    cluster.get(&key, victim, read_level);
    cluster.get(&key, victim, Level::Quorum);

    cluster.hand_off_hints();
    Ok(cluster.transcript.join("\n"))
}

struct Cluster {
    ring: Ring,
    disks: BTreeMap<NodeNum, BTreeMap<Key, Record>>,
    hints: Vec<Hint>,
    dead_nodes: Vec<NodeNum>,
    /// All nodes share one perfect clock, so no write ever needs a second timestamp.
    now: Hlc,
    /// The newest version of each key that a client was told is stored. No real node knows this.
    acknowledged: BTreeMap<Key, Version>,
    transcript: Vec<String>,
}

/// A record that `holder` keeps until `target` is back.
struct Hint {
    holder: NodeNum,
    target: NodeNum,
    key: Key,
    record: Record,
}

// The coordinator's part: send what the state machine asks for, and pass each reply back to it.
impl Cluster {
    fn put(&mut self, key: &Key, value: &'static str, level: Level) {
        self.say(format!("\nPUT {key} = {value} at level {level}"));
        let Some(coordinator) = self.live_node() else {
            return self.say("  => failed: no node is up");
        };

        self.now = self.now.next();
        let version = Version::plain(self.now, WriterId(1));
        let record = Record::new(key, version, self.now, Content::value(value));

        let mut machine = WriteMachine::plain(self.placement(key), level, version);
        if self.write(&mut machine, coordinator, key, &record) != WriteState::Met {
            return self.say("  => failed: too few copies");
        }

        self.acknowledged.insert(key.clone(), version);
        if machine.is_strict() {
            self.say("  => stored by a strict quorum");
        } else {
            self.say("  => stored, but not by a majority of the home replicas");
        }
    }

    fn write(
        &mut self,
        machine: &mut WriteMachine,
        coordinator: NodeNum,
        key: &Key,
        record: &Record,
    ) -> WriteState {
        let reachability = self.failure_detector();
        let requests = machine.start(&reachability);
        self.send_writes(machine, requests, key, record);

        // A replica gets a hint for what it missed, even if the quorum did not need that copy.
        if machine.maybe_stored() {
            let hints = machine.uncounted_hints(coordinator, &reachability);
            self.send_writes(machine, hints, key, record);
        }
        machine.state()
    }

    fn send_writes(
        &mut self,
        machine: &mut WriteMachine,
        requests: impl IntoIterator<Item = WriteToSend>,
        key: &Key,
        record: &Record,
    ) {
        let reachability = self.failure_detector();
        let mut outbox = VecDeque::from_iter(requests);

        while let Some(request) = outbox.pop_front() {
            let further_requests = match request {
                WriteToSend::Write { to } => {
                    let reply = self.on_write(to, key, record);
                    machine.on_write_reply(to, &Ok(reply), &reachability)
                }
                WriteToSend::Hint { to, target, counted } => {
                    let reply = self.on_hint(to, target, key, record);
                    machine.on_hint_reply(to, target, counted, &Ok(reply), &reachability)
                }
            };
            outbox.extend(further_requests);
        }
    }

    fn get(&mut self, key: &Key, coordinator: NodeNum, level: Level) {
        self.say(format!("\nGET {key} through {coordinator} at level {level}"));
        let reachability = self.failure_detector();
        let health_view = ClusterHealthView::new(coordinator);
        let mut machine = ReadMachine::new(self.placement(key), level, self.now, false);

        let mut outbox = VecDeque::from_iter(machine.start(&health_view, &reachability));
        while let Some(request) = outbox.pop_front() {
            let reply = self.on_read(request.to, key);
            outbox.extend(machine.on_reply(request.to, Ok(reply), &reachability));
        }
        if machine.state() != QuorumState::Met {
            return self.say("  => failed: too few replies");
        }

        if let Some(newest) = machine.record()
            && machine.needs_repair()
            && level != Level::One
        {
            self.say("  the copies differ, so read repair writes the newest one back");
            let holders = machine.up_to_date_nodes();
            let mut repair = WriteMachine::write_back(self.placement(key), level, newest, &holders);
            self.write(&mut repair, coordinator, key, newest);
        }

        let version = machine.record().map(|record| &record.version);
        let is_stale = version < self.acknowledged.get(key);
        let remark = if is_stale { ", a stale read: a newer write was acknowledged" } else { "" };
        self.say(format!("  => {}{remark}", describe(machine.record())));
    }
}

// The replica's part: answer each message from the node's own disk.
impl Cluster {
    fn on_write(&mut self, node: NodeNum, key: &Key, record: &Record) -> ReplicaReply {
        let disk = self.disks.entry(node).or_default();
        let previous = disk.get(key).map(|stored| RecordSummary::from_record(stored, self.now));
        let rule = decide_write(disk.get(key), &Floor::default(), record);
        if rule == WriteRule::Store {
            disk.insert(key.clone(), record.clone());
        }

        let (outcome, reply) = match (rule, previous) {
            (WriteRule::Superseded, Some(by)) => ("nothing new", ReplicaReply::Superseded { by }),
            _ => ("stored", ReplicaReply::Stored { replaced: previous }),
        };
        self.say(format!("  {node} <- write {}: {outcome}", describe(Some(record))));
        reply
    }

    fn on_hint(
        &mut self,
        node: NodeNum,
        target: NodeNum,
        key: &Key,
        record: &Record,
    ) -> ReplicaReply {
        self.hints.push(Hint { holder: node, target, key: key.clone(), record: record.clone() });
        self.say(format!("  {node} <- hint {} for {target}: stored", describe(Some(record))));
        ReplicaReply::Hinted
    }

    /// Replies with the whole record, even where a real replica would send only its version.
    fn on_read(&mut self, node: NodeNum, key: &Key) -> ReplicaReply {
        let stored = self.disks.get(&node).and_then(|disk| disk.get(key));
        let newest_hint = self.hints.iter().rfind(|hint| hint.holder == node && hint.key == *key);
        let record = stored.or(newest_hint.map(|hint| &hint.record)).cloned();

        self.say(format!("  {node} <- read: {}", describe(record.as_ref())));
        ReplicaReply::Record { record, floor: Floor::default() }
    }

    fn hand_off_hints(&mut self) {
        for hint in std::mem::take(&mut self.hints) {
            if self.dead_nodes.contains(&hint.holder) || self.dead_nodes.contains(&hint.target) {
                self.hints.push(hint);
            } else {
                self.say(format!("\n{} hands off its hint", hint.holder));
                self.on_write(hint.target, &hint.key, &hint.record);
            }
        }
    }
}

// Setup and faults.
impl Cluster {
    fn new(nodes: u16, copies: u8) -> Self {
        let members = Vec::from_iter((1..=nodes).map(|number| Announcement {
            node: NodeNum(number),
            instance: InstanceId(Uuid::from_u128(number.into())),
            cluster_size: nodes,
            rf: copies,
            zone: None,
            weight: 1,
            mesh_address: String::new(),
            http_address: String::new(),
            features: FeatureLevel::SUPPORTED,
        }));

        Self {
            ring: Ring::new(first_topology(&members, ClusterId(Uuid::nil())).into()),
            disks: BTreeMap::new(),
            hints: Vec::new(),
            dead_nodes: Vec::new(),
            now: Hlc::ZERO,
            acknowledged: BTreeMap::new(),
            transcript: Vec::new(),
        }
    }

    fn placement(&self, key: &Key) -> Arc<Placement> {
        Arc::clone(self.ring.placement(self.ring.token(key).slot()))
    }

    fn live_node(&self) -> Option<NodeNum> {
        let mut nodes = self.ring.topology().members.iter().map(|member| member.node);
        nodes.find(|node| !self.dead_nodes.contains(node))
    }

    /// Returns a failure detector that is never wrong. In the server, this takes gossip.
    fn failure_detector(&self) -> impl Fn(NodeNum) -> Reachability + use<> {
        let dead = self.dead_nodes.clone();
        move |node| {
            if dead.contains(&node) { Reachability::Disconnected } else { Reachability::Reachable }
        }
    }

    fn kill(&mut self, node: NodeNum) {
        self.dead_nodes.push(node);
        self.say(format!("\n{node} goes down."));
    }

    fn restart(&mut self, node: NodeNum) {
        self.dead_nodes.retain(|dead| *dead != node);
        self.say(format!("\n{node} is back."));
    }

    fn say(&mut self, line: impl Into<String>) {
        self.transcript.push(line.into());
    }
}

fn describe(record: Option<&Record>) -> String {
    match record {
        Some(Record { content: Content::Value { bytes, .. }, version, .. }) => {
            format!("{} (v{})", String::from_utf8_lossy(bytes), version.hlc.0)
        }
        _ => "not found".to_owned(),
    }
}
