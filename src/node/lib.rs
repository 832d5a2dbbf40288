//! The drivers: async code that sends requests and waits for replies, while the state machines in
//! [`a3_protocol`] make the decisions.
//!
//! [`Node`] connects the drivers. Clients reach the node through `service` and the views in
//! `report`, and peers reach it through [`PeerHandler`].
//!
//! Begin with the scripts in `scenarios/`, then [`kv::coordinator`] and `kv::conditional`.
//! `parts` and [`shared`] contain the state that all drivers use.
//!
//! Invariants, so that a simulation can be replayed from its seed:
//! - A node starts its tasks through [`Spawn`](a3_ports::Spawn), so they stop when it stops.
//! - This layer never iterates over a hash map, never blocks a thread and reads time only from its
//!   ports and tokio.

pub mod access;
mod clock;
pub mod kv;
pub mod listing;
mod member_states;
mod options;
mod parts;
mod peers;
pub mod repair;
pub mod report;
mod service;
pub mod shared;
pub mod topology;
pub mod trace;
mod turns;
pub mod watch;

#[cfg(test)]
mod scenarios;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use a3_ports::metrics::Metric;
use a3_ports::{
    Deliveries, Header, NodeState, PeerError, PeerHandler, PeerReply, PeerRequest, StoreError,
};
use a3_protocol::topology::bootstrap::JoinMode;
use a3_types::{Announcement, ClusterId, Identity, InstanceId, Level, NodeNum, Topology};
use futures_util::future::{BoxFuture, join3};
use tokio::time::Instant;
use tracing::Instrument as _;

use access::AccessTokens;
use kv::conditional::ConditionalWrites;
use kv::coordinator::Coordinator;
use kv::replica::Replica;
use listing::Lister;
pub use options::Options;
use parts::NodeParts;
pub use parts::Ports;
use peers::callers::CallerTracker;
use peers::gossip::Gossip;
use repair::anti_entropy::AntiEntropy;
use repair::handoff::Handoff;
use repair::operations::Operations;
use repair::purge::Purge;
use repair::rollback::RollbackDetector;
use report::majority::LastMajorityCheck;
use report::self_report::SelfReport;
use topology::bootstrap::{Bootstrap, BootstrapError};
use topology::change::ChangeDriver;
use topology::consensus::TopologyConsensus;
use topology::transfer::SlotTransfer;
use watch::Watches;

/// The definitions of all metrics that this crate records.
pub const METRIC_TABLES: &[&[Metric]] = &[
    kv::coordinator::metrics::METRICS,
    kv::conditional::metrics::METRICS,
    kv::import::METRICS,
    kv::replica::METRICS,
    watch::METRICS,
    clock::METRICS,
    peers::gossip::METRICS,
    peers::monitor::METRICS,
    topology::change::monitor::METRICS,
    topology::transfer::METRICS,
    repair::handoff::METRICS,
    repair::anti_entropy::METRICS,
    repair::purge::METRICS,
    repair::expiry::METRICS,
];

/// One node: its drivers and the state that they share.
pub struct Node {
    parts: NodeParts,
    identity: Identity,
    coordinator: Arc<Coordinator>,
    conditional: Arc<ConditionalWrites>,
    replica: Arc<Replica>,
    consensus: Arc<TopologyConsensus>,
    handoff: Arc<Handoff>,
    slot_transfer: Arc<SlotTransfer>,
    rollback: Arc<RollbackDetector>,
    change_driver: Arc<ChangeDriver>,
    window_capacity: kv::window::WindowCapacity,
    lister: Lister,
    watches: Arc<Watches>,
    bootstrap: Arc<Bootstrap>,
    gossip: Arc<Gossip>,
    self_report: Arc<SelfReport>,
    anti_entropy: Arc<AntiEntropy>,
    purge: Arc<Purge>,
    operations: Arc<Operations>,
    access: Arc<AccessTokens>,
    callers: CallerTracker,
    last_majority_check: LastMajorityCheck,
    was_joining_or_leaving: AtomicBool,
    /// The cluster ID, cached because every message header includes it. It never changes once set.
    cluster_id: OnceLock<ClusterId>,
}

