//! Hidden aliases that keep code written against earlier releases compiling.
//!
//! Aliases of types, free functions and constants stay in the modules that export them.

#![expect(non_upper_case_globals, reason = "the constants stand in for renamed enum variants")]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use a3_types::{
    AccessToken, AccessTokenId, Announcement, Ballot, ClusterId, Degradation, DiskFault,
    DiskReport, HealthReport, IdempotencyHistory, InstanceId, Key, KeyChange, Level, LogPosition,
    NodeNum, Record, RecordInfo, ReplicaResult, ReplyError, ScanPage, Slot, SlotFloor, SlotSet,
    Topology, Version,
};
use bytes::Bytes;
use smallvec::SmallVec;

use crate::access::{AccessEntries, AccessList, TokenRejection};
use crate::faults::{FaultDescription, FaultSet};
use crate::listing::{
    Coverage, ListedKey, ListingMachine, ListingState, ScanPageBuilder, ScanStep, ScanToSend,
};
use crate::peers::gossip::Membership;
use crate::peers::health::PeerHealth;
use crate::peers::health_view::ClusterHealthView;
use crate::peers::latency::LatencyWindow;
use crate::peers::median_clock::{Median, MedianClock, MedianTime};
use crate::peers::round_trip::RoundTrip;
use crate::peers::service::{ChangeCost, ServiceLevel, StopCost};
use crate::quorum::{
    ImportMachine, ImportState, ReachabilityFn, ReadMachine, ReadToSend, Replies, Reply,
    WriteMachine, WriteToSend,
};
use crate::register::{ProposerMachine, ProposerStep};
use crate::repair::handoff::{HandoffSchedule, HintRoute};
use crate::repair::missed_floors::{MissedFloors, ReportedFloors};
use crate::repair::purge::{PurgeAction, RegisterRetention};
use crate::repair::rollback::{DiskMarkTracker, RollbackEvidence};
use crate::replica::HintDecision;
use crate::topology::bootstrap::{BootstrapConflict, BootstrapMachine, JoinMode};
use crate::topology::change::InvalidChange;
use crate::topology::consensus::VoteRound;
use crate::topology::recovery::MemberCondition;
use crate::topology::ring::{Placement, Ring, SlotHealth};
use crate::topology::slot_sources::SlotSources;
use crate::topology::spread::SlotDistribution;
use crate::watch::{Cursor, ReportedVersions, WatchGone, WatchMachine};

#[doc(hidden)]
impl AccessEntries {
    pub fn of(token: AccessToken, revoked: bool) -> Self {
        Self::single(token, revoked)
    }
}

#[doc(hidden)]
impl AccessList {
    pub fn check_room(&self, token: &AccessToken, now_ms: u64) -> Result<(), String> {
        self.check_capacity(token, now_ms)
    }

    pub fn check_room_for_all(&self, entries: &AccessEntries, now_ms: u64) -> Result<(), String> {
        self.check_capacity_for_all(entries, now_ms)
    }

    pub fn judge(
        &self,
        token: &AccessToken,
        complete_for: Option<ClusterId>,
        now_ms: u64,
    ) -> Result<bool, TokenRejection> {
        self.check_token(token, complete_for, now_ms)
    }

    pub fn only<'a>(&self, ids: impl IntoIterator<Item = &'a AccessTokenId>) -> AccessEntries {
        self.entries_for(ids)
    }

    pub fn as_known(&self, entries: AccessEntries) -> AccessEntries {
        self.substitute_known_tokens(entries)
    }
}

#[doc(hidden)]
impl BootstrapMachine {
    pub fn announced(&mut self, other: Announcement, now: Duration) {
        self.on_announcement(other, now)
    }

    pub fn answered(
        &mut self,
        address: &str,
        announcements: Vec<Announcement>,
        now: Duration,
    ) -> Result<(), BootstrapConflict> {
        self.on_reply(address, announcements, now)
    }

