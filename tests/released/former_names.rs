//! Uses every former name of an exported Rust item, so that losing an alias is a compile error.
//! Nothing here runs. The changelog of 0.6.0 lists what no alias can restore.

#![allow(dead_code, unused_imports, clippy::too_many_lines, clippy::let_underscore_future)]

/// Stands in for an argument. A generic method must be called, because its name alone has no type.
fn any<T>() -> T {
    unreachable!("this file is only compiled")
}

mod imports {
    use a3::config::table::setting as _;
    use a3::config::{StatedSetting as _, derived as _};
    use a3::http::{About as _, STATE_BYTES_MAX as _};
    use a3::rest::cluster::{MovingBody as _, SicknessBody as _, WaitingBody as _};
    use a3::rest::records::MERGE_PATCH as _;
    use a3::rest::tokens::RESTORED_MAX as _;
    use a3::rest::{key_texts as _, names as _};
    use a3::security::{
        CLUSTER_NAME as _, OwnCertificate as _, client_trusting as _, provider as _,
    };
    use a3::server::Ended as _;
    use a3::system::{machine_name as _, open_files_max as _, own_binary as _, tell_manager as _};
    use a3_node::access::Informed as _;
    use a3_node::clock::Reading as _;
    use a3_node::kv::batch::{KEYS_AT_ONCE as _, NotExecuted as _};
    use a3_node::kv::coordinator::LeftOut as _;
    use a3_node::kv::import::{BYTES_HELD_MAX as _, LeftOut as _, NewWrites as _, PATIENCE as _};
    use a3_node::peers::gossip::OwnInfo as _;
    use a3_node::report::repair::REPAIRS_MAX as _;
    use a3_node::topology::consensus::DOWN_FOR as _;
    use a3_node::topology::views::FoundMember as _;
    use a3_node::trace::{carried as _, recorded as _, wanted as _, within as _};
    use a3_ports::ReadValues as _;
    use a3_ports::metrics::{AT_RUNTIME as _, BUCKETS as _, without_departed as _};
    use a3_protocol::access::quorum::Replies as _;
    use a3_protocol::faults::{DISCONNECTED_AFTER as _, FaultName as _};
    use a3_protocol::listing::{ListingFold as _, behind as _, common as _, tell_all as _};
    use a3_protocol::peers::diagnosis::{Measures as _, PeerMeasure as _};
    use a3_protocol::peers::health_view::HealthPicture as _;
    use a3_protocol::peers::latency::{BUCKETS as _, bucket as _};
    use a3_protocol::peers::median_clock::{MiddleClock as _, MiddleTime as _};
    use a3_protocol::peers::reached::awaited as _;
    use a3_protocol::peers::service::{Ability as _, takes_conditions as _, takes_writes as _};
    use a3_protocol::peers::timeline::Timeline as _;
    use a3_protocol::peers::{middle_clock as _, picture as _};
    use a3_protocol::quorum::{
        ImportFold as _, ImportTerms as _, ReachabilityOf as _, ReadFold as _, WriteFold as _,
    };
    use a3_protocol::register::stub::{fill as _, under_row as _};
    use a3_protocol::register::{ProposerFold as _, found_results as _};
    use a3_protocol::repair::hashtree::{
        IN_FLIGHT_MS as _, by_slot as _, differing as _, digests as _, lots as _, shared as _,
    };
    use a3_protocol::repair::missed_floors::{
        Missed as _, has_missed as _, is_settled_replica as _,
    };
    use a3_protocol::repair::purge::{
        CompleteFloors as _, RegisterAge as _, UNSETTLED_MAX as _, drop_up_to as _,
        is_unsettled as _, may_drop as _, may_drop_orphan as _, owns_floor as _,
    };
    use a3_protocol::repair::rollback::{
        Marks as _, MarksHeard as _, RolledBack as _, can_be_renewed as _, only_copies as _,
        renewal as _,
    };
    use a3_protocol::replica::{HintRule as _, hint as _, too_far_ahead as _, write as _};
    use a3_protocol::topology::bootstrap::{
        BootstrapFold as _, list as _, may_accept as _, may_serve as _,
    };
    use a3_protocol::topology::change::begin_without as _;
    use a3_protocol::topology::consensus::{discounted_acks as _, replaced as _, with_loss as _};
    use a3_protocol::topology::planner::shares as _;
    use a3_protocol::topology::recovery::{
        Conditions as _, is_between as _, is_needed_without as _, losses as _, recovered as _,
    };
    use a3_protocol::topology::spread::Spread as _;
    use a3_protocol::topology::testing::founded as _;
    use a3_protocol::watch::{IN_FLIGHT_MS as _, REPORTED_BYTES_MAX as _, WatchFold as _};
    use a3_storage::{Exported as _, Restored as _, identity_of as _, mutation_of as _};
    use a3_timeline::recording::{RecordedHandler as _, RecordedPeers as _};
    use a3_types::limits::{
        ACCESS_LIST_MAX as _, ACCESS_NAME_BYTES_MAX as _, CHANGES_BYTES_MAX as _,
        CHANGES_PAGE_MAX as _, EXCHANGE_ENTRIES_MAX as _, LAST_RESULTS as _, NAMES_BYTES_MAX as _,
        NAMES_MAX as _, RESULTS_KEPT_MS as _, RESULTS_PAGE_MAX as _,
    };
    use a3_types::memory::MEMORY_PER_VALUE as _;
    use a3_types::text::{as_text as _, counted as _, json_cost as _};
    use a3_types::units::{about_bytes as _, show_bytes as _, show_duration as _};
    use a3_types::{
        AccessId as _, Agreement as _, BackupAbout as _, Features as _, PeerDistance as _,
        Sickness as _, Vitals as _, Writer as _,
    };
}

