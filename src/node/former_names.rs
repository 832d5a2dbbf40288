//! Hidden aliases that keep code written against earlier releases compiling.
//!
//! Aliases of types, free functions and constants stay in the modules that export them.

#![expect(non_upper_case_globals, reason = "the constants stand in for renamed enum variants")]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::{
    Announcement, Clock, Header, InfoVersion, NodeInfo, PeerError, PeerReply, PeerRequest, Peers,
    Store, StoreError,
};
use a3_protocol::access::{AccessEntries, TokenRejection};
use a3_protocol::listing::{KeyPage, ListRequest};
use a3_protocol::peers::health_view::ClusterHealthView;
use a3_protocol::peers::median_clock::MedianTime;
use a3_protocol::topology::change::TopologyRequest;
use a3_protocol::topology::spread::SlotDistribution;
use a3_protocol::watch::Cursor;
use a3_types::{
    AccessToken, Ballot, ChangesRequest, Epoch, Hlc, InstanceId, Key, NodeNum, Proposal,
    ScanRequest, SlotSet, Topology,
};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::time::Instant;
use uuid::Uuid;

use crate::Node;
use crate::access::{AccessError, AccessTokens};
use crate::clock::{NodeClock, WallClock};
use crate::kv::batch::BatchError;
use crate::kv::conditional::ConditionalWrites;
use crate::kv::coordinator::{Coordinator, SkipReason};
use crate::kv::import::{ImportLine, LineRefusal, Options};
use crate::kv::request::{Failure, FailureKind, Get, ReadPurpose, ReadResult};
use crate::listing::{Lister, ListingFailure};
use crate::parts::NodeParts;
use crate::peers::gossip::Gossip;
use crate::repair::operations::OperationView;
use crate::report::RingView;
use crate::report::repair::RepairRefused;
use crate::report::self_report::SelfReport;
use crate::report::stop::StopView;
use crate::shared::directory::{Liveness, MemberDirectory, MemberEntry};
use crate::shared::event_log::{Event, EventKind, EventLog};
use crate::shared::health::PeerHealthTable;
use crate::shared::latest::{Follower, Latest};
use crate::shared::routing::Routing;
use crate::topology::bootstrap::{Bootstrap, BootstrapError};
use crate::topology::change::ChangeFailure;
use crate::topology::consensus::TopologyConsensus;
use crate::topology::views::{PlanView, RecoveryView};
use crate::trace::Recorder;
use crate::watch::{ActiveWatch, WatchError, Watches};

#[doc(hidden)]
impl AccessError {
    pub const Unknown: Self = Self::UnknownToken;

    pub const Unconfirmed: Self = Self::CreatorUnconfirmed;
}

#[doc(hidden)]
impl AccessTokens {
    pub async fn ended(&self, token: &AccessToken) -> TokenRejection {
        self.wait_until_invalid(token).await
    }

    pub async fn list_of_all(&self) -> AccessEntries {
        self.sync_and_list().await
    }
}

#[doc(hidden)]
impl BatchError {
    pub const Late: Self = Self::DeadlinePassed;
    pub const Full: Self = Self::ResponseFull;
}

#[doc(hidden)]
impl Bootstrap {
    pub fn waiting(&self) -> String {
        self.wait_reason()
    }

    pub async fn answer(&self, from: Header, request: PeerRequest) -> Result<PeerReply, PeerError> {
        self.handle_request(from, request).await
    }
}

#[doc(hidden)]
impl ChangeFailure {
    pub const None: Self = Self::NoPendingChange;
}

#[doc(hidden)]
impl ConditionalWrites {
    pub async fn answer(
        self: &Arc<Self>,
        proposal: Proposal,
        followers: Vec<Proposal>,
        timeout: Duration,
    ) -> Result<PeerReply, PeerError> {
        self.serve_proposal(proposal, followers, timeout).await
    }

    pub fn retire(&self) {
        self.stop_proposing()
    }
}

#[doc(hidden)]
impl Coordinator {
    pub fn requests(&self) -> u64 {
        self.request_count()
    }
}

#[doc(hidden)]
impl EventLog {
    pub fn note(&self, node: NodeNum, kind: EventKind, text: impl Into<String>) {
        self.record(node, kind, text)
    }

    pub fn after(&self, number: u64) -> Vec<Event> {
        self.events_after(number)
    }
}

#[doc(hidden)]
impl FailureKind {
    pub const Exhausted: Self = Self::VersionsExhausted;

    pub fn is_answer(self) -> bool {
        self.is_normal_result()
    }

    pub const KeyReused: Self = Self::IdempotencyKeyReused;
}

#[doc(hidden)]
impl Gossip {
    pub fn answer_node_info(&self, from: NodeNum, digest: &[InfoVersion]) -> PeerReply {
        self.handle_node_info(from, digest)
    }