    pub fn failed(&mut self, address: &str, reason: String) {
        self.on_failure(address, reason)
    }

    pub fn member_heard(&mut self, address: &str, now: Duration) {
        self.on_existing_cluster(address, now)
    }

    pub fn heard(&self) -> Vec<Announcement> {
        self.announcements()
    }

    pub fn keep_failures_at(&mut self, addresses: &BTreeSet<String>) {
        self.retain_failures(addresses)
    }

    pub fn alone_after(&self, seeds: &[String]) -> Option<Duration> {
        self.solo_bootstrap_delay(seeds)
    }

    pub fn ready(&self, now: Duration) -> Option<Vec<Announcement>> {
        self.founders_to_propose(now)
    }

    pub fn waiting(&self) -> String {
        self.waiting_reason()
    }

    pub fn addresses<'a>(&'a self, known: impl Iterator<Item = &'a String>) -> BTreeSet<String> {
        self.announcement_targets(known)
    }

    pub fn expire(&mut self, now: Duration) {
        self.expire_silent_peers(now)
    }

    pub fn members(&self) -> impl Iterator<Item = &String> {
        self.existing_cluster_addresses()
    }

    pub fn reply_to(&self, sender: NodeNum) -> Vec<Announcement> {
        self.announcements_for_reply(sender)
    }
}

#[doc(hidden)]
impl ChangeCost {
    pub fn of(before: &Ring, during: &Ring, ability: impl Fn(NodeNum) -> ServiceLevel) -> Self {
        Self::compute(before, during, ability)
    }
}

#[doc(hidden)]
impl ClusterHealthView {
    pub fn sick(&self) -> &[(NodeNum, Degradation)] {
        self.degraded()
    }

    pub fn sicknesses(&self, of: NodeNum) -> impl Iterator<Item = Degradation> {
        self.degradations(of)
    }

    pub fn of(me: NodeNum, reports: BTreeMap<NodeNum, HealthReport>) -> Self {
        Self::from_reports(me, reports)
    }

    pub fn has(&self, node: NodeNum, degradation: Degradation) -> bool {
        self.has_degradation(node, degradation)
    }

    pub fn slowness_ms(&self, node: NodeNum) -> u32 {
        self.slow_round_trip_ms(node)
    }
}

#[doc(hidden)]
impl Coverage {
    pub fn of(placement: &Placement, replied: impl Fn(NodeNum) -> bool) -> Self {
        Self::from_replies(placement, replied)
    }
}

#[doc(hidden)]
impl DiskMarkTracker {
    pub fn receive_passed_on(
        &mut self,
        report: &DiskReport,
        me: InstanceId,
        own: Option<u64>,
    ) -> Result<(), RollbackEvidence> {
        self.receive_relayed(report, me, own)
    }

    pub fn to_pass_on(&self, topology: &Topology) -> Vec<(InstanceId, u64)> {
        self.marks_to_relay(topology)
    }

    pub fn remembered(&self, instance: InstanceId) -> u64 {
        self.remembered_disk_mark(instance)
    }

    pub fn is_compared(&self, instance: InstanceId) -> bool {
        self.is_checked_against(instance)
    }

    pub fn is_any_compared(&self) -> bool {
        self.is_checked_against_any_peer()
    }
}

#[doc(hidden)]
impl FaultSet {
    pub fn is_clear(&self, one: NodeNum, other: NodeNum) -> bool {
        self.is_link_healthy(one, other)
    }

    pub fn clock_ms(&self, node: NodeNum) -> i64 {
        self.clock_offset_ms(node)
    }

    pub fn names(&self) -> Vec<FaultDescription<NodeNum>> {
        self.descriptions()
    }

    pub fn set_clock(&mut self, node: NodeNum, ms: i64) {
        self.set_clock_offset(node, ms)
    }

    pub fn set_disk(&mut self, node: NodeNum, fault: Option<DiskFault>) {
        self.set_disk_fault(node, fault)
    }
}

