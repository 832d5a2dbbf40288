//! Generators and validation tests for node and cluster messages.

use a3_ports::{Announcement, InfoVersion, NodeInfo, NodeState};
use a3_types::limits::{GOSSIP_PACKET_BYTES_MAX, WEIGHT_MAX};
use a3_types::{
    BackupNote, CatchUpStatus, Degradation, DiskReport, FeatureLevel, HealthReport, Hlc,
    PeerRoundTrip, Slot, Vote, Warning, WarningCause,
};
use bytes::Bytes;

use super::*;

fn announcement() -> impl Strategy<Value = Announcement> {
    let member = (node(), instance(), prop::option::of("[a-z]{0,64}"), 0..=WEIGHT_MAX);
    (member, ["[!-~]{0,99}", "[!-~]{0,99}"], any::<(u16, u8)>()).prop_map(
        |((node, instance, zone, weight), [mesh_address, http_address], (cluster_size, rf))| {
            Announcement {
                node,
                instance,
                zone,
                weight,
                mesh_address,
                http_address,
                cluster_size,
                rf,
                features: FeatureLevel::SUPPORTED,
            }
        },
    )
}

fn info_version() -> impl Strategy<Value = InfoVersion> {
    (node(), instance(), any::<(u64, u64)>()).prop_map(|(node, instance, (generation, info))| {
        InfoVersion { node, instance, generation, info }
    })
}

fn node_info() -> impl Strategy<Value = NodeInfo> {
    let states =
        vec![NodeState::Starting, NodeState::Serving, NodeState::Draining, NodeState::Failed];
    let hints = prop::collection::vec((node(), any::<u64>(), any::<u64>()), 0..3);
    let parts = (
        info_version(),
        announcement(),
        prop::sample::select(states),
        "[ -~]{0,64}",
        epoch(),
        hints,
    );

    let distance = (node(), any::<(u32, bool)>()).prop_map(|(node, (ms, is_slow))| PeerRoundTrip {
        node,
        ms,
        is_slow,
    });
    let sicknesses = prop::sample::subsequence(Degradation::ALL.to_vec(), 0..3);
    let health = (sicknesses, prop::collection::vec(distance, 0..3))
        .prop_map(|(sicknesses, distances)| HealthReport { sicknesses, distances });

    (parts, any::<[u64; 3]>(), any::<Option<u64>>(), health).prop_map(
        |(
            (stamp, member, state, program, epoch, hints),
            [keys, bytes, requests_per_second],
            p99_us,
            health,
        )| NodeInfo {
            prefix_rules: Some(7),
            warnings: [
                WarningCause::Crashes.into(),
                Warning { cause: WarningCause::TokenRevoked, token: Some("shop".into()) },
            ]
            .into(),
            last_backup: Some(BackupNote { version: keys, finished_ms: p99_us }),
            stamp,
            mesh_address: member.mesh_address,
            http_address: member.http_address,
            zone: member.zone,
            weight: member.weight,
            state,
            program,
            epoch,
            keys,
            bytes,
            hints,
            requests_per_second,
            p99_us,
            health,
            features: FeatureLevel::SUPPORTED,
        },
    )
}

fn disk_report() -> impl Strategy<Value = DiskReport> {
    let marks = prop::collection::vec((instance(), any::<u64>()), 0..3);
    let floor = any::<(u8, u64)>().prop_map(|(slot, written)| (Slot(slot), Hlc(written)));
    (node(), instance(), epoch(), marks, prop::collection::vec(floor, 0..3)).prop_map(
        |(node, instance, epoch, marks, floors)| DiskReport {
            node,
            instance,
            epoch,
            marks,
            floors,
        },
    )
}