    pub fn refresh(&self) {
        self.refresh_own_info()
    }
}

#[doc(hidden)]
impl LineRefusal {
    pub const EndTooFar: Self = Self::ExpiryTooFar;
    pub const Differs: Self = Self::ValueConflict;

    pub const CountNeedsAdmin: Self = Self::VersionCounterNeedsAdmin;
}

#[doc(hidden)]
impl Lister {
    pub async fn answer(
        &self,
        from: NodeNum,
        epoch: Epoch,
        scan: ScanRequest,
    ) -> Result<PeerReply, PeerError> {
        self.serve_scan(from, epoch, scan).await
    }

    pub async fn page(
        &self,
        request: ListRequest,
        deadline: Instant,
    ) -> Result<KeyPage, ListingFailure> {
        self.list_page(request, deadline).await
    }

    pub async fn complete(&self, page: &mut KeyPage, deadline: Instant) -> Result<(), Failure> {
        self.fetch_omitted_value(page, deadline).await
    }
}

#[doc(hidden)]
impl MemberDirectory {
    pub fn all(&self) -> BTreeMap<NodeNum, MemberEntry> {
        self.entries()
    }

    pub fn count(&self, except: NodeNum, liveness: Liveness) -> usize {
        self.count_with_liveness(except, liveness)
    }
}

#[doc(hidden)]
impl Node {
    pub async fn get_new(
        &self,
        get: Get,
        timeout: Duration,
        is_new: impl Fn(&ReadResult) -> bool,
        deadline: Instant,
    ) -> Result<ReadResult, Failure> {
        self.long_poll(get, timeout, is_new, deadline).await
    }

    pub async fn get_waiting(
        &self,
        get: Get,
        begin_wait: impl FnOnce() -> Instant,
    ) -> Result<ReadResult, Failure> {
        self.get_with_backpressure(get, begin_wait).await
    }

    pub async fn start_again(&self) {
        self.wait_until_restart_required().await
    }

    pub async fn replaced(&self) -> BootstrapError {
        self.wait_until_replaced().await
    }

    pub fn was_transient(&self) -> bool {
        self.was_joining_or_leaving()
    }

    pub async fn stop_check(&self, stopping: NodeNum) -> Option<StopView> {
        self.assess_stopping(stopping).await
    }

    pub fn present_ms(&self) -> u64 {
        self.now_lower_bound_ms()
    }

    pub fn abort(&self, id: Uuid) -> Option<OperationView> {
        self.abort_operation(id)
    }

    pub async fn plan(&self, request: &TopologyRequest) -> Result<PlanView, ChangeFailure> {
        self.plan_change(request).await
    }

    pub async fn recovery(&self) -> Option<RecoveryView> {
        self.preview_recovery().await
    }

    pub fn needs_admin(&self, line: &ImportLine, options: Options) -> Option<LineRefusal> {
        self.refusal_unless_admin(line, options)
    }

    pub async fn complete_page(
        &self,
        page: &mut KeyPage,
        deadline: Instant,
    ) -> Result<(), Failure> {
        self.fetch_omitted_value(page, deadline).await
    }
}

#[doc(hidden)]
impl NodeClock {
    pub fn middle(&self) -> MedianTime {
        self.median_time()
    }

    pub fn among(
        routing: Arc<Routing>,
        wall: Arc<dyn Clock>,
        skew_max: Duration,
        reserved: Hlc,
    ) -> Arc<Self> {
        Self::with_routing(routing, wall, skew_max, reserved)
    }

    pub fn is_compared(&self) -> bool {
        self.has_peer_sample()
    }

    pub async fn compare(&self) {
        self.wait_for_peer_sample().await
    }

    pub fn present_ms(&self) -> u64 {
        self.conservative_now_ms()
    }

    pub async fn keep_reserved(self: Arc<Self>, store: Arc<dyn Store>) {
        self.maintain_reservation(store).await
    }

    pub fn unheard(&self) -> Vec<NodeNum> {
        self.unsampled_members()
    }

    pub fn check_wall(&self) -> WallClock {
        self.check_wall_clock()
    }

    pub fn follow(&self, hlc: Hlc, wall_ms: u64) {
        self.follow_peer_clock(hlc, wall_ms)
    }

    pub fn is_wrong(&self) -> bool {
        self.is_wall_clock_wrong()
    }

    pub fn ahead_of_ms(&self, node: NodeNum) -> Option<i64> {
        self.offset_from_node_ms(node)
    }

    pub fn skewed_by_ms(&self) -> Option<i64> {
        self.excessive_wall_skew_ms()
    }

    pub fn hybrid_ahead_ms(&self) -> Option<u64> {
        self.excessive_hlc_lead_ms()
    }
}

