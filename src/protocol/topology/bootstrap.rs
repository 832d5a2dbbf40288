//! Bootstrap: how new nodes agree to form exactly one cluster.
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
//! - An instance that has ever belonged to a cluster accepts no proposal.
//! - An instance that learns of an existing cluster neither proposes nor accepts. It learns of one
//!   when a member contacts it or when a node refuses to take part. A node that is its own only
//!   seed may be a member that lost its disk, so it first waits to be contacted.
//!
//! An instance that accepted a proposal but missed the commit polls the others, and adopts a
//! committed topology from any of them.
//!
//! Caveat: if the proposer is permanently lost between acceptance and commit, the others wait,
//! since no node can know whether it committed. [`BootstrapMachine::waiting_reason`] then reports a
//! missing node. No data was stored by then, so the data directories may be deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub use super::bootstrap_conflict::BootstrapConflict;
use a3_types::{Announcement, ClusterId, Epoch, InstanceId, Member, NodeNum, Topology, WriterId};

use super::planner;

/// A node that has been silent for this long is left out of the bootstrap. Every node announces
/// itself at least once every three seconds.
const ANNOUNCEMENT_TTL: Duration = Duration::from_secs(5);
/// How long evidence of an existing cluster stays valid. Members contact their seeds more often
/// than this.
const CLUSTER_EVIDENCE_TTL: Duration = Duration::from_secs(15);
/// How long a node that is its own only seed waits for a member to contact it.
const SOLO_BOOTSTRAP_DELAY: Duration = Duration::from_secs(8);
/// Replaces [`SOLO_BOOTSTRAP_DELAY`] if the seed is a DNS name, because members may keep resolving
/// that name to the node's previous address for 30 s.
const SOLO_BOOTSTRAP_DNS_DELAY: Duration = Duration::from_secs(45);
/// Once a node knows this many peers, it saves traffic by leaving the peer list out of most replies
/// (see [`BootstrapMachine::announcements_for_reply`]).
const LARGE_CLUSTER_PEERS_MIN: usize = 8;

type NodeInstance = (NodeNum, InstanceId);

/// How a new instance joins a cluster. The mode has no effect on an existing member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum JoinMode {
    /// Replace the member with the same node number if there is one, and join otherwise.
    #[default]
    Any,
    /// Like `Any`, but the instance never takes part in a bootstrap.
    JoinOnly,
    /// Join as a new member. The node number must be unused.
    New,
    /// Replace the member that has the same node number.
    Replace,
}