#[doc(hidden)]
impl HandoffSchedule {
    pub fn ended(&mut self, node: NodeNum, ok: bool, now_ms: u64, random: u64) {
        self.on_delivery_finished(node, ok, now_ms, random)
    }

    pub fn start(&mut self, routes: &[(NodeNum, HintRoute)], now_ms: u64) -> Vec<NodeNum> {
        self.start_due_deliveries(routes, now_ms)
    }

    pub fn reset(&mut self) {
        self.reset_backoffs()
    }

    pub fn next_ms(&self) -> Option<u64> {
        self.next_delivery_at_ms()
    }
}

#[doc(hidden)]
impl HintDecision {
    pub const Kept: Self = Self::AlreadyStored;
}

#[doc(hidden)]
impl ImportMachine {
    pub fn failed(&self) -> Vec<(NodeNum, ReplyError)> {
        self.failures()
    }

    pub fn disks_full(&self) -> bool {
        self.failed_only_from_full_disks()
    }

    pub fn on_silence(
        &mut self,
        silent: &[NodeNum],
        reachability: ReachabilityFn<'_>,
    ) -> SmallVec<[WriteToSend; 4]> {
        self.on_replica_timeout(silent, reachability)
    }

    pub fn on_write(
        &mut self,
        from: NodeNum,
        reply: &ReplicaResult,
        reachability: ReachabilityFn<'_>,
    ) -> SmallVec<[WriteToSend; 4]> {
        self.on_write_reply(from, reply, reachability)
    }

    pub fn on_hint(
        &mut self,
        from: NodeNum,
        target: NodeNum,
        reply: &ReplicaResult,
        reachability: ReachabilityFn<'_>,
    ) -> SmallVec<[WriteToSend; 4]> {
        self.on_hint_reply(from, target, reply, reachability)
    }
}

#[doc(hidden)]
impl ImportState {
    pub const Differs: Self = Self::ValueConflict;
}

#[doc(hidden)]
impl InvalidChange {
    pub const Nothing: Self = Self::NoEffect;
    pub const TooMany: Self = Self::TooManyMembers;
    pub const Exhausted: Self = Self::WritersExhausted;

    pub const Recovery: Self = Self::RecoveryNotAbortable;
}

#[doc(hidden)]
impl JoinMode {
    pub fn check_granted(
        self,
        topology: &Topology,
        me: &Announcement,
    ) -> Result<(), BootstrapConflict> {
        self.check_allowed(topology, me)
    }

    pub const Later: Self = Self::JoinOnly;
}

#[doc(hidden)]
impl LatencyWindow {
    pub const LOOKS: usize = Self::SNAPSHOTS_MAX;
}

#[doc(hidden)]
impl ListedKey {
    pub fn lacks_huge_value(&self) -> bool {
        self.is_huge_value_omitted()
    }
}

#[doc(hidden)]
impl ListingMachine {
    pub fn on_answer(
        &mut self,
        number: usize,
        reply: Result<ScanPage, String>,
        reachability: ReachabilityFn<'_>,
    ) -> Vec<ScanToSend> {
        self.on_reply(number, reply, reachability)
    }

    pub fn missing(&self) -> SlotSet {
        self.missing_slots()
    }

    pub fn failed(&self) -> Vec<(NodeNum, String)> {
        self.failures()
    }

    pub fn on_silence(
        &mut self,
        number: usize,
        reachability: ReachabilityFn<'_>,
    ) -> Vec<ScanToSend> {
        self.on_source_timeout(number, reachability)
    }
}

#[doc(hidden)]
impl ListingState {
    pub const Met: Self = Self::Complete;
}

#[doc(hidden)]
impl Median {
    pub fn surely_off_by_ms(&self, wall_ms: u64) -> i64 {
        self.min_skew_ms(wall_ms)
    }

    pub fn off_by_ms(&self, wall_ms: u64) -> i64 {
        self.skew_ms(wall_ms)
    }
}

