//! Bootstrap: how nodes without a topology become one cluster, and never two.
//!
//! Every node keeps announcing itself to its seeds and to the nodes that it learns of. Once exactly
//! `CLUSTER_SIZE` instances have all received each other's announcements, the lowest number among
//! them proposes epoch 1 with exactly these instances. Each instance accepts the proposal on disk.
//! When all have accepted, the proposer commits by storing the topology, and sends it out.
//!
//! A set of nodes bootstraps only one cluster because of these invariants:
//! - Only the proposer commits, and only a topology that every instance in it has accepted.
//! - An instance that accepted a proposal accepts another one only from the same instance, because
//!   the first may be committed without its knowledge. The proposer knows whether it committed, so
//!   it may replace its own proposal.
//! - An instance whose identity names a cluster accepts no proposal.
//! - An instance that learns of an existing cluster neither proposes nor accepts. The sign is a
//!   member's call, or a node's refusal to take part. So a node that is its own only seed first
//!   waits for such a call: it may have lost its disk.
//!
//! An instance that accepted a proposal and received no commit asks the others. It takes a
//! committed topology from any node.
//!
//! Caveat: if the proposer is permanently lost between acceptance and commit, the others wait,
//! since no node can know whether it committed. [`BootstrapMachine::waiting`] then reports a
//! missing node. No data was stored by then, so the data directories may be deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub use super::bootstrap_conflict::BootstrapConflict;
use a3_types::{Announcement, ClusterId, Epoch, InstanceId, Member, NodeNum, Topology, Writer};

use super::planner;

/// A node that was silent for this long does not take part. Every node announces itself at least
/// every three seconds.
const HEARD_FOR: Duration = Duration::from_secs(5);
/// A sign of an existing cluster counts for this long. A member calls its seeds more often.
const MEMBER_HEARD_FOR: Duration = Duration::from_secs(15);
/// How long a node that is its own only seed waits for the call of a member.
const ALONE_AFTER: Duration = Duration::from_secs(8);
/// The same if members find it by a name. DNS may give them its last address for another 30 s.
const ALONE_BY_NAME_AFTER: Duration = Duration::from_secs(45);
/// From this many other nodes on, most replies have no list of them.
const MANY_NODES: usize = 8;

type NodeInstance = (NodeNum, InstanceId);

/// How a new instance asks to join a cluster. An instance that is a member stays that member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum JoinMode {
    /// As a new member, or as a replacement if a member has its number.
    #[default]
    Any,
    /// The same, but the instance takes no part in a bootstrap.
    Later,
    /// As a new member. No member may have its number.
    New,
    /// As the replacement of the member with its number.
    Replace,
}

impl JoinMode {
    /// Checks whether the instance may join the cluster in this mode.
    ///
    /// # Errors
    /// Why it may not, and what a person can do.
    pub fn check_granted(
        self,
        topology: &Topology,
        me: &Announcement,
    ) -> Result<(), BootstrapConflict> {
        let (cluster, node) = (topology.cluster_id, me.node);
        let members = || list(topology.members.iter().map(|m| &m.node));
        match (self, topology.member(node)) {
            (JoinMode::New, Some(m)) if m.instance != me.instance => {
                let (listed, there) = (m.instance, m.mesh_address.clone());
                Err(BootstrapConflict::NumberTaken {
                    cluster,
                    node,
                    listed,
                    there,
                    members: members(),
                })
            }
            (JoinMode::Replace, None) => {
                Err(BootstrapConflict::NumberFree { cluster, node, members: members() })
            }
            _ => Ok(()),
        }
    }
}

#[derive(Debug)]
struct HeardNode {
    announcement: Announcement,
    at: Duration,
    /// The time of the node's last reply, and the instances in it.
    lists: Option<(Duration, BTreeSet<NodeInstance>)>,
}

/// The state machine that processes announcements and the replies to ours. `now` is the time since
/// the start.
#[derive(Debug)]
pub struct BootstrapMachine {
    me: Announcement,
    nodes: BTreeMap<NodeInstance, HeardNode>,
    /// Addresses that other nodes reported, and when they last did.
    reported: BTreeMap<String, Duration>,
    /// Addresses that gave no reply at the last try, and why.
    failing: BTreeMap<String, String>,
    /// Addresses at which this node reached itself.
    own: BTreeSet<String>,
    /// Addresses of nodes that know an existing cluster, and when they last showed it.
    members: BTreeMap<String, Duration>,
    has_heard_member: bool,
}

