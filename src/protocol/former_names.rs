//! Hidden aliases that keep code written against earlier releases compiling.
//!
//! Aliases of types, free functions and constants stay in the modules that export them.

#![expect(non_upper_case_globals, reason = "the constants stand in for renamed enum variants")]

use std::collections::BTreeSet;
use std::time::Duration;

use a3_types::{
    AccessId, AccessToken, Announcement, Ballot, ClusterId, Degradation, DiskReport, InstanceId,
    Key, KeyChange, Level, LogPosition, NodeNum, Record, RecordInfo, ReplicaResult, ScanPage, Slot,
    Topology,
};
use bytes::Bytes;
use smallvec::SmallVec;

use crate::access::{AccessEntries, AccessList, TokenRejection};
use crate::listing::{ListingMachine, ScanPageBuilder, ScanStep, ScanToSend};
use crate::peers::health_view::ClusterHealthView;
use crate::peers::latency::LatencyWindow;
use crate::peers::median_clock::{Median, MedianClock, MedianTime};
use crate::peers::service::Ability;
use crate::quorum::{ReachabilityOf, ReadMachine, ReadToSend, Reply, WriteMachine};
use crate::register::{ProposerMachine, ProposerStep};
use crate::repair::handoff::HandoffSchedule;
use crate::repair::missed_floors::ReportedFloors;
use crate::repair::rollback::{Marks, RolledBack};
use crate::topology::bootstrap::BootstrapConflict;
use crate::topology::bootstrap::{BootstrapMachine, JoinMode};
use crate::topology::change::InvalidChange;
use crate::topology::consensus::VoteRound;
use crate::topology::recovery::MemberCondition;
use crate::topology::ring::{Placement, Ring, SlotHealth};
use crate::watch::WatchMachine;

#[doc(hidden)]
impl Ability {
    pub fn in_time(node: NodeNum, health_view: &ClusterHealthView) -> Self {
        Self::unless_slow(node, health_view)
    }

    pub fn allowed(node: NodeNum, ring: &Ring) -> Self {
        Self::allowed_by_topology(node, ring)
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

    pub fn only<'a>(&self, ids: impl IntoIterator<Item = &'a AccessId>) -> AccessEntries {
        self.entries_for(ids)
    }

    pub fn as_known(&self, entries: AccessEntries) -> AccessEntries {
        self.with_known_tokens(entries)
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
}

#[doc(hidden)]
impl ClusterHealthView {
    pub fn sick(&self) -> &[(NodeNum, Degradation)] {
        self.degraded()
    }

    pub fn sicknesses(&self, of: NodeNum) -> impl Iterator<Item = Degradation> {
        self.degradations(of)
    }
}

#[doc(hidden)]
impl HandoffSchedule {
    pub fn ended(&mut self, node: NodeNum, ok: bool, now_ms: u64, random: u64) {
        self.on_delivery_finished(node, ok, now_ms, random)
    }
}

#[doc(hidden)]
impl InvalidChange {
    pub const Nothing: Self = Self::NoEffect;
    pub const TooMany: Self = Self::TooManyMembers;
    pub const Exhausted: Self = Self::WritersExhausted;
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
impl ListingMachine {
    pub fn on_answer(
        &mut self,
        number: usize,
        reply: Result<ScanPage, String>,
        reachability: ReachabilityOf<'_>,
    ) -> Vec<ScanToSend> {
        self.on_reply(number, reply, reachability)
    }
}

#[doc(hidden)]
impl Marks {
    pub fn receive_passed_on(
        &mut self,
        report: &DiskReport,
        me: InstanceId,
        own: Option<u64>,
    ) -> Result<(), RolledBack> {
        self.receive_relayed(report, me, own)
    }

    pub fn to_pass_on(&self, topology: &Topology) -> Vec<(InstanceId, u64)> {
        self.marks_to_relay(topology)
    }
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
        self.can_compare(now_ms)
    }
}

#[doc(hidden)]
impl MemberCondition {
    pub const Whole: Self = Self::Intact;
}

#[doc(hidden)]
impl Placement {
    pub fn kept(&self, node: NodeNum) -> bool {
        self.was_home(node)
    }

    pub fn needed(&self, level: Level) -> usize {
        self.replies_needed(level)
    }
}

#[doc(hidden)]
impl ProposerMachine {
    pub fn on_answer(
        &mut self,
        from: NodeNum,
        reply: ReplicaResult,
        now: MedianTime,
        reachability: ReachabilityOf<'_>,
    ) -> ProposerStep {
        self.on_reply(from, reply, now, reachability)
    }

    pub fn prepare_kept(
        &mut self,
        kept: Ballot,
        spare_ballot: Ballot,
        reachability: ReachabilityOf<'_>,
    ) -> ProposerStep {
        self.prepare_reusing(kept, spare_ballot, reachability)
    }
}

#[doc(hidden)]
impl ReadMachine {
    pub fn on_answer(
        &mut self,
        from: NodeNum,
        result: ReplicaResult,
        reachability: ReachabilityOf<'_>,
    ) -> SmallVec<[ReadToSend; 4]> {
        self.on_reply(from, result, reachability)
    }

    pub fn knowing(self, record: Option<Record>) -> Self {
        self.with_cached_record(record)
    }
}

#[doc(hidden)]
impl ReportedFloors {
    pub fn transferred(&mut self, slot: Slot, from: InstanceId) {
        self.on_slot_transferred(slot, from)
    }
}

#[doc(hidden)]
impl ScanStep {
    pub const On: Self = Self::Continue;
}

#[doc(hidden)]
impl SlotHealth {
    pub const StoodIn: Self = Self::SloppyQuorum;
}

#[doc(hidden)]
impl VoteRound {
    pub fn outbid(&self) -> Option<Ballot> {
        self.preempted_by()
    }
}

#[doc(hidden)]
impl WatchMachine {
    pub fn place(&self, node: NodeNum) -> Option<LogPosition> {
        self.position(node)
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
}

#[doc(hidden)]
impl WriteMachine {
    pub fn lacks_only_room(&self) -> bool {
        self.failed_only_from_overload()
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
impl<T> Reply<T> {
    pub const Silent: Self = Self::Pending;
    pub const Hung: Self = Self::Overdue;
}