impl JoinMode {
    /// Checks whether the instance may join the cluster in this mode.
    ///
    /// # Errors
    /// Fails if a new member's number is taken, or if there is no member to replace.
    pub fn check_allowed(
        self,
        topology: &Topology,
        me: &Announcement,
    ) -> Result<(), BootstrapConflict> {
        let cluster = topology.cluster_id;
        let node = me.node;
        let members = || format_nodes(topology.members.iter().map(|m| &m.node));

        match (self, topology.member(node)) {
            (JoinMode::New, Some(member)) if member.instance != me.instance => {
                Err(BootstrapConflict::NumberTaken {
                    cluster,
                    node,
                    listed: member.instance,
                    there: member.mesh_address.clone(),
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
struct DiscoveredPeer {
    announcement: Announcement,
    last_seen: Duration,
    /// When the peer last replied, and which instances it listed.
    last_reply: Option<(Duration, BTreeSet<NodeInstance>)>,
}

/// Discovers the founding members of a cluster by exchanging announcements. In all methods, `now`
/// is the time since the node started.
#[derive(Debug)]
pub struct BootstrapMachine {
    own_announcement: Announcement,
    peers: BTreeMap<NodeInstance, DiscoveredPeer>,
    /// Addresses that other nodes reported, and when they last did.
    reported_addresses: BTreeMap<String, Duration>,
    /// Addresses whose last request failed, with the reason.
    failed_addresses: BTreeMap<String, String>,
    /// Addresses at which this node reached itself.
    own_addresses: BTreeSet<String>,
    /// Addresses of nodes that know of an existing cluster, and when we last heard from them.
    members: BTreeMap<String, Duration>,
    has_seen_cluster: bool,
}

impl BootstrapMachine {
    pub fn new(own_announcement: Announcement) -> Self {
        let own_addresses = BTreeSet::from([own_announcement.mesh_address.clone()]);
        Self {
            own_announcement,
            peers: BTreeMap::new(),
            reported_addresses: BTreeMap::new(),
            failed_addresses: BTreeMap::new(),
            own_addresses,
            members: BTreeMap::new(),
            has_seen_cluster: false,
        }
    }

    /// Records another node's announcement. Conflicts are ignored here, because an announcement may
    /// be stale, and only a reply proves that the other node is still alive.
    pub fn on_announcement(&mut self, other: Announcement, now: Duration) {
        self.reported_addresses.insert(other.mesh_address.clone(), now);
        if other.node != self.own_announcement.node && self.find_conflict(&other).is_none() {
            self.record_announcement(other, now);
        }
    }

    /// Records the reply from an address. `announcements` begins with the node that replied.
    ///
    /// # Errors
    /// Fails if the two nodes have the same number or incompatible settings.
    pub fn on_reply(
        &mut self,
        address: &str,
        announcements: Vec<Announcement>,
        now: Duration,
    ) -> Result<(), BootstrapConflict> {
        self.failed_addresses.remove(address);
        let Some(responder) = announcements.first().cloned() else { return Ok(()) };
        if responder.instance == self.own_announcement.instance {
            self.own_addresses.insert(address.to_owned());
            return Ok(());
        }

        if responder.node == self.own_announcement.node {
            return Err(BootstrapConflict::SameNumber {
                node: self.own_announcement.node,
                mine: self.own_announcement.instance,
                here: self.own_announcement.mesh_address.clone(),
                other: responder.instance,
                there: responder.mesh_address,
            });
        }
        if let Some(conflict) = self.find_conflict(&responder) {
            return Err(conflict);
        }

        for other in &announcements[1..] {
            self.reported_addresses.insert(other.mesh_address.clone(), now);
        }
        let instances = announcements.iter().map(Announcement::node_instance).collect();
        self.record_announcement(responder, now).last_reply = Some((now, instances));
        Ok(())
    }

    /// Records that a request to an address failed or timed out.
    pub fn on_failure(&mut self, address: &str, reason: String) {
        self.failed_addresses.insert(address.to_owned(), reason);
    }

    /// Records that the node at `address` knows of an existing cluster.
    pub fn on_existing_cluster(&mut self, address: &str, now: Duration) {
        self.expire_silent_peers(now);
        self.members.insert(address.to_owned(), now);
        self.has_seen_cluster = true;
    }

    /// Returns the addresses of nodes that know of an existing cluster. As long as there are any,
    /// this node does not take part in a bootstrap.
    pub fn existing_cluster_addresses(&self) -> impl Iterator<Item = &String> {
        self.members.keys()
    }

    /// Forgets failures at addresses that are no longer in use, for example after a DNS change.
    pub fn retain_failures(&mut self, addresses: &BTreeSet<String>) {
        self.failed_addresses.retain(|address, _| addresses.contains(address));
    }

    fn record_announcement(&mut self, other: Announcement, now: Duration) -> &mut DiscoveredPeer {
        let node = self.peers.entry(other.node_instance()).or_insert_with(|| DiscoveredPeer {
            announcement: other.clone(),
            last_seen: now,
            last_reply: None,
        });

        node.announcement = other;
        node.last_seen = now;
        node
    }

    fn find_conflict(&self, other: &Announcement) -> Option<BootstrapConflict> {
        let (setting, mine, theirs) = if self.own_announcement.cluster_size != other.cluster_size {
            ("CLUSTER_SIZE", self.own_announcement.cluster_size.into(), other.cluster_size.into())
        } else if self.own_announcement.rf != other.rf {
            ("REPLICATION_FACTOR", self.own_announcement.rf.into(), other.rf.into())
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
    pub fn expire_silent_peers(&mut self, now: Duration) {
        self.peers.retain(|_, peer| now.saturating_sub(peer.last_seen) < ANNOUNCEMENT_TTL);
        self.reported_addresses.retain(|_, at| now.saturating_sub(*at) < ANNOUNCEMENT_TTL);
        self.members.retain(|_, at| now.saturating_sub(*at) < CLUSTER_EVIDENCE_TTL);
    }

    /// Returns this node's announcement, followed by those of its peers.
    pub fn announcements(&self) -> Vec<Announcement> {
        std::iter::once(&self.own_announcement)
            .chain(self.peers.values().map(|peer| &peer.announcement))
            .cloned()
            .collect()
    }

    /// Returns the reply to an announcement.
    ///
    /// If every reply listed every node, the traffic would be cubic in the cluster size. In a large
    /// cluster, only replies to or from the lowest-numbered node therefore contain the full list.
    /// That node needs the lists to propose the cluster, and the other nodes discover each other
    /// through it.
    pub fn announcements_for_reply(&self, sender: NodeNum) -> Vec<Announcement> {
        let lower = sender.min(self.own_announcement.node);
        let involves_lowest = self.peers.keys().next().is_none_or(|(lowest, _)| lower <= *lowest);
        if involves_lowest || self.peers.len() < LARGE_CLUSTER_PEERS_MIN {
            self.announcements()
        } else {
            vec![self.own_announcement.clone()]
        }
    }

    /// Returns where to send announcements: all known and discovered addresses except our own.
    pub fn announcement_targets<'a>(
        &'a self,
        known: impl Iterator<Item = &'a String>,
    ) -> BTreeSet<String> {
        let announced = self.peers.values().map(|peer| &peer.announcement.mesh_address);
        known
            .chain(announced)
            .chain(self.reported_addresses.keys())
            .filter(|a| !self.own_addresses.contains(*a))
            .cloned()
            .collect()
    }

    /// Returns how long to wait before bootstrapping a single-node cluster, or `None` if this node
    /// must not do so. All seeds must point to this node, and no member may have contacted it.
    pub fn solo_bootstrap_delay(&self, seeds: &[String]) -> Option<Duration> {
        // Only a loopback address is certain to point to this node. A DNS name or a load balancer
        // may lead to a different node next time.
        let is_own = |seed: &String| {
            *seed == self.own_announcement.mesh_address
                || (self.own_addresses.contains(seed) && is_loopback(seed))
        };
        if self.own_announcement.cluster_size != 1
            || self.has_seen_cluster
            || !seeds.iter().all(is_own)
        {
            return None;
        }

        let uses_dns = seeds.iter().any(|seed| !is_loopback(seed) && !is_ip(host_of(seed)));
        Some(if uses_dns { SOLO_BOOTSTRAP_DNS_DELAY } else { SOLO_BOOTSTRAP_DELAY })
    }

    /// Whether this node has heard of as many instances as the new cluster needs, itself included.
    pub fn knows_enough_nodes(&self) -> bool {
        self.peers.len() + 1 == usize::from(self.own_announcement.cluster_size)
    }

    /// Returns the founding members if this node should now propose a new cluster. It must have the
    /// lowest node number, and exactly `CLUSTER_SIZE` instances must have received each other's
    /// announcements. For single-node clusters, see [`Self::solo_bootstrap_delay`].
    pub fn founders_to_propose(&self, now: Duration) -> Option<Vec<Announcement>> {
        let instances: BTreeSet<NodeInstance> =
            self.peers.keys().copied().chain([self.own_announcement.node_instance()]).collect();
        let numbers: BTreeSet<NodeNum> = instances.iter().map(|(node, _)| *node).collect();

        let is_complete = self.knows_enough_nodes()
            && numbers.len() == instances.len()
            && instances.len() > 1
            && self.members.is_empty();
        let all_agree = self.peers.values().all(|peer| {
            peer.last_reply.as_ref().is_some_and(|(received_at, listed)| {
                now.saturating_sub(*received_at) < ANNOUNCEMENT_TTL && *listed == instances
            })
        });
        let is_proposer = numbers.first() == Some(&self.own_announcement.node);
        if !is_complete || !all_agree || !is_proposer {
            return None;
        }

        let mut founders = self.announcements();
        founders.sort_by_key(|founder| founder.node);
        Some(founders)
    }

    /// Tells the operator what this node is waiting for, and which addresses it cannot reach. The
    /// text is worded to follow the name of the node.
    pub fn waiting_reason(&self) -> String {
        let mut text = self.describe_blocker();
        for (address, reason) in &self.failed_addresses {
            text.push_str(&format!("; {address} {reason}"));
        }
        text
    }

    fn describe_blocker(&self) -> String {
        let mut by_number =
            BTreeMap::from([(self.own_announcement.node, vec![&self.own_announcement])]);
        for peer in self.peers.values() {
            by_number.entry(peer.announcement.node).or_default().push(&peer.announcement);
        }

        if let Some((node, duplicates)) = by_number.iter().find(|(_, nodes)| nodes.len() > 1) {
            let instances: Vec<String> = duplicates
                .iter()
                .map(|a| format!("{} at {}", a.instance, a.mesh_address))
                .collect();
            let instances = instances.join(" and ");
            return format!(
                "is waiting for one of the two nodes started as {node} to stop: {instances}"
            );
        }
        if let Some(address) = self.existing_cluster_addresses().next() {
            return format!(
                "will not bootstrap a cluster, because the node at {address} already knows of one \
                 (to join it, add that address to SEEDS; otherwise stop that node and restart this \
                 one)"
            );
        }

        let size = usize::from(self.own_announcement.cluster_size);
        let names = format_nodes(by_number.keys());
        if size < 2 {
            "is waiting for a seed that already belongs to a cluster (a node with other nodes in \
             SEEDS never bootstraps on its own; to create a cluster, set CLUSTER_SIZE to the \
             number of nodes)"
                .to_owned()
        } else if by_number.len() > size {
            format!("is waiting for extra nodes to stop: CLUSTER_SIZE is {size}, but found {names}")
        } else if by_number.len() < size {
            format!("is waiting for {} more of {size} nodes, found {names}", size - by_number.len())
        } else {
            format!("is waiting for {names} to find each other and agree to form a cluster")
        }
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

/// Formats nodes as a comma-separated list, such as `n1, n2`.
pub fn format_nodes<'a>(nodes: impl IntoIterator<Item = &'a NodeNum>) -> String {
    nodes.into_iter().map(NodeNum::to_string).collect::<Vec<_>>().join(", ")
}

/// Builds epoch 1 of a new cluster. The founders are sorted and given consecutive writer numbers.
pub fn first_topology(founders: &[Announcement], cluster_id: ClusterId) -> Topology {
    let mut members: Vec<Member> =
        founders.iter().map(|a| a.to_member(WriterId::default())).collect();
    members.sort_by_key(|m| m.node);

    let mut next_writer = WriterId(1);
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

/// Returns the proposer of an initial topology, which is always its lowest-numbered member.
fn proposer(topology: &Topology) -> Option<NodeInstance> {
    topology.members.first().map(|m| (m.node, m.instance))
}

/// Checks whether this instance may accept a proposal of epoch 1. `accepted` is the proposal that
/// it accepted before.
///
/// # Errors
/// Returns the reason for the rejection, which the proposer shows to its operator.
pub fn check_may_accept(
    me: &Announcement,
    from: (NodeNum, InstanceId),
    proposal: &Topology,
    accepted: Option<&Topology>,
) -> Result<(), String> {
    proposal.check().map_err(|e| e.to_string())?;
    if proposer(proposal) != Some(from) || proposal.epoch != Epoch::FIRST {
        return Err(
            "a bootstrap proposal must come from the lowest-numbered node and be for epoch 1"
                .into(),
        );
    }
    if !has_member(proposal, me) {
        return Err(format!(
            "the proposal lists a different instance of {} (this one is {})",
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
        Some((node, instance)) if (node, instance) != from => Err(format!(
            "{} has already accepted a proposal from {node} (instance {instance})",
            me.node
        )),
        _ => Ok(()),
    }
}

/// Whether this instance may commit the cluster's first topology. The topology must come from its
/// proposer, and this instance must already have accepted a proposal from that node.
pub fn may_commit(
    me: &Announcement,
    from: (NodeNum, InstanceId),
    topology: &Topology,
    accepted: Option<&Topology>,
) -> bool {
    topology.check().is_ok()
        && has_member(topology, me)
        && proposer(topology) == Some(from)
        && accepted.and_then(proposer) == Some(from)
}

fn has_member(topology: &Topology, me: &Announcement) -> bool {
    topology.member(me.node).is_some_and(|m| m.instance == me.instance)
}

/// Checks whether this instance may serve under a committed topology. `there` says where the
/// topology came from, for use in error messages.
///
/// # Errors
/// Fails if the topology belongs to another cluster or does not list this instance.
pub fn check_may_serve(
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
            let node = me.node;
            let members = format_nodes(topology.members.iter().map(|m| &m.node));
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