impl BootstrapMachine {
    pub fn new(me: Announcement) -> Self {
        let own = BTreeSet::from([me.mesh_address.clone()]);
        Self {
            me,
            nodes: BTreeMap::new(),
            reported: BTreeMap::new(),
            failing: BTreeMap::new(),
            own,
            members: BTreeMap::new(),
            has_heard_member: false,
        }
    }

    /// Records the announcement of another node. It reports no conflict: an announcement may be
    /// old, and only a reply proves that the other node is alive now.
    pub fn announced(&mut self, other: Announcement, now: Duration) {
        self.reported.insert(other.mesh_address.clone(), now);
        if other.node != self.me.node && self.mismatch(&other).is_none() {
            self.record_announcement(other, now);
        }
    }

    /// Records the reply from an address. `announcements` begins with the node that replied.
    ///
    /// # Errors
    /// Why that node and this one cannot be in one cluster.
    pub fn answered(
        &mut self,
        address: &str,
        announcements: Vec<Announcement>,
        now: Duration,
    ) -> Result<(), BootstrapConflict> {
        self.failing.remove(address);
        let Some(answerer) = announcements.first().cloned() else { return Ok(()) };
        if answerer.instance == self.me.instance {
            self.own.insert(address.to_owned());
            return Ok(());
        }
        if answerer.node == self.me.node {
            return Err(BootstrapConflict::SameNumber {
                node: self.me.node,
                mine: self.me.instance,
                here: self.me.mesh_address.clone(),
                other: answerer.instance,
                there: answerer.mesh_address,
            });
        }
        if let Some(conflict) = self.mismatch(&answerer) {
            return Err(conflict);
        }
        for other in &announcements[1..] {
            self.reported.insert(other.mesh_address.clone(), now);
        }
        let lists = announcements.iter().map(Announcement::node_instance).collect();
        self.record_announcement(answerer, now).lists = Some((now, lists));
        Ok(())
    }

    /// Records that an address gave no reply, or an error.
    pub fn failed(&mut self, address: &str, why: String) {
        self.failing.insert(address.to_owned(), why);
    }

    /// Records that the node at an address knows an existing cluster.
    pub fn member_heard(&mut self, address: &str, now: Duration) {
        self.expire(now);
        self.members.insert(address.to_owned(), now);
        self.has_heard_member = true;
    }

    /// Returns the addresses of nodes that know an existing cluster. While there are any, this node
    /// takes part in no bootstrap.
    pub fn members(&self) -> impl Iterator<Item = &String> {
        self.members.keys()
    }

    /// Forgets the failures at all other addresses. A name stands for other ones over time.
    pub fn keep_failures_at(&mut self, addresses: &BTreeSet<String>) {
        self.failing.retain(|address, _| addresses.contains(address));
    }

    fn record_announcement(&mut self, other: Announcement, now: Duration) -> &mut HeardNode {
        let node = self.nodes.entry(other.node_instance()).or_insert_with(|| HeardNode {
            announcement: other.clone(),
            at: now,
            lists: None,
        });
        node.announcement = other;
        node.at = now;
        node
    }

    fn mismatch(&self, other: &Announcement) -> Option<BootstrapConflict> {
        let (setting, mine, theirs) = if self.me.cluster_size != other.cluster_size {
            ("CLUSTER_SIZE", self.me.cluster_size.into(), other.cluster_size.into())
        } else if self.me.rf != other.rf {
            ("REPLICATION_FACTOR", self.me.rf.into(), other.rf.into())
        } else {
            return None;
        };
        Some(BootstrapConflict::Mismatch {
            setting,
            mine,
            other: theirs,
            who: other.node,
            there: other.mesh_address.clone(),
        })
    }

    /// Removes nodes and addresses that were silent for too long.
    pub fn expire(&mut self, now: Duration) {
        self.nodes.retain(|_, h| now.saturating_sub(h.at) < HEARD_FOR);
        self.reported.retain(|_, at| now.saturating_sub(*at) < HEARD_FOR);
        self.members.retain(|_, at| now.saturating_sub(*at) < MEMBER_HEARD_FOR);
    }

    /// Returns this node, then every node that takes part.
    pub fn heard(&self) -> Vec<Announcement> {
        std::iter::once(&self.me)
            .chain(self.nodes.values().map(|h| &h.announcement))
            .cloned()
            .collect()
    }

    /// Returns the reply to an announcement. Only the node with the lowest number needs the lists
    /// of all others, and they learn of each other from its list. Among many nodes, lists in all
    /// replies would grow with the third power of their number.
    pub fn reply_to(&self, asker: NodeNum) -> Vec<Announcement> {
        let lower = asker.min(self.me.node);
        let is_lowest = self.nodes.keys().next().is_none_or(|(lowest, _)| lower <= *lowest);
        if is_lowest || self.nodes.len() < MANY_NODES {
            self.heard()
        } else {
            vec![self.me.clone()]
        }
    }

