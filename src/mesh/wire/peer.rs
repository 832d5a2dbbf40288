//! Messages about nodes and their cluster.

use a3_ports::{Announcement, InfoVersion, NodeInfo, NodeState, PeerReply, PeerRequest};
use a3_types::limits::{
    ACCESS_TOKEN_NAME_BYTES_MAX, ADDRESS_BYTES_MAX, GOSSIP_PACKET_BYTES_MAX, MEMBERS_MAX,
    WARNED_TOKENS_MAX, WEIGHT_MAX, ZONE_BYTES_MAX,
};
use a3_types::{
    BackupNote, CatchUpStatus, Degradation, DiskReport, Epoch, HealthReport, Hlc, InstanceId,
    NodeNum, PeerRoundTrip, Slot, Warning, WarningCause, Warnings,
};

use super::Malformed;
use super::proto::{self, disk_report, info};
use super::value::{
    CallMessage, WireValue, calls, enumeration, message, read, replica_replies, required,
    wrong_call_error,
};

/// Maximum length of a node's version string, in bytes.
const VERSION_STRING_BYTES_MAX: usize = 64;
/// Maximum number of warnings in a status report, which leaves room for new causes.
const WARNINGS_MAX: usize = 2 * WARNED_TOKENS_MAX;
/// Maximum length of the message that explains why a slot transfer is stuck, in bytes.
const STUCK_REASON_BYTES_MAX: usize = 1024;

// ------------------------------------------------------------------------------------------ values

message!(proto::Announcement {
    node,
    instance,
    zone if zone.as_ref().is_none_or(|zone| zone.len() <= ZONE_BYTES_MAX),
    weight if weight <= WEIGHT_MAX,
    mesh_address if mesh_address.len() <= ADDRESS_BYTES_MAX,
    http_address if http_address.len() <= ADDRESS_BYTES_MAX,
    cluster_size,
    rf,
    features
} = Announcement);
message!(proto::Info {
    stamp,
    mesh_address if mesh_address.len() <= ADDRESS_BYTES_MAX,
    http_address if http_address.len() <= ADDRESS_BYTES_MAX,
    zone if zone.as_ref().is_none_or(|zone| zone.len() <= ZONE_BYTES_MAX),
    weight if weight <= WEIGHT_MAX,
    state,
    program if program.len() <= VERSION_STRING_BYTES_MAX,
    epoch,
    keys,
    bytes,
    hints,
    requests_per_second,
    p99_us,
    features,
    health,
    prefix_rules,
    warnings if warnings.len() <= WARNINGS_MAX,
    last_backup
} = NodeInfo);
message!(proto::BackupNote { version, finished_ms } = BackupNote);
message!(proto::health::Distance { node, ms, is_slow } = PeerRoundTrip);

impl WireValue<Vec<proto::Warning>> for Warnings {
    fn into_wire(self) -> Vec<proto::Warning> {
        let encode =
            |Warning { cause, token }| proto::Warning { cause: cause.as_str().into(), token };
        self.into_iter().map(encode).collect()
    }

    fn from_wire(wire: Vec<proto::Warning>) -> Result<Self, Malformed> {
        let mut tokens = wire.iter().filter_map(|warning| warning.token.as_ref());
        if tokens.any(|name| name.len() > ACCESS_TOKEN_NAME_BYTES_MAX) {
            return Err("the name of a token is too long".into());
        }

        let decode = |proto::Warning { cause, token }| {
            Some(Warning { cause: WarningCause::parse(&cause)?, token })
        };
        Ok(wire.into_iter().filter_map(decode).collect())
    }
}

impl WireValue<Option<proto::Health>> for HealthReport {
    fn into_wire(self) -> Option<proto::Health> {
        let sicknesses =
            self.sicknesses.iter().map(|degradation| degradation.as_str().into()).collect();
        Some(proto::Health { sicknesses, distances: self.distances.into_wire() })
    }