impl Node {
    /// Creates a node and starts its background tasks. It does not serve clients until
    /// [`Self::join_cluster`] has returned.
    ///
    /// # Errors
    /// Fails if the clock reservation or the access tokens could not be read. Nothing was written.
    pub async fn start(options: Options, ports: Ports) -> Result<Arc<Self>, StoreError> {
        let reserved = ports.store.clock_reservation().await?;
        let access = ports.store.access_list().await?;
        let parts = NodeParts::new(options, ports, reserved);

        let coordinator = Coordinator::new(&parts);
        let conditional = ConditionalWrites::new(&parts, &coordinator);
        let access = AccessTokens::new(&parts, access);
        let self_report = SelfReport::new(&parts, &coordinator, &access);
        let replica = Replica::new(&parts);
        let anti_entropy = AntiEntropy::new(&parts);
        let consensus = TopologyConsensus::new(&parts);
        let handoff = Handoff::new(&parts);
        let slot_transfer = SlotTransfer::new(&parts, &consensus, &handoff.backlog, {
            let replica = Arc::clone(&replica);
            move || replica.drain_older_epochs()
        });
        let report = Arc::clone(&self_report);

        let node = Arc::new(Self {
            identity: parts.store.identity(),
            window_capacity: kv::window::WindowCapacity::new(parts.options.memory.operations),
            lister: Lister::new(&parts, &coordinator, &consensus),
            watches: Watches::new(&parts, &consensus),
            rollback: RollbackDetector::new(&parts),
            change_driver: ChangeDriver::new(&parts, &consensus, &slot_transfer, &access),
            bootstrap: Bootstrap::new(&parts),
            gossip: Gossip::new(&parts, Box::new(move |timestamp| report.node_info(timestamp))),
            purge: Purge::new(&parts, &replica, &conditional, &anti_entropy),
            coordinator,
            conditional,
            replica,
            consensus,
            handoff,
            slot_transfer,
            self_report,
            anti_entropy,
            operations: Arc::default(),
            access,
            callers: CallerTracker::default(),
            last_majority_check: LastMajorityCheck::default(),
            was_joining_or_leaving: AtomicBool::default(),
            cluster_id: OnceLock::new(),
            parts,
        });

        node.start_tasks();
        Ok(node)
    }

    fn start_tasks(&self) {
        let NodeParts { spawn, store, clock, .. } = &self.parts;
        spawn.spawn(Box::pin(Arc::clone(clock).maintain_reservation(Arc::clone(store))));

        spawn.spawn(Box::pin(Arc::clone(&self.handoff).run()));
        spawn.spawn(Box::pin(Arc::clone(&self.rollback).update_identity_loop()));
        spawn.spawn(Box::pin(Arc::clone(&self.rollback).report_loop()));
        self.anti_entropy.start();
        spawn.spawn(Box::pin(Arc::clone(&self.purge).run()));
        let report = Arc::clone(&self.self_report);
        spawn.spawn(Box::pin(repair::expiry::run(self.parts.clone(), move || report.has_joined())));

        spawn.spawn(Box::pin(Arc::clone(&self.consensus).run()));
        spawn.spawn(Box::pin(Arc::clone(&self.self_report).sample_rates()));
        let consensus = Arc::clone(&self.consensus);
        spawn.spawn(Box::pin(Arc::clone(&self.replica).run_redelivery(consensus)));
        spawn.spawn(Box::pin(Arc::clone(&self.change_driver).run()));
        spawn.spawn(Box::pin(peers::monitor::run(self.parts.clone())));
        spawn.spawn(Box::pin(report::last_backup::save_notes_of_peers(self.parts.clone())));

        self.coordinator.start();
        self.watches.start();
    }

    /// Finds the node's cluster, or bootstraps a new one. From then on the node serves clients.
    ///
    /// # Errors
    /// Fails if the node cannot join without an operator's intervention, or the store failed.
    pub async fn join_cluster(&self) -> Result<(), BootstrapError> {
        self.join_cluster_as(JoinMode::Any).await
    }

    /// Like [`Self::join_cluster`], with the role that the operator chose: a new member, or the
    /// replacement of the member with this node's number.
    ///
    /// # Errors
    /// Fails like [`Self::join_cluster`], and also if the cluster rejects the node in this role.
    pub async fn join_cluster_as(&self, mode: JoinMode) -> Result<(), BootstrapError> {
        if self.parts.options.needs_tokens {
            self.access.mark_new_instance().await?;
        }
        self.rollback.check_disk_at_startup().await?;
        self.bootstrap.run(mode).await?;
        if self.parts.store.database_problem().is_some() {
            // The members have admitted this instance, so the next start gives it a real database.
            self.rollback.restart().await;
        }
        self.gossip.start();

        // Before any write, find out whether our clock is wrong, and which members can take part.
        join3(
            self.parts.clock.wait_for_peer_sample(),
            self.coordinator.measure_peers(),
            peers::outdated::check_releases_at_startup(&self.parts),
        )
        .await;
        self.consensus.record_accepted_loss().await?;

        if self.parts.routing.is_rebuilding() {
            self.record_event(
                "is a new instance, and will serve clients once it has copied its slots from the \
                 other members",
            );
        }

        if self.parts.options.needs_tokens {
            // Tokens may have been revoked while this node was down.
            self.access.start().await;
        }
        self.slot_transfer.rebuild().await?;
        self.parts.spawn.spawn(Box::pin(Arc::clone(&self.slot_transfer).follow_topology()));
        self.parts
            .spawn
            .spawn(Box::pin(Arc::clone(&self.slot_transfer).refetch_missed_slots_loop()));

        self.self_report.set_state(NodeState::Serving);
        self.record_event("serves clients");
        self.gossip.refresh_own_info();
        Ok(())
    }