pub(super) fn exchange() -> impl Strategy<Value = (PeerRequest, PeerReply)> {
    let topology = || (1u16..4).prop_map(|members| Arc::new(topology(members)));
    let [current, voted, replaced, announced] = [(); 4].map(|()| prop::option::of(topology()));
    let gossip = prop::collection::vec(any::<u8>(), 0..99)
        .prop_map(|packet| PeerRequest::Gossip(packet.into()));
    let lists = prop::collection::vec(any::<u8>(), 0..99).prop_map(Bytes::from);
    let [caller_digest, known] = [(); 2].map(|()| prop::collection::vec(info_version(), 0..3));
    let status =
        (any::<[u64; 3]>(), any::<bool>(), 0..=256u64, 0..=256u64, prop::option::of(".{1,99}"));

    prop_oneof![
        gossip.prop_map(|request| (request, PeerReply::Done)),
        topology().prop_map(|topology| (PeerRequest::Found { topology }, PeerReply::Done)),
        topology().prop_map(|topology| (PeerRequest::Founded { topology }, PeerReply::Done)),
        (any::<(u64, bool, bool)>(), lists.clone(), lists).prop_map(|(more, sent, list)| {
            let (digest, partial, unreliable) = more;
            let request = PeerRequest::Access { digest, list: sent, partial };
            (request, PeerReply::Access { list, unreliable })
        }),
        (disk_report(), disk_report()).prop_map(|(ours, theirs)| {
            (PeerRequest::DiskReport(ours), PeerReply::DiskReport(theirs))
        }),
        current.prop_map(|topology| (PeerRequest::Topology, PeerReply::Topology { topology })),
        (caller_digest, prop::collection::vec(node_info(), 0..3), known).prop_map(
            |(caller_digest, infos, digest)| (
                PeerRequest::NodeInfo { digest: caller_digest },
                PeerReply::NodeInfo { infos, digest }
            )
        ),
        (announcement(), announced, prop::collection::vec(announcement(), 0..3)).prop_map(
            |(ours, topology, heard)| (
                PeerRequest::Announce(ours),
                PeerReply::Announced { topology, heard }
            )
        ),
        (epoch(), announcement(), prop::collection::vec(instance(), 0..3), replaced).prop_map(
            |(epoch, newcomer, succeeds, topology)| {
                (
                    PeerRequest::Replace { epoch, newcomer, succeeds },
                    PeerReply::Replaced { topology },
                )
            }
        ),
        (epoch(), register::ballot(), voted).prop_map(|(epoch, ballot, proposal)| {
            let accepted = proposal.as_ref().map(|topology| (ballot, (**topology).clone()));
            let vote = Vote { epoch, promised: ballot, accepted };
            (PeerRequest::Vote { epoch, ballot, proposal }, PeerReply::Voted(Box::new(vote)))
        }),
        (epoch(), status).prop_map(
            |(epoch, ([keys, bytes, hints], caught_up, one, other, stuck))| {
                let slots = one.max(other);
                let done = one.min(other);
                let hinted_slots = Slot::all().take(done as usize % 3).collect();
                let status = CatchUpStatus {
                    slots,
                    done,
                    caught_up,
                    keys,
                    bytes,
                    hints,
                    hinted_slots,
                    stuck,
                };
                (PeerRequest::CatchUp { epoch }, PeerReply::CaughtUp(status))
            }
        ),
    ]
}

#[test]
fn messages_over_limits_are_rejected() {
    let packet =
        |bytes: usize| proto::GossipRequest { header: None, packet: vec![0; bytes].into() };
    assert!(packet(GOSSIP_PACKET_BYTES_MAX).read().is_ok());
    assert!(packet(GOSSIP_PACKET_BYTES_MAX + 1).read().is_err());

    let read = |announcement| {
        proto::AnnounceRequest { header: None, announcement: Some(announcement) }.read()
    };
    let valid = || proto::Announcement { instance: vec![1; 16].into(), ..Default::default() };
    let long = "x".repeat(256);
    assert!(read(valid()).is_ok());
    for announcement in [
        proto::Announcement { mesh_address: long.clone(), ..valid() },
        proto::Announcement { http_address: long.clone(), ..valid() },
        proto::Announcement { zone: Some(long), ..valid() },
        proto::Announcement { weight: WEIGHT_MAX + 1, ..valid() },
        proto::Announcement { cluster_size: 65_536, ..valid() },
        proto::Announcement { rf: 256, ..valid() },
    ] {
        assert!(read(announcement.clone()).is_err(), "{announcement:?}");
    }

    let invalid = proto::FoundRequest { header: None, topology: "{}".into(), committed: true };
    assert!(invalid.read().is_err());
}