    fn from_wire(wire: Option<proto::Health>) -> Result<Self, Malformed> {
        let proto::Health { sicknesses, distances } = wire.unwrap_or_default();
        if distances.len() > MEMBERS_MAX {
            return Err("the health report lists round-trip times for too many peers".into());
        }

        let is_reported =
            |known: &Degradation| sicknesses.iter().any(|name| name == known.as_str());
        let sicknesses = Degradation::ALL.into_iter().filter(is_reported).collect();
        Ok(Self { sicknesses, distances: read("distances", distances)? })
    }
}

message!(proto::InfoStamp { node, instance, generation, info } = InfoVersion);
message!(proto::HintsOwed { target, count, bytes } = (NodeNum, u64, u64): (target, count, bytes));
enumeration!(info::State { Starting, Serving, Draining, Failed } = NodeState);
message!(proto::DiskReport {
    node,
    instance,
    epoch,
    marks if marks.len() <= MEMBERS_MAX,
    floors if floors.len() <= Slot::COUNT
} = DiskReport);
message!(disk_report::Mark { instance, mark } = (InstanceId, u64): (instance, mark));
message!(disk_report::FloorTime { slot, written } = (Slot, Hlc): (slot, written));
required!(proto::Announcement = Announcement, proto::InfoStamp = InfoVersion);
required!(proto::DiskReport = DiskReport);
message!(proto::CatchUpReply {
    slots if slots <= Slot::COUNT as u64,
    done if done <= slots,
    caught_up,
    keys,
    bytes,
    hints,
    hinted_slots,
    stuck if stuck.len() <= STUCK_REASON_BYTES_MAX,
    ..Default::default()
} = CatchUpStatus);

// ------------------------------------------------------------------------------------------- calls

calls! {
    GossipRequest { packet if packet.len() <= GOSSIP_PACKET_BYTES_MAX } =
        PeerRequest::Gossip(packet);
    NodeInfoRequest { digest } = PeerRequest::NodeInfo { digest };
    TopologyRequest {} = PeerRequest::Topology {};
    DiskReportRequest { report } = PeerRequest::DiskReport(report);
    AnnounceRequest { announcement } = PeerRequest::Announce(announcement);
    ReplaceRequest { epoch, newcomer, succeeds } =
        PeerRequest::Replace { epoch, newcomer, succeeds };
    VoteRequest { epoch, ballot, proposal } = PeerRequest::Vote { epoch, ballot, proposal };
    AccessRequest { digest, list, partial } = PeerRequest::Access { digest, list, partial };
    CatchUpRequest { epoch } = PeerRequest::CatchUp { epoch };

    GossipReply {} = PeerReply::Done {};
    NodeInfoReply { infos, digest } = PeerReply::NodeInfo { infos, digest };
    TopologyReply { topology } = PeerReply::Topology { topology };
    DiskReportReply { report } = PeerReply::DiskReport(report);
    AnnounceReply { topology, heard } = PeerReply::Announced { topology, heard };
    FoundReply {} = PeerReply::Done {};
    ReplaceReply { topology } = PeerReply::Replaced { topology };
    AccessReply { list, unreliable } = PeerReply::Access { list, unreliable };
    VoteReply { vote } = PeerReply::Voted(vote);
}
replica_replies! { CatchUpReply = CaughtUp after truncate_stuck_reason; }

fn truncate_stuck_reason(mut status: CatchUpStatus) -> CatchUpStatus {
    while let Some(stuck) =
        status.stuck.as_mut().filter(|stuck| stuck.len() > STUCK_REASON_BYTES_MAX)
    {
        stuck.pop();
    }
    status
}

impl CallMessage for proto::FoundRequest {
    type Value = PeerRequest;

    fn write(request: PeerRequest) -> Result<Self, Malformed> {
        let committed = matches!(request, PeerRequest::Founded { .. });
        let (PeerRequest::Found { topology } | PeerRequest::Founded { topology }) = request else {
            return Err(wrong_call_error(&request));
        };
        Ok(Self { header: None, topology: topology.into_wire(), committed })
    }

    fn read(self) -> Result<PeerRequest, Malformed> {
        let topology = read("topology", self.topology)?;
        if self.committed {
            Ok(PeerRequest::Founded { topology })
        } else {
            Ok(PeerRequest::Found { topology })
        }
    }
}