fn members_in_types() {
    use a3_types::memory::MemoryPlan;
    use a3_types::trace::TraceStepKind;
    use a3_types::{
        AccessToken, AccessTokenId, Addition, Ballot, ClusterId, Condition, Degradation, Edit,
        FeatureLevel, HashSum, HealthReport, IdempotencyHistory, IdempotencyId, Identity,
        InfoVersion, Key, KeyChange, Leaf, LeafEntry, LeafSet, Level, NewContent, NodeInfo,
        PrefixRules, Record, RecordInfo, RecordSummary, Refusal, ReplyError, ResultId, SlotFloor,
        Span, TokenSeed, Topology, Verdict, Version,
    };

    _ = AccessToken::of_command;
    _ = AccessToken::is_of_command;
    _ = AccessTokenId::of;
    _ = Addition::of;
    _ = Ballot::sealing;
    _ = ClusterId::founded;
    _ = ClusterId::founded_s;
    _ = Condition::settling;
    Condition::translate_date(any(), |_| any());
    _ = Edit::or_ttl;
    _ = Edit::deletes;
    _ = FeatureLevel::RESULTS_BY_TIME;
    _ = FeatureLevel::PURGE_WHILE_AHEAD;
    _ = FeatureLevel::UPDATES;
    _ = HashSum::of;
    _ = HealthReport::differs_much;
    _ = HealthReport::distance;
    _ = IdempotencyHistory::needed_at;
    _ = IdempotencyHistory::overflow;
    _ = IdempotencyId::of;
    _ = Identity::is_whole_member;
    _ = Identity::renewed_above;
    _ = InfoVersion::CHANGE;
    _ = InfoVersion::changed_since;
    _ = Key::detached;
    _ = KeyChange::of;
    _ = Leaf::within_slot;
    _ = Leaf::IN_SLOT;
    _ = Leaf::of;
    _ = LeafEntry::of;
    _ = LeafSet::of(std::iter::empty());
    _ = LeafSet::of_slot;
    _ = LeafSet::and;
    _ = LeafSet::or;
    _ = Level::EVERY;
    _ = Level::suits_register;
    _ = Level::required;
    _ = MemoryPlan::of;
    _ = MemoryPlan::AMPLE;
    _ = NewContent::of;
    _ = NewContent::written_at(any(), any);
    _ = NodeInfo::differs_much;
    _ = PrefixRules::<()>::of;
    _ = Record::seal;
    _ = Record::end_by;
    _ = Record::open_checksum;
    _ = Record::detached;
    _ = Record::order;
    _ = RecordInfo::weight;
    _ = RecordInfo::of;
    _ = RecordInfo::lacks_huge_value;
    _ = RecordSummary::of;
    _ = RecordSummary::order;
    _ = ReplyError::lacks_room;
    _ = ReplyError::of;
    _ = ResultId::of;
    _ = SlotFloor::refused_up_to;
    _ = Span::parts;
    _ = Span::PARTS;
    _ = Span::of_slot;
    _ = Span::of_leaf;
    _ = TokenSeed::of;
    _ = Topology::base_after_loss;
    _ = Topology::change_text;
    _ = Topology::transient_member;
    _ = TraceStepKind::named;
    _ = Version::can_be_of;
    _ = Version::base_of;
    _ = Version::conditional;
    _ = Version::same_stamp;

    _ = matches!(any(), Degradation::Unreached);
    _ = matches!(any(), Degradation::FewDescriptors);
    _ = matches!(any(), Refusal::NotWriting);
    _ = matches!(any(), ReplyError::OtherValue);
    _ = matches!(any(), ReplyError::WrongKind);
    _ = matches!(any(), TraceStepKind::Silence);
    _ = matches!(any(), Verdict::Exhausted);
    _ = matches!(any(), Verdict::KeyReused);
}