    /// Reports the node as not ready but keeps serving for the drain time, so that load balancers
    /// can shift their traffic to other nodes.
    pub async fn drain(&self) {
        let drain_time = self.parts.options.drain_time;
        if !drain_time.is_zero() && self.self_report.has_joined() {
            self.self_report.start_drain();
            tokio::time::sleep(drain_time).await;
        }
    }

    /// Marks the node as stopping, and tells the other members through gossip.
    pub async fn announce_leave(&self) {
        self.record_event("is stopping and no longer accepts requests");
        self.self_report.set_state(NodeState::Draining);
        self.conditional.stop_proposing();
        self.gossip.leave().await;
    }

    /// Releases the unused part of the clock reservation, so that the next start does not have to
    /// skip past it. This is the last step of a clean shutdown, after all tasks have stopped.
    ///
    /// # Errors
    /// Fails if the store returns an error. The hybrid clock will then restart up to two seconds
    /// ahead.
    pub async fn close(&self) -> Result<(), StoreError> {
        self.parts.store.shrink_clock_reservation(self.parts.clock.close()).await
    }

    /// Resolves when this node has been removed from the topology or replaced by another instance.
    /// The process must then stop.
    pub async fn wait_until_replaced(&self) -> BootstrapError {
        let mut epoch = self.parts.routing.follow_epoch();
        loop {
            if let Some(topology) = self.parts.routing.topology() {
                if let Err(stop) = self.bootstrap.check_still_member(&topology) {
                    return stop.into();
                }
                let is_transient = topology.joining_or_leaving_member() == Some(self.parts.me);
                self.was_joining_or_leaving.store(is_transient, Ordering::Relaxed);
            }
            epoch.changed().await;
        }
    }

    /// Whether the node was joining or leaving just before [`Self::wait_until_replaced`] resolved.
    /// If so, its removal was expected: it either finished leaving, or its join was aborted.
    pub fn was_joining_or_leaving(&self) -> bool {
        self.was_joining_or_leaving.load(Ordering::Relaxed)
    }

    /// Resolves when the node must restart to recover from a disk rollback or an unusable
    /// database.
    pub async fn wait_until_restart_required(&self) {
        self.rollback.wait_for_restart().await;
    }

    /// Whether `topology` belongs to this node's cluster.
    fn is_same_cluster(&self, topology: &Topology) -> bool {
        self.parts
            .routing
            .ring()
            .is_some_and(|ring| ring.topology().cluster_id == topology.cluster_id)
    }

    fn answer_gossip(&self, from: &Header, packet: &bytes::Bytes) -> PeerReply {
        if let Some(sender) = self.gossip.handle(packet) {
            self.bootstrap.on_gossip(from, &sender);
        }
        PeerReply::Done
    }

    pub fn access(&self) -> &AccessTokens {
        &self.access
    }

    pub fn identity(&self) -> Identity {
        self.parts.store.identity()
    }

    /// Returns `None` until the node has joined a cluster.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        if let Some(cluster) = self.cluster_id.get() {
            return Some(*cluster);
        }

        let cluster = self.parts.store.identity().cluster?;
        Some(*self.cluster_id.get_or_init(|| cluster))
    }
}

fn check_is_newcomer(from: &Header, newcomer: &Announcement) -> Result<(), PeerError> {
    if (from.node, from.instance) == newcomer.node_instance() {
        return Ok(());
    }
    let reason = "a node cannot request a replacement on behalf of another node";
    Err(PeerError::Protocol(reason.into()))
}

fn to_peer_error(failure: kv::request::Failure) -> PeerError {
    PeerError::Refused(failure.kind.to_string())
}

impl PeerHandler for Node {
    fn header(&self, to: Option<InstanceId>) -> Header {
        let (mark, known_mark) = self.rollback.disk_marks_for(to);
        Header {
            cluster: self.cluster_id(),
            node: self.identity.node,
            instance: self.identity.instance,
            hlc: self.parts.clock.now(),
            wall_ms: self.parts.clock.wall_ms(),
            mark,
            known_mark,
        }
    }

    fn admit(&self, from: &Header, to: Option<InstanceId>) -> Result<(), PeerError> {
        if to.is_some_and(|instance| instance != self.identity.instance) {
            return Err(PeerError::WrongRecipient);
        }
        if let Some(ours) = self.cluster_id()
            && let Some(theirs) = from.cluster
            && ours != theirs
        {
            return Err(PeerError::ForeignCluster(theirs));
        }

        self.rollback.check_header(from, to)?;
        match from.known_mark {
            Some(_) => self.parts.clock.follow_peer_clock(from.hlc, from.wall_ms),
            // A sender omits `known_mark` if it does not know our instance, so it may not be a member
            // yet. `observe` keeps such a node from pushing our clock far ahead.
            None => self.parts.clock.observe(from.hlc),
        }
        Ok(())
    }