#[doc(hidden)]
impl MedianClock {
    pub fn heard(&mut self, node: NodeNum, wall_ms: u64, took_ms: u64, now_ms: u64) {
        self.record_sample(node, wall_ms, took_ms, now_ms)
    }

    pub fn unheard(&self, now_ms: u64) -> Vec<NodeNum> {
        self.members_to_poll(now_ms)
    }

    pub fn is_compared(&mut self, now_ms: u64) -> bool {
        self.can_measure_skew(now_ms)
    }

    pub fn confirms(&mut self, wall_ms: u64, now_ms: u64) -> bool {
        self.majority_has_reached(wall_ms, now_ms)
    }

    pub fn ahead_of_ms(&mut self, node: NodeNum, wall_ms: u64, now_ms: u64) -> Option<i64> {
        self.skew_from_node_ms(node, wall_ms, now_ms)
    }
}

#[doc(hidden)]
impl MemberCondition {
    pub const Whole: Self = Self::Intact;
}

#[doc(hidden)]
impl Membership {
    pub fn set_info(&mut self, info: u64) {
        self.set_info_version(info)
    }

    pub fn expect_members(&mut self, members: usize) {
        self.set_expected_member_count(members)
    }
}

#[doc(hidden)]
impl PeerHealth {
    pub fn is_in_doubt(&self) -> bool {
        self.needs_more_probes()
    }

    pub fn timeout_with_spare(&self, shortest: Duration) -> Duration {
        self.hedged_read_timeout(shortest)
    }
}

#[doc(hidden)]
impl Placement {
    pub fn kept(&self, node: NodeNum) -> bool {
        self.was_home(node)
    }

    pub fn needed(&self, level: Level) -> usize {
        self.replies_needed(level)
    }

    pub fn is_covered_by(&self, counts: impl Fn(NodeNum) -> bool) -> bool {
        self.overlaps_every_majority(counts)
    }
}

#[doc(hidden)]
impl ProposerMachine {
    pub fn on_answer(
        &mut self,
        from: NodeNum,
        reply: ReplicaResult,
        now: MedianTime,
        reachability: ReachabilityFn<'_>,
    ) -> ProposerStep {
        self.on_reply(from, reply, now, reachability)
    }

    pub fn prepare_kept(
        &mut self,
        kept: Ballot,
        spare_ballot: Ballot,
        reachability: ReachabilityFn<'_>,
    ) -> ProposerStep {
        self.prepare_with_reused_ballot(kept, spare_ballot, reachability)
    }

    pub fn ballots(&self) -> u32 {
        self.ballot_count()
    }

    pub fn required(&self) -> usize {
        self.quorum_size()
    }

    pub fn continue_above(&mut self, base: Version) {
        self.start_versions_above(base)
    }

    pub fn has_made_record(&self) -> bool {
        self.has_proposed_new_record()
    }

    pub fn current(&self) -> Option<&Option<Record>> {
        self.evaluated_record()
    }

    pub fn write(&mut self) -> ProposerStep {
        self.start_write_round()
    }

    pub fn move_to(&mut self, placement: Arc<Placement>) {
        self.switch_placement(placement)
    }

    pub fn proposed_by(self, node: NodeNum) -> Self {
        self.with_proposer(node)
    }

    pub fn on_written(
        &mut self,
        acked: Result<Vec<NodeNum>, Vec<(NodeNum, ReplyError)>>,
    ) -> ProposerStep {
        self.on_write_result(acked)
    }
}

#[doc(hidden)]
impl PurgeAction {
    pub const Nothing: Self = Self::NothingToPurge;
}

#[doc(hidden)]
impl ReadMachine {
    pub fn on_answer(
        &mut self,
        from: NodeNum,
        result: ReplicaResult,
        reachability: ReachabilityFn<'_>,
    ) -> SmallVec<[ReadToSend; 4]> {
        self.on_reply(from, result, reachability)
    }

    pub fn knowing(self, record: Option<Record>) -> Self {
        self.with_cached_record(record)
    }