    /// Returns the addresses to announce to: known and reported ones, without this node's own.
    pub fn addresses<'a>(&'a self, known: impl Iterator<Item = &'a String>) -> BTreeSet<String> {
        let announced = self.nodes.values().map(|h| &h.announcement.mesh_address);
        known
            .chain(announced)
            .chain(self.reported.keys())
            .filter(|a| !self.own.contains(*a))
            .cloned()
            .collect()
    }

    /// Returns when this node is to have a cluster of its own, although it has seeds: they can lead
    /// to no other node, and no member has called. Of addresses at which it reached itself, only
    /// those on loopback count. A DNS name or a load balancer may lead to another node the next
    /// time.
    pub fn alone_after(&self, seeds: &[String]) -> Option<Duration> {
        let is_own = |seed: &String| {
            *seed == self.me.mesh_address || (self.own.contains(seed) && is_loopback(seed))
        };
        let is_fixed = |seed: &String| is_loopback(seed) || is_ip(host_of(seed));
        let wait = if seeds.iter().all(is_fixed) { ALONE_AFTER } else { ALONE_BY_NAME_AFTER };
        let is_alone = self.me.cluster_size == 1 && !self.has_heard_member;
        (is_alone && seeds.iter().all(is_own)).then_some(wait)
    }

    /// Returns the first members of a new cluster, if this node must propose it. This node must
    /// have the lowest number, and exactly `CLUSTER_SIZE` instances must have received each other's
    /// announcements. A node never bootstraps alone this way.
    pub fn ready(&self, now: Duration) -> Option<Vec<Announcement>> {
        let all: BTreeSet<NodeInstance> =
            self.nodes.keys().copied().chain([self.me.node_instance()]).collect();
        let numbers: BTreeSet<NodeNum> = all.iter().map(|(node, _)| *node).collect();
        let complete = all.len() == usize::from(self.me.cluster_size)
            && numbers.len() == all.len()
            && all.len() > 1
            && self.members.is_empty();
        let mutual = self.nodes.values().all(|h| {
            h.lists
                .as_ref()
                .is_some_and(|(at, lists)| now.saturating_sub(*at) < HEARD_FOR && *lists == all)
        });
        (complete && mutual && numbers.first() == Some(&self.me.node)).then(|| {
            let mut members = self.heard();
            members.sort_by_key(|a| a.node);
            members
        })
    }

    /// Returns what this node waits for, as a text for people.
    pub fn waiting(&self) -> String {
        let mut numbers: BTreeMap<NodeNum, Vec<&Announcement>> =
            BTreeMap::from([(self.me.node, vec![&self.me])]);
        self.nodes
            .values()
            .for_each(|h| numbers.entry(h.announcement.node).or_default().push(&h.announcement));
        let wanted = usize::from(self.me.cluster_size);
        let names = list(numbers.keys());
        let mut text = if let Some((node, twice)) = numbers.iter().find(|(_, a)| a.len() > 1) {
            let each: Vec<String> =
                twice.iter().map(|a| format!("{} at {}", a.instance, a.mesh_address)).collect();
            format!("waits for one of two nodes started as {node} to stop: {}", each.join(" and "))
        } else if let Some(address) = self.members().next() {
            format!(
                "bootstraps no cluster, because the node at {address} knows one (to join it, add \
                 that address to SEEDS; otherwise stop that node, and restart this one)"
            )
        } else if wanted < 2 {
            "waits for a seed that has a cluster (a node whose SEEDS name others never bootstraps one alone; \
             for a new cluster, set CLUSTER_SIZE to the number of its nodes)"
                .to_owned()
        } else if numbers.len() > wanted {
            format!(
                "waits until there are fewer nodes: CLUSTER_SIZE is {wanted}, but there are {names}"
            )
        } else if numbers.len() < wanted {
            format!("waits for {} more of {wanted} nodes, found {names}", wanted - numbers.len())
        } else {
            format!("waits for {names} to find each other and agree")
        };
        for (address, why) in &self.failing {
            text.push_str(&format!("; {address} {why}"));
        }
        text
    }
}

fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

fn is_ip(host: &str) -> bool {
    host.starts_with('[') || host.bytes().all(|b| b.is_ascii_digit() || b == b'.')
}

fn is_loopback(address: &str) -> bool {
    let host = host_of(address);
    matches!(host, "localhost" | "[::1]") || (host.starts_with("127.") && is_ip(host))
}