fn members_in_protocol() {
    use a3_protocol::access::{AccessEntries, AccessList};
    use a3_protocol::faults::{FaultDescription, FaultSet};
    use a3_protocol::listing::{
        Coverage, ListedKey, ListingMachine, ListingState, ScanPageBuilder, ScanStep,
    };
    use a3_protocol::peers::gossip::Membership;
    use a3_protocol::peers::health::PeerHealth;
    use a3_protocol::peers::health_view::ClusterHealthView;
    use a3_protocol::peers::latency::LatencyWindow;
    use a3_protocol::peers::median_clock::{Median, MedianClock};
    use a3_protocol::peers::round_trip::RoundTrip;
    use a3_protocol::peers::service::{ChangeCost, ServiceLevel, StopCost};
    use a3_protocol::quorum::{
        ImportMachine, ImportState, ReadMachine, Replies, Reply, WriteMachine,
    };
    use a3_protocol::register::ProposerMachine;
    use a3_protocol::repair::handoff::HandoffSchedule;
    use a3_protocol::repair::missed_floors::ReportedFloors;
    use a3_protocol::repair::purge::{PurgeAction, RegisterRetention};
    use a3_protocol::repair::rollback::DiskMarkTracker;
    use a3_protocol::replica::HintDecision;
    use a3_protocol::topology::bootstrap::{BootstrapMachine, JoinMode};
    use a3_protocol::topology::change::InvalidChange;
    use a3_protocol::topology::consensus::VoteRound;
    use a3_protocol::topology::recovery::MemberCondition;
    use a3_protocol::topology::ring::{Placement, SlotHealth};
    use a3_protocol::topology::slot_sources::SlotSources;
    use a3_protocol::topology::spread::SlotDistribution;
    use a3_protocol::watch::{WatchGone, WatchMachine};

    _ = AccessEntries::of;
    _ = AccessList::check_room;
    _ = AccessList::check_room_for_all;
    _ = AccessList::judge;
    _ = AccessList::only(any(), std::iter::empty());
    _ = AccessList::as_known;
    _ = BootstrapMachine::announced;
    _ = BootstrapMachine::answered;
    _ = BootstrapMachine::failed;
    _ = BootstrapMachine::member_heard;
    _ = BootstrapMachine::heard;
    _ = BootstrapMachine::keep_failures_at;
    _ = BootstrapMachine::alone_after;
    _ = BootstrapMachine::ready;
    _ = BootstrapMachine::waiting;
    _ = BootstrapMachine::addresses(any(), std::iter::empty());
    _ = BootstrapMachine::expire;
    _ = BootstrapMachine::members;
    _ = BootstrapMachine::reply_to;
    _ = ChangeCost::of(any(), any(), |_| any());
    _ = ClusterHealthView::sick;
    _ = ClusterHealthView::sicknesses;
    _ = ClusterHealthView::of;
    _ = ClusterHealthView::has;
    _ = ClusterHealthView::slowness_ms;
    _ = Coverage::of(any(), |_| any());
    _ = DiskMarkTracker::receive_passed_on;
    _ = DiskMarkTracker::to_pass_on;
    _ = DiskMarkTracker::remembered;
    _ = DiskMarkTracker::is_compared;
    _ = DiskMarkTracker::is_any_compared;
    _ = FaultDescription::<u16>::of_cuts;
    _ = FaultSet::is_clear;
    _ = FaultSet::clock_ms;
    _ = FaultSet::names;
    _ = FaultSet::set_clock;
    _ = FaultSet::set_disk;
    _ = HandoffSchedule::ended;
    _ = HandoffSchedule::start;
    _ = HandoffSchedule::reset;
    _ = HandoffSchedule::next_ms;
    _ = ImportMachine::failed;
    _ = ImportMachine::disks_full;
    _ = ImportMachine::on_silence;
    _ = ImportMachine::on_write;
    _ = ImportMachine::on_hint;
    _ = JoinMode::check_granted;
    _ = LatencyWindow::LOOKS;
    _ = ListedKey::lacks_huge_value;
    _ = ListingMachine::on_answer;
    _ = ListingMachine::missing;
    _ = ListingMachine::failed;
    _ = ListingMachine::on_silence;
    _ = Median::surely_off_by_ms;
    _ = Median::off_by_ms;
    _ = MedianClock::heard;
    _ = MedianClock::unheard;
    _ = MedianClock::is_compared;
    _ = MedianClock::confirms;
    _ = MedianClock::ahead_of_ms;
    _ = Membership::set_info;
    _ = Membership::expect_members;
    _ = PeerHealth::is_in_doubt;
    _ = PeerHealth::timeout_with_spare;
    _ = Placement::kept;
    _ = Placement::needed;
    _ = Placement::is_covered_by(any(), |_| any());
    _ = ProposerMachine::on_answer;
    _ = ProposerMachine::prepare_kept;
    _ = ProposerMachine::ballots;
    _ = ProposerMachine::required;
    _ = ProposerMachine::continue_above;
    _ = ProposerMachine::has_made_record;
    _ = ProposerMachine::current;
    _ = ProposerMachine::write;
    _ = ProposerMachine::move_to;
    _ = ProposerMachine::proposed_by;
    _ = ProposerMachine::on_written;
    _ = ReadMachine::on_answer;
    _ = ReadMachine::knowing;
    _ = ReadMachine::failed;
    _ = ReadMachine::up_to_date;
    _ = ReadMachine::on_silence;
    _ = RegisterRetention::keeps;
    _ = Replies::<()>::given;
    _ = Replies::<()>::given_and_failed;
    _ = Replies::<()>::awaits;
    _ = Reply::<()>::failed;
    _ = ReportedFloors::transferred;
    _ = ReportedFloors::missed(any(), any(), any(), |_| any());
    _ = RoundTrip::forget;
    _ = RoundTrip::is_in_doubt;
    _ = ScanPageBuilder::tell;
    _ = ScanPageBuilder::cut;
    _ = ServiceLevel::in_time;
    _ = ServiceLevel::allowed;
    _ = ServiceLevel::of;
    _ = SlotDistribution::of;
    _ = SlotSources::to_rebuild;
    _ = SlotSources::to_catch_up;
    _ = StopCost::of(any(), any(), |_| any());
    _ = VoteRound::outbid;
    _ = WatchMachine::place;
    _ = WatchMachine::keep_repeats;
    _ = WatchMachine::take_repeats;
    _ = WatchMachine::reports;
    _ = WatchMachine::uncovered;
    _ = WatchMachine::is_covered;
    _ = WatchMachine::busy_members;
    _ = WatchMachine::has_passed;
    _ = WatchMachine::move_to;
    _ = WatchMachine::reported_mut;
    _ = WriteMachine::lacks_only_room;
    _ = WriteMachine::failed;
    _ = WriteMachine::ask_overloaded_again;
    _ = WriteMachine::ordered;
    _ = WriteMachine::is_open;
    _ = WriteMachine::copies;
    _ = WriteMachine::hinted;
    _ = WriteMachine::is_new;
    _ = WriteMachine::disks_full;
    _ = WriteMachine::on_silence;
    _ = WriteMachine::on_write;
    _ = WriteMachine::on_hint;
    _ = WriteMachine::move_to;

    _ = matches!(any(), HintDecision::Kept);
    _ = matches!(any(), ImportState::Differs);
    _ = matches!(any(), InvalidChange::Nothing);
    _ = matches!(any(), InvalidChange::TooMany);
    _ = matches!(any(), InvalidChange::Exhausted);
    _ = matches!(any(), InvalidChange::Recovery);
    _ = matches!(any(), JoinMode::Later);
    _ = matches!(any(), ListingState::Met);
    _ = matches!(any(), MemberCondition::Whole);
    _ = matches!(any(), PurgeAction::Nothing);
    _ = matches!(any(), Reply::<()>::Silent);
    _ = matches!(any(), Reply::<()>::Hung);
    _ = matches!(any(), ScanStep::On);
    _ = matches!(any(), ServiceLevel::Nothing);
    _ = matches!(any(), ServiceLevel::Reads);
    _ = matches!(any(), ServiceLevel::Writes);
    _ = matches!(any(), ServiceLevel::Hints);
    _ = matches!(any(), SlotHealth::StoodIn);
    _ = matches!(any(), WatchGone::Foreign);
}