    pub fn failed(&self) -> Vec<(NodeNum, ReplyError)> {
        self.failures()
    }

    pub fn up_to_date(&self) -> SmallVec<[NodeNum; 4]> {
        self.up_to_date_nodes()
    }

    pub fn on_silence(
        &mut self,
        silent: &[NodeNum],
        reachability: ReachabilityFn<'_>,
    ) -> SmallVec<[ReadToSend; 4]> {
        self.on_replica_timeout(silent, reachability)
    }
}

#[doc(hidden)]
impl RegisterRetention {
    pub fn keeps(&self, promised: Ballot, results: Option<&IdempotencyHistory>) -> bool {
        self.must_keep(promised, results)
    }
}

#[doc(hidden)]
impl ReportedFloors {
    pub fn transferred(&mut self, slot: Slot, from: InstanceId) {
        self.on_slot_transferred(slot, from)
    }

    pub fn missed(
        &self,
        topology: &Topology,
        me: NodeNum,
        own: impl Fn(Slot) -> SlotFloor,
    ) -> MissedFloors {
        self.missed_floors(topology, me, own)
    }
}

#[doc(hidden)]
impl RoundTrip {
    pub fn forget(&mut self) {
        self.reset()
    }

    pub fn is_in_doubt(&self) -> bool {
        self.needs_more_probes()
    }
}

#[doc(hidden)]
impl ScanStep {
    pub const On: Self = Self::Continue;
}

#[doc(hidden)]
impl ServiceLevel {
    pub fn in_time(node: NodeNum, health_view: &ClusterHealthView) -> Self {
        Self::for_node_unless_slow(node, health_view)
    }

    pub fn allowed(node: NodeNum, ring: &Ring) -> Self {
        Self::allowed_by_topology(node, ring)
    }

    pub fn of(node: NodeNum, health_view: &ClusterHealthView) -> Self {
        Self::for_node(node, health_view)
    }

    pub const Nothing: Self = Self::Unavailable;

    pub const Reads: Self = Self::ServesReads;

    pub const Writes: Self = Self::ServesWrites;

    pub const Hints: Self = Self::StoresHints;
}

#[doc(hidden)]
impl SlotDistribution {
    pub fn of(topology: &Topology) -> Self {
        Self::from_topology(topology)
    }
}

#[doc(hidden)]
impl SlotHealth {
    pub const StoodIn: Self = Self::SloppyQuorum;
}

#[doc(hidden)]
impl SlotSources {
    pub fn to_rebuild(placement: &Placement, me: NodeNum) -> Self {
        Self::for_rebuild(placement, me)
    }

    pub fn to_catch_up(placement: &Placement, me: NodeNum) -> Self {
        Self::for_catch_up(placement, me)
    }
}

#[doc(hidden)]
impl StopCost {
    pub fn of(ring: &Ring, stopping: NodeNum, ability: impl Fn(NodeNum) -> ServiceLevel) -> Self {
        Self::compute(ring, stopping, ability)
    }
}

#[doc(hidden)]
impl VoteRound {
    pub fn outbid(&self) -> Option<Ballot> {
        self.preempted_by()
    }
}

#[doc(hidden)]
impl WatchGone {
    pub const Foreign: Self = Self::ForeignCluster;
}

#[doc(hidden)]
impl WatchMachine {
    pub fn place(&self, node: NodeNum) -> Option<LogPosition> {
        self.log_position(node)
    }

    pub fn keep_repeats(&mut self) {
        self.track_duplicates()
    }

    pub fn take_repeats(&mut self) -> Vec<(KeyChange, u64)> {
        self.take_duplicates()
    }

    pub fn reports(&self) -> u64 {
        self.last_sequence()
    }

    pub fn uncovered(&self) -> SlotSet {
        self.uncovered_slots()
    }

    pub fn is_covered(&self) -> bool {
        self.covers_all_slots()
    }

