//! Tests of proposals that are sent on a link's stream.

use a3_ports::Peers;
use a3_types::Verdict;

use super::propose::{TWO, call_two, peers_with_two, propose, proposed, spawn_call_two};
use super::*;

fn with_capacity_for(proposals_in_flight_max: usize) -> Options {
    Options { proposals_in_flight_max, ..Options::default() }
}

/// When this returns, the link is up, and the peer has read all earlier messages.
async fn read_from_two(peers: &MeshPeers) {
    wait_until("it is connected", || peers.is_connected(TWO)).await;
    let replies = CollectedReplies::new();
    peers.send(TWO, read("k"), replies.reply_to(0));
    replies.wait_for(0).await.unwrap();
}

struct LinkedNodes {
    _one: Arc<Node>,
    two: Arc<Node>,
    peers: Arc<MeshPeers>,
}

async fn linked(sender_capacity: usize, receiver_capacity: usize) -> (LinkedNodes, TestServer) {
    let one = Node::new(1, 9);
    let two = Node::new(2, 9);
    *two.call_result.lock() = Ok(proposed(Verdict::Conflict));
    let server = TestServer::with(&two, None, with_capacity_for(receiver_capacity));
    let peers = peers_with_two(&one, &server.address_string(), with_capacity_for(sender_capacity));
    read_from_two(&peers).await;
    (LinkedNodes { _one: one, two, peers }, server)
}

#[tokio::test]
async fn verdicts_and_errors_return_unchanged() {
    let (nodes, _server) = linked(1, 1).await;
    let errors = [PeerError::Overloaded, PeerError::Refused("not ready".into()), PeerError::Lost];
    for result in errors.into_iter().map(Err).chain([Ok(proposed(Verdict::Conflict))]) {
        *nodes.two.call_result.lock() = result.clone();
        assert_eq!(call_two(&nodes.peers, propose(3)).await, result);
    }

    *nodes.two.call_result.lock() = Ok(PeerReply::Done);
    assert_eq!(call_two(&nodes.peers, propose(3)).await, Err(PeerError::Lost));
}

/// These limits apply only to the stream, so the refusal also proves that proposals use it.
#[tokio::test]
async fn flood_of_proposals_leaves_requests_and_calls_free() {
    for (sender_capacity, receiver_capacity) in [(8, 100), (100, 8)] {
        let (nodes, _server) = linked(sender_capacity, receiver_capacity).await;
        let LinkedNodes { two, peers, .. } = &nodes;

        two.mute.store(true, Ordering::SeqCst);
        let _waiting: Vec<_> = (0..8).map(|_| spawn_call_two(peers, propose(3))).collect();
        wait_until("all arrived", || two.calls.lock().len() == 8).await;
        assert_eq!(call_two(peers, propose(3)).await, Err(PeerError::Overloaded));

        read_from_two(peers).await;
        two.mute.store(false, Ordering::SeqCst);
        assert_eq!(call_two(peers, propose(20_000)).await, Ok(proposed(Verdict::Conflict)));
        assert_eq!(two.calls.lock().len(), 9);
    }
}

#[tokio::test]
async fn lost_link_loses_proposal_without_retry() {
    let (nodes, server) = linked(1, 1).await;
    let LinkedNodes { two, peers, .. } = &nodes;
    let address = server.address;
    two.mute.store(true, Ordering::SeqCst);
    let waiting = spawn_call_two(peers, propose(3));
    wait_until("it arrived", || two.calls.lock().len() == 1).await;

    server.kill();
    assert_eq!(waiting.await.unwrap(), Err(PeerError::Lost));

    two.mute.store(false, Ordering::SeqCst);
    let _restarted = TestServer::start(two, Some(address));
    read_from_two(peers).await;
    assert_eq!(call_two(peers, propose(4)).await, Ok(proposed(Verdict::Conflict)));
    assert_eq!(*two.calls.lock(), [propose(3), propose(4)]);
}

#[tokio::test]
async fn abandoned_proposal_frees_its_capacity_at_both_ends() {
    let (nodes, _server) = linked(1, 1).await;
    let LinkedNodes { two, peers, .. } = &nodes;
    two.mute.store(true, Ordering::SeqCst);
    let waiting = spawn_call_two(peers, propose(3));
    wait_until("it arrived", || two.calls.lock().len() == 1).await;

    waiting.abort();
    assert!(waiting.await.is_err());

    read_from_two(peers).await;
    two.mute.store(false, Ordering::SeqCst);
    assert_eq!(call_two(peers, propose(4)).await, Ok(proposed(Verdict::Conflict)));
}