fn members_in_ports() {
    use a3_ports::{ChangeLog, LeafContents, ValuePool};

    _ = ChangeLog::grown;
    _ = ChangeLog::forget;
    _ = ChangeLog::all;
    _ = ChangeLog::limit_to;
    _ = LeafContents::suspects;
    _ = ValuePool::hold;
}

fn members_in_node() {
    use a3_node::Node;
    use a3_node::access::{AccessError, AccessTokens};
    use a3_node::clock::NodeClock;
    use a3_node::kv::batch::BatchError;
    use a3_node::kv::conditional::ConditionalWrites;
    use a3_node::kv::coordinator::{Coordinator, SkipReason};
    use a3_node::kv::import::LineRefusal;
    use a3_node::kv::request::{FailureKind, ReadPurpose};
    use a3_node::listing::Lister;
    use a3_node::parts::NodeParts;
    use a3_node::peers::gossip::Gossip;
    use a3_node::report::RingView;
    use a3_node::report::repair::RepairRefused;
    use a3_node::report::self_report::SelfReport;
    use a3_node::shared::directory::MemberDirectory;
    use a3_node::shared::event_log::EventLog;
    use a3_node::shared::health::PeerHealthTable;
    use a3_node::shared::latest::Latest;
    use a3_node::shared::routing::Routing;
    use a3_node::topology::bootstrap::Bootstrap;
    use a3_node::topology::change::ChangeFailure;
    use a3_node::topology::consensus::TopologyConsensus;
    use a3_node::trace::Recorder;
    use a3_node::watch::Watches;

    _ = AccessTokens::ended;
    _ = AccessTokens::list_of_all;
    _ = Bootstrap::waiting;
    _ = Bootstrap::answer;
    _ = ConditionalWrites::answer;
    _ = ConditionalWrites::retire;
    _ = Coordinator::requests;
    EventLog::note(any(), any(), any(), "");
    _ = EventLog::after;
    _ = FailureKind::is_answer;
    _ = Gossip::answer_node_info;
    _ = Gossip::refresh;
    Latest::<()>::change(any(), |_| any());
    _ = Lister::answer;
    _ = Lister::page;
    _ = Lister::complete;
    _ = MemberDirectory::all;
    _ = MemberDirectory::count;
    _ = Node::get_new(any(), any(), any(), |_| any(), any());
    _ = Node::get_waiting(any(), any(), any);
    _ = Node::start_again;
    _ = Node::replaced;
    _ = Node::was_transient;
    _ = Node::stop_check;
    _ = Node::present_ms;
    _ = Node::abort;
    _ = Node::plan;
    _ = Node::recovery;
    _ = Node::needs_admin;
    _ = Node::complete_page;
    _ = NodeClock::middle;
    _ = NodeClock::among;
    _ = NodeClock::is_compared;
    _ = NodeClock::compare;
    _ = NodeClock::present_ms;
    _ = NodeClock::keep_reserved;
    _ = NodeClock::unheard;
    _ = NodeClock::check_wall;
    _ = NodeClock::follow;
    _ = NodeClock::is_wrong;
    _ = NodeClock::ahead_of_ms;
    _ = NodeClock::skewed_by_ms;
    _ = NodeClock::hybrid_ahead_ms;
    _ = NodeParts::ask;
    _ = NodeParts::ask_at;
    _ = NodeParts::jittered;
    _ = NodeParts::missed_slots;
    _ = PeerHealthTable::picture;
    _ = PeerHealthTable::returns;
    _ = PeerHealthTable::gossip;
    _ = PeerHealthTable::answered;
    _ = PeerHealthTable::is_frozen;
    _ = PeerHealthTable::timeout_with_spare;
    _ = PeerHealthTable::is_in_doubt;
    _ = PeerHealthTable::down_for;
    _ = Recorder::respond;
    _ = RingView::spread;
    _ = Routing::introduce;
    _ = Routing::epoch_without;
    _ = Routing::adopt_after;
    _ = SelfReport::info;
    _ = TopologyConsensus::answer_vote;
    _ = TopologyConsensus::answer_replace;
    _ = Watches::answer;
    _ = Watches::begin;
    _ = Watches::wait(any(), any(), any(), any(), |_| any(), any, || async { any() });

    _ = matches!(any(), AccessError::Unknown);
    _ = matches!(any(), AccessError::Unconfirmed);
    _ = matches!(any(), BatchError::Late);
    _ = matches!(any(), BatchError::Full);
    _ = matches!(any(), ChangeFailure::None);
    _ = matches!(any(), FailureKind::Exhausted);
    _ = matches!(any(), FailureKind::KeyReused);
    _ = matches!(any(), LineRefusal::EndTooFar);
    _ = matches!(any(), LineRefusal::Differs);
    _ = matches!(any(), LineRefusal::CountNeedsAdmin);
    _ = matches!(any(), ReadPurpose::Part);
    _ = matches!(any(), ReadPurpose::Copies);
    _ = matches!(any(), RepairRefused::TooMany);
    _ = matches!(any(), SkipReason::Changed);
}