    pub fn busy_members(&self, now_ms: u64) -> Vec<NodeNum> {
        self.members_with_recent_changes(now_ms)
    }

    pub fn has_passed(&self, feed: &Cursor, busy: &[NodeNum]) -> bool {
        self.has_reached_cursor(feed, busy)
    }

    pub fn move_to(&mut self, ring: Arc<Ring>) -> Result<(), WatchGone> {
        self.switch_ring(ring)
    }

    pub fn reported_mut(&mut self) -> &mut ReportedVersions {
        self.reported_versions_mut()
    }
}

#[doc(hidden)]
impl WriteMachine {
    pub fn lacks_only_room(&self) -> bool {
        self.failed_only_from_overload()
    }

    pub fn failed(&self) -> Vec<(NodeNum, ReplyError)> {
        self.failures()
    }

    pub fn ask_overloaded_again(&mut self) -> SmallVec<[WriteToSend; 4]> {
        self.retry_overloaded()
    }

    pub fn ordered(placement: Arc<Placement>, version: Version, live_before: bool) -> Self {
        Self::linearizable(placement, version, live_before)
    }

    pub fn is_open(&self) -> bool {
        self.has_pending_replies()
    }

    pub fn copies(&self) -> usize {
        self.copy_count()
    }

    pub fn hinted(&self) -> impl Iterator<Item = (NodeNum, NodeNum)> + '_ {
        self.stored_hints()
    }

    pub fn is_new(&self) -> bool {
        self.has_created_key()
    }

    pub fn disks_full(&self) -> bool {
        self.failed_only_from_full_disks()
    }

    pub fn on_silence(
        &mut self,
        silent: &[NodeNum],
        reachability: ReachabilityFn<'_>,
    ) -> SmallVec<[WriteToSend; 4]> {
        self.on_replica_timeout(silent, reachability)
    }

    pub fn on_write(
        &mut self,
        from: NodeNum,
        reply: &ReplicaResult,
        reachability: ReachabilityFn<'_>,
    ) -> SmallVec<[WriteToSend; 4]> {
        self.on_write_reply(from, reply, reachability)
    }

    pub fn on_hint(
        &mut self,
        from: NodeNum,
        target: NodeNum,
        counted: bool,
        reply: &ReplicaResult,
        reachability: ReachabilityFn<'_>,
    ) -> SmallVec<[WriteToSend; 4]> {
        self.on_hint_reply(from, target, counted, reply, reachability)
    }

    pub fn move_to(
        &mut self,
        to: Arc<Placement>,
        excluded: &[NodeNum],
        reachability: ReachabilityFn<'_>,
    ) -> SmallVec<[WriteToSend; 4]> {
        self.switch_placement(to, excluded, reachability)
    }
}

#[doc(hidden)]
impl<'a> ScanPageBuilder<'a> {
    pub fn tell(&mut self, key: Key, copy: Option<RecordInfo>) -> ScanStep {
        self.push(key, copy)
    }

    pub fn cut(&mut self, next: Bytes) {
        self.end_at(next)
    }
}

#[doc(hidden)]
impl<N: Copy + Ord> FaultDescription<N> {
    pub fn of_cuts(links: &BTreeSet<(N, N)>) -> Vec<Self> {
        Self::from_cuts(links)
    }
}

#[doc(hidden)]
impl<T> Replies<T> {
    pub fn given(&self) -> impl Iterator<Item = (NodeNum, &T)> {
        self.received()
    }

    pub fn given_and_failed(&self) -> (Vec<NodeNum>, Vec<(NodeNum, ReplyError)>) {
        self.received_and_failed()
    }

    pub fn awaits(&self, node: NodeNum) -> bool {
        self.is_waiting_for(node)
    }
}

#[doc(hidden)]
impl<T> Reply<T> {
    pub const Silent: Self = Self::Pending;
    pub const Hung: Self = Self::Overdue;

    pub fn failed(result: &ReplicaResult) -> Self {
        Self::from_failure(result)
    }
}