/// Returns the names of nodes as one text, for people.
pub fn list<'a>(nodes: impl IntoIterator<Item = &'a NodeNum>) -> String {
    nodes.into_iter().map(NodeNum::to_string).collect::<Vec<_>>().join(", ")
}

/// Returns epoch 1 of a new cluster: these members in order, with writer numbers from 1.
pub fn first_topology(founders: &[Announcement], cluster_id: ClusterId) -> Topology {
    let mut members: Vec<Member> =
        founders.iter().map(|a| a.to_member(Writer::default())).collect();
    members.sort_by_key(|m| m.node);
    let mut next_writer = Writer(1);
    for member in &mut members {
        member.writer = next_writer;
        next_writer.0 += 1;
    }
    let rf = founders.first().map_or(1, |a| a.rf);
    let ring = planner::plan(&members, rf, None);
    let features = founders.iter().map(|a| a.features).min().unwrap_or_default();
    Topology {
        epoch: Epoch::FIRST,
        cluster_id,
        rf,
        ring,
        members,
        next_writer,
        moving: None,
        features,
        data_losses: Vec::new(),
    }
}

/// Returns the proposer of an epoch 1: its lowest number.
fn proposer(topology: &Topology) -> Option<NodeInstance> {
    topology.members.first().map(|m| (m.node, m.instance))
}

/// Checks whether this instance may accept a proposal of epoch 1. `accepted` is the proposal that
/// it accepted before.
///
/// # Errors
/// Why it may not. The text is for the operator of the proposer.
pub fn may_accept(
    me: &Announcement,
    from: (NodeNum, InstanceId),
    proposal: &Topology,
    accepted: Option<&Topology>,
) -> Result<(), String> {
    proposal.check().map_err(|e| e.to_string())?;
    if proposer(proposal) != Some(from) || proposal.epoch != Epoch::FIRST {
        return Err("only the node with the lowest number may propose, and only epoch 1".into());
    }
    if !lists(proposal, me) {
        return Err(format!(
            "the proposal lists another instance of {} than this one ({})",
            me.node, me.instance
        ));
    }
    if proposal.members.len() != usize::from(me.cluster_size) || proposal.rf != me.rf {
        return Err(format!(
            "{} was started with CLUSTER_SIZE={} and REPLICATION_FACTOR={}",
            me.node, me.cluster_size, me.rf
        ));
    }
    match accepted.and_then(proposer) {
        Some(holder) if holder != from => Err(format!(
            "{} has already accepted a proposal of {} (instance {})",
            me.node, holder.0, holder.1
        )),
        _ => Ok(()),
    }
}

/// Whether this instance may store a commit of epoch 1. The commit must come from the proposer, and
/// this instance must have accepted one of its proposals.
pub fn may_commit(
    me: &Announcement,
    from: (NodeNum, InstanceId),
    topology: &Topology,
    accepted: Option<&Topology>,
) -> bool {
    topology.check().is_ok()
        && lists(topology, me)
        && proposer(topology) == Some(from)
        && accepted.and_then(proposer) == Some(from)
}

fn lists(topology: &Topology, me: &Announcement) -> bool {
    topology.member(me.node).is_some_and(|m| m.instance == me.instance)
}

/// Checks whether this instance may serve under a committed topology. `there` is the address that
/// it came from.
///
/// # Errors
/// Why it may not, and what a person can do.
pub fn may_serve(
    me: &Announcement,
    cluster: Option<ClusterId>,
    topology: &Topology,
    there: &str,
) -> Result<(), BootstrapConflict> {
    let theirs = topology.cluster_id;
    if let Some(mine) = cluster.filter(|mine| *mine != theirs) {
        return Err(BootstrapConflict::Foreign { mine, theirs, there: there.to_owned() });
    }
    match topology.member(me.node) {
        Some(member) if member.instance == me.instance => Ok(()),
        Some(member) => Err(BootstrapConflict::Replaced {
            cluster: theirs,
            node: me.node,
            listed: member.instance,
            there: member.mesh_address.clone(),
            mine: me.instance,
        }),
        None => {
            let (node, members) = (me.node, list(topology.members.iter().map(|m| &m.node)));
            Err(match cluster {
                Some(cluster) => BootstrapConflict::Removed {
                    cluster,
                    node,
                    mine: me.instance,
                    epoch: topology.epoch,
                    members,
                },
                None => BootstrapConflict::NotListed { cluster: theirs, node, members },
            })
        }
    }
}

// Former names, kept for compatibility.
#[doc(hidden)]
pub use BootstrapMachine as BootstrapFold;