fn members_in_storage() {
    use a3_storage::{BatchError, Engine, Mutation, SqliteStore};

    _ = Engine::save_sums;
    _ = SqliteStore::read_values;
    _ = SqliteStore::observe;

    _ = matches!(any(), BatchError::Full);
    _ = matches!(any(), BatchError::FullInCommit);
    _ = matches!(any(), Mutation::DropOldCopies);
}

fn members_in_timeline() {
    use a3_timeline::recording::{Excerpt, Recorder};

    _ = Excerpt::of;
    _ = Recorder::request;
    _ = Recorder::response;
    _ = Recorder::response_dropped;
}

fn members_in_security() {
    use a3::security::{
        CaError, CertificateError, ClusterCa, HandshakeError, OperatorCertificate, TokenSigner,
    };

    _ = ClusterCa::tokens;
    _ = OperatorCertificate::expires;
    _ = TokenSigner::claims_of;

    // A constant is a valid pattern only if its type derives `PartialEq`, which these enums cannot
    // do because they contain an `io::Error`.
    _ = CaError::Foreign;
    _ = CaError::OtherKey;
    _ = CertificateError::OtherKey;
    _ = HandshakeError::OtherInstance;
}

fn members_in_other_modules() {
    _ = a3::config::table::SettingKind::expected;
    _ = a3::rest::problem::SomeKeys::names;
}

fn trait_methods() {
    _ = <dyn a3::http::DevPanel>::ask;
    _ = <dyn a3::http::DevPanel>::take_drop;
    _ = <dyn a3_ports::PeerHandler>::hear_clock;
    _ = <dyn a3_ports::HashTreeStore>::recount;
    _ = <dyn a3_ports::HashTreeStore>::set_aside;
    _ = <dyn a3_ports::HintStore>::forget_hints;
    _ = <dyn a3_ports::NodeStateStore>::mark;
    _ = <dyn a3_ports::NodeStateStore>::save_proposal;
    _ = <dyn a3_ports::NodeStateStore>::release_clock;
    _ = <dyn a3_ports::NodeStateStore>::proposal;
    _ = <dyn a3_ports::PurgeStore>::greatest_tombstone;
    _ = <dyn a3_ports::RecordStore>::failed;
    _ = <dyn a3_ports::RecordStore>::expire_due;
    _ = <dyn a3_ports::TransferStore>::drop_covered;
    _ = <dyn a3_protocol::repair::hashtree::SlotSums>::leaves;
    _ = <dyn a3_protocol::repair::hashtree::SlotSums>::slot;
}
