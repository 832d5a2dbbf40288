//! Tests of voting, and of the instances that may replace a member.

use a3_ports::testing::ModelStore;
use a3_ports::{Announcement, StoreError};
use a3_protocol::topology::change::{self, TopologyRequest};
use a3_types::{FeatureLevel, Hlc, WriterId};
use uuid::Uuid;

use super::*;
use crate::testing::fakes::{FakeClock, FakePeers, FakeStore, new_disk, topology};
use crate::testing::parts::node_parts;

const NOW_MS: u64 = 1_700_000_000_000;

/// Returns member 1 of three, which cannot reach the others.
fn member(store: &Arc<ModelStore<FakeStore>>) -> Arc<TopologyConsensus> {
    let peers = FakePeers::new();
    let wall = FakeClock::at(NOW_MS);
    TopologyConsensus::new(&node_parts(peers, store, &wall, &Arc::default(), topology(1, 3, 3)))
}

fn newcomer(node: u16, instance: u128) -> Announcement {
    let listed = topology(1, 3, 3).member(NodeNum(2)).unwrap().clone();
    Announcement {
        node: NodeNum(node),
        instance: InstanceId(Uuid::from_u128(instance)),
        zone: None,
        weight: 1,
        mesh_address: listed.mesh_address,
        http_address: listed.http_address,
        cluster_size: 3,
        rf: 3,
        features: FeatureLevel::SUPPORTED,
    }
}

fn ballot(hlc: u64) -> Ballot {
    Ballot { hlc: Hlc(hlc), writer: WriterId(2) }
}

#[tokio::test(start_paused = true)]
async fn vote_is_stored_before_reply_and_survives_restart() {
    let disk = new_disk(1, 1);
    let n1 = member(&FakeStore::on(&disk));
    let reply = n1.handle_vote(Epoch(2), ballot(5), None).await;
    let Ok(PeerReply::Voted(vote)) = reply else { panic!("{reply:?}") };
    assert_eq!((vote.promised, disk.lock().vote.as_ref()), (ballot(5), Some(&*vote)));

    let restarted = member(&FakeStore::on(&disk));
    for lower in [ballot(4), ballot(5)] {
        let reply = restarted.handle_vote(Epoch(2), lower, None).await;
        assert_eq!(reply, Ok(PeerReply::Voted(vote.clone())), "the promise stays");
    }

    let proposal =
        Arc::new(consensus::with_replacement(&topology(1, 3, 3), &newcomer(2, 99)).unwrap());
    let lower = restarted.handle_vote(Epoch(2), ballot(4), Some(Arc::clone(&proposal))).await;
    assert_eq!(lower, Ok(PeerReply::Voted(vote)));

    restarted.handle_vote(Epoch(2), ballot(5), Some(Arc::clone(&proposal))).await.unwrap();
    let accepted = disk.lock().vote.as_ref().and_then(|vote| vote.accepted.clone());
    assert_eq!(accepted, Some((ballot(5), (*proposal).clone())));
}

#[tokio::test(start_paused = true)]
async fn vote_is_rejected_when_not_stored_or_not_for_next_epoch() {
    let store = FakeStore::new();
    let n1 = member(&store);
    for epoch in [0, 1, 3] {
        assert!(matches!(
            n1.handle_vote(Epoch(epoch), ballot(5), None).await,
            Err(PeerError::Refused(_))
        ));
    }

    store.fail_with(Some(StoreError::DiskFull));
    assert!(matches!(n1.handle_vote(Epoch(2), ballot(5), None).await, Err(PeerError::Refused(_))));
}

#[tokio::test(start_paused = true)]
async fn member_that_may_be_alive_is_not_replaced() {
    let n1 = member(&FakeStore::on(&new_disk(1, 1)));
    let itself = n1.handle_join_request(Epoch(1), newcomer(2, 2), Vec::new()).await;
    assert_eq!(itself, Ok(PeerReply::Replaced { topology: Some(topology(1, 3, 3)) }));

    for (node, succeeds) in [(2, Vec::new()), (1, vec![InstanceId(Uuid::from_u128(1))])] {
        let reply = n1.handle_join_request(Epoch(1), newcomer(node, 99), succeeds).await;
        assert_eq!(
            reply,
            Ok(PeerReply::Replaced { topology: None }),
            "n{node} may be alive, or receives the request"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn join_is_rejected_while_another_change_is_pending() {
    let n1 = member(&FakeStore::on(&new_disk(1, 1)));
    let joining =
        change::begin(&topology(1, 3, 3), &TopologyRequest::Join(newcomer(8, 98))).unwrap();
    n1.adopt(Arc::new(joining)).await;

    let reply = n1.handle_join_request(Epoch(2), newcomer(9, 99), Vec::new()).await;
    assert_eq!(
        reply,
        Err(PeerError::Refused("another topology change is in progress: n8 joins".into()))
    );
}

#[tokio::test(start_paused = true)]
async fn membership_request_changes_nothing_under_another_epoch() {
    let n1 = member(&FakeStore::on(&new_disk(1, 1)));
    let joining =
        change::begin(&topology(1, 3, 3), &TopologyRequest::Join(newcomer(8, 98))).unwrap();
    let aborted = change::abort(&joining).unwrap();
    n1.adopt(Arc::new(joining)).await;
    n1.adopt(Arc::new(aborted)).await;

    for epoch in [1, 2, 4] {
        for (node, succeeds) in [(8, Vec::new()), (2, vec![InstanceId(Uuid::from_u128(2))])] {
            let reply = n1.handle_join_request(Epoch(epoch), newcomer(node, 98), succeeds).await;
            assert_eq!(
                reply,
                Ok(PeerReply::Replaced { topology: None }),
                "n{node} under epoch {epoch}"
            );
        }
    }

    let current = n1.handle_join_request(Epoch(3), newcomer(8, 98), Vec::new());
    tokio::pin!(current);
    assert!(futures_util::poll!(&mut current).is_pending());
    assert!(n1.proposal_lock.try_lock().is_err(), "a request for the current epoch is proposed");
}