#[doc(hidden)]
impl NodeParts {
    pub fn ask(
        &self,
        node: NodeNum,
        request: PeerRequest,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<PeerReply, PeerError>> {
        self.call_member(node, request, timeout)
    }

    pub fn ask_at(
        &self,
        address: &str,
        request: PeerRequest,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<PeerReply, PeerError>> {
        self.call_address(address, request, timeout)
    }

    pub fn jittered(&self, interval: Duration) -> Duration {
        self.with_jitter(interval)
    }

    pub fn missed_slots(&self, topology: &Topology) -> SlotSet {
        self.slots_with_missed_purge(topology)
    }
}

#[doc(hidden)]
impl PeerHealthTable {
    pub fn picture(&self) -> Arc<ClusterHealthView> {
        self.view()
    }

    pub fn returns(&self) -> Follower<BTreeMap<NodeNum, u64>> {
        self.follow_recoveries()
    }

    pub fn gossip(&self, node: NodeNum, liveness: Liveness) {
        self.set_liveness(node, liveness)
    }

    pub fn answered(&self, node: NodeNum, latency: Duration) {
        self.on_reply(node, latency)
    }

    pub fn is_frozen(&self) -> bool {
        self.is_own_disk_frozen()
    }

    pub fn timeout_with_spare(&self, node: NodeNum) -> Duration {
        self.hedged_read_timeout(node)
    }

    pub fn is_in_doubt(&self, node: NodeNum) -> bool {
        self.needs_more_probes(node)
    }

    pub fn down_for(&self, node: NodeNum) -> Option<Duration> {
        self.downtime(node)
    }
}

#[doc(hidden)]
impl ReadPurpose {
    pub const Part: Self = Self::Range;

    pub const Copies: Self = Self::CompareCopies;
}

#[doc(hidden)]
impl Recorder {
    pub fn respond(&self, status: u16, detail: &str) {
        self.record_response(status, detail)
    }
}

#[doc(hidden)]
impl RepairRefused {
    pub const TooMany: Self = Self::TooManyRunning;
}

#[doc(hidden)]
impl RingView {
    pub fn spread(&self) -> SlotDistribution {
        self.slot_distribution()
    }
}

#[doc(hidden)]
impl Routing {
    pub fn introduce(&self, peers: &dyn Peers, member: (NodeNum, InstanceId), mesh_address: &str) {
        self.set_member_address(peers, member, mesh_address)
    }

    pub fn epoch_without(&self, node: NodeNum, instance: InstanceId) -> Option<Epoch> {
        self.epoch_if_not_member(node, instance)
    }

    pub async fn adopt_after(
        &self,
        epoch: Epoch,
        store: &dyn Store,
        peers: &dyn Peers,
        topology: Arc<Topology>,
    ) -> Result<bool, StoreError> {
        self.adopt_if_at_epoch(epoch, store, peers, topology).await
    }
}

#[doc(hidden)]
impl SelfReport {
    pub fn info(&self, stamp: InfoVersion) -> NodeInfo {
        self.node_info(stamp)
    }
}

#[doc(hidden)]
impl SkipReason {
    pub const Changed: Self = Self::ValueChanged;
}

#[doc(hidden)]
impl TopologyConsensus {
    pub async fn answer_vote(
        &self,
        epoch: Epoch,
        ballot: Ballot,
        proposal: Option<Arc<Topology>>,
    ) -> Result<PeerReply, PeerError> {
        self.handle_vote(epoch, ballot, proposal).await
    }

    pub async fn answer_replace(
        &self,
        epoch: Epoch,
        newcomer: Announcement,
        succeeds: Vec<InstanceId>,
    ) -> Result<PeerReply, PeerError> {
        self.handle_join_request(epoch, newcomer, succeeds).await
    }
}

#[doc(hidden)]
impl Watches {
    pub async fn answer(
        &self,
        from: NodeNum,
        epoch: Epoch,
        request: ChangesRequest,
    ) -> Result<PeerReply, PeerError> {
        self.serve_changes(from, epoch, request).await
    }

    pub async fn begin(
        self: &Arc<Self>,
        client: &str,
        prefix: Bytes,
        cursor: Option<&Cursor>,
        deadline: Instant,
    ) -> Result<ActiveWatch, WatchError> {
        self.start_watch(client, prefix, cursor, deadline).await
    }

    pub async fn wait<R>(
        self: &Arc<Self>,
        key: &Key,
        deadline: Instant,
        timeout: Duration,
        is_new: impl Fn(&ReadResult) -> bool,
        should_stop: impl Fn() -> bool,
        read: impl Fn() -> R,
    ) -> Result<ReadResult, Failure>
    where
        R: Future<Output = Result<ReadResult, Failure>>,
    {
        self.long_poll(key, deadline, timeout, is_new, should_stop, read).await
    }
}

#[doc(hidden)]
impl<T: Clone> Latest<T> {
    pub fn change(&self, change: impl FnOnce(&mut T)) {
        self.modify(change)
    }
}