    fn record_peer_clock(&self, from: &Header, sent_at: Instant) {
        // Ignore our own clock. A node calls itself if its own address is among the seeds.
        if from.node != self.identity.node {
            self.parts.clock.observe_wall(from.node, from.wall_ms, sent_at.elapsed());
        }
    }

    fn deliver(&self, from: NodeNum, instance: Option<InstanceId>, mut batch: Deliveries) {
        if let Some(instance) = instance {
            self.callers.record(from);
            if let Some(error) = peers::outdated::refusal(&self.parts, from) {
                for delivery in batch {
                    delivery.reply_to.send(Err(error.clone()));
                }
                return;
            }
            peers::strangers::refuse_deliveries(&self.parts.routing, from, instance, &mut batch);
        }
        self.replica.deliver(from, batch);
    }

    fn handle(
        self: Arc<Self>,
        from: Header,
        request: PeerRequest,
    ) -> BoxFuture<'static, Result<PeerReply, PeerError>> {
        Box::pin(async move {
            peers::strangers::check_request(&self.parts.routing, &from, &request)?;
            peers::outdated::check_request(&self.parts, from.node, &request)?;
            if from.node != self.parts.me {
                self.parts.health.on_call();
            }

            match request {
                PeerRequest::Gossip(packet) => Ok(self.answer_gossip(&from, &packet)),
                PeerRequest::NodeInfo { digest } => {
                    Ok(self.gossip.handle_node_info(from.node, &digest))
                }
                PeerRequest::Propose { proposal, timeout, trace, wants_steps, followers } => {
                    self.check_joined(Level::Linearizable).map_err(to_peer_error)?;
                    let timing = self.conditional.forwarded_timing(&from, timeout)?;

                    let span = trace::span(trace.as_deref());
                    let trace = trace::child_of(&span, trace);
                    let reply = self.conditional.serve_proposal(*proposal, followers, timing);
                    let recorder = wants_steps.then(|| trace::Recorder::new(self.parts.me));
                    trace::with_recorder(trace, recorder, reply).instrument(span).await
                }
                PeerRequest::Turn { key, place, wait_ms } => {
                    Ok(self.serve_turn(&key, place, wait_ms).await)
                }
                PeerRequest::GetChunkHash { epoch, left_out, spans } => {
                    self.anti_entropy.handle_chunk_hash(from.node, epoch, left_out, &spans)
                }
                PeerRequest::FetchRange(exchange) => {
                    self.anti_entropy.handle_fetch_range(exchange).await
                }
                PeerRequest::Converge { with, look } => {
                    self.anti_entropy.handle_converge(with, look).await
                }
                PeerRequest::CompareSlot { epoch, slot, digests } => {
                    self.slot_transfer.handle_compare_slot(epoch, slot, &digests).await
                }
                PeerRequest::FetchSlot { epoch, slot, leaves, after } => {
                    self.slot_transfer.handle_fetch_slot(epoch, slot, leaves, after).await
                }
                PeerRequest::FetchResults { epoch, slot, after } => {
                    self.slot_transfer.handle_fetch_results(epoch, slot, after).await
                }
                request @ PeerRequest::Access { .. } => self.access.serve_sync(from, request).await,
                PeerRequest::DiskReport(report) => Ok(self.rollback.handle_report(&report).await),
                PeerRequest::CatchUp { epoch } => self.slot_transfer.handle_catch_up(epoch).await,
                PeerRequest::Scan { epoch, scan } => {
                    self.lister.serve_scan(from.node, epoch, scan).await
                }
                PeerRequest::Changes { epoch, ask } => {
                    self.watches.serve_changes(from.node, epoch, ask).await
                }
                PeerRequest::Purge { epoch, step } => {
                    self.purge.handle_step(from.node, epoch, step).await
                }
                PeerRequest::Vote { epoch, ballot, proposal } => {
                    self.consensus.handle_vote(epoch, ballot, proposal).await
                }
                PeerRequest::Replace { epoch, newcomer, succeeds } => {
                    check_is_newcomer(&from, &newcomer)?;
                    self.check_joined(Level::Linearizable).map_err(to_peer_error)?;
                    self.consensus.handle_join_request(epoch, newcomer, succeeds).await
                }
                PeerRequest::Founded { topology } if self.is_same_cluster(&topology) => {
                    self.consensus.adopt(topology).await;
                    Ok(PeerReply::Done)
                }
                request => self.bootstrap.handle_request(from, request).await,
            }
        })
    }
}
