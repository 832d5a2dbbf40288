//! Tests of repair calls over real sockets: refusals, invalid messages and concurrent gossip.

use a3_ports::{Destination, Peers};
use a3_types::{
    ChunkHashes, CompareDepth, Digest, Leaf, LeafComparison, LeafEntry, LeafSet, Slot, SlotSet,
    Span, Token,
};
use tokio::time::Instant;

use super::*;

const TWO: NodeNum = NodeNum(2);

fn generous_deadline() -> Instant {
    Instant::now() + TIMEOUT
}

fn digests() -> PeerRequest {
    PeerRequest::GetChunkHash {
        epoch: Epoch(3),
        left_out: [Slot(9)].into_iter().collect(),
        spans: vec![Span::ALL],
    }
}

fn list(entries: usize) -> PeerRequest {
    let version = Version::plain(Hlc(5), WriterId(1));
    let held = vec![LeafEntry { token: Token(0x3f00 << 48), version, checksum: 7 }; entries];
    let epoch = Epoch(3);
    let slot = Slot(0x3f);
    let leaves = vec![Leaf(0x3f00)];
    PeerRequest::FetchRange(LeafComparison {
        epoch,
        slot,
        leaves,
        held,
        names_only: false,
        up_to: None,
    })
}

fn page(after: Option<Key>) -> PeerRequest {
    PeerRequest::FetchSlot { epoch: Epoch(3), slot: Slot(0x3f), leaves: LeafSet::ALL, after }
}

fn converge() -> PeerRequest {
    PeerRequest::Converge { with: NodeNum(3), look: CompareDepth::Deep }
}

fn hashes(digests: usize) -> PeerReply {
    PeerReply::ChunkHashes(ChunkHashes {
        left_out: SlotSet::NONE,
        digests: vec![Digest(7); digests],
    })
}

/// Returns two nodes. The second one listens, and the first one knows it.
fn pair() -> (Arc<Node>, Arc<Node>, TestServer, Arc<MeshPeers>) {
    let one = Node::new(1, 9);
    let two = Node::new(2, 9);
    let server = TestServer::start(&two, None);
    let peers = peers(&one, Options { bytes_in_flight_max: 4 * 1024 * 1024, ..Options::default() });
    peers.set_peer(TWO, two.header.instance, &server.address_string());
    (one, two, server, peers)
}

#[tokio::test]
async fn failures_return_distinct_errors() {
    let (_one, two, _server, peers) = pair();
    let send = |request| peers.call(Destination::Member(TWO), request, generous_deadline());
    for request in [digests(), list(1), page(None), converge()] {
        for error in [PeerError::Overloaded, PeerError::Refused("not ready".into())] {
            *two.call_result.lock() = Err(error.clone());
            assert_eq!(send(request.clone()).await, Err(error));
        }
    }

    let is_protocol_error =
        |answer: &Result<PeerReply, PeerError>| matches!(answer, Err(PeerError::Protocol(_)));
    *two.call_result.lock() = Ok(hashes(15));
    assert!(is_protocol_error(&send(digests()).await), "an invalid reply");

    two.calls.lock().clear();
    let mixed = vec![Span::chunk(1), Span::from_slot(Slot(1))];
    let invalid =
        PeerRequest::GetChunkHash { epoch: Epoch(3), left_out: SlotSet::NONE, spans: mixed };
    assert!(is_protocol_error(&send(invalid).await), "an invalid request");
    assert!(two.calls.lock().is_empty(), "it never arrives");

    two.mute.store(true, Ordering::SeqCst);
    let late =
        peers.call(Destination::Member(TWO), digests(), Instant::now() + Duration::from_millis(50));
    assert_eq!(late.await, Err(PeerError::TimedOut));
}

#[tokio::test]
async fn calls_over_byte_limit_fail_but_gossip_passes() {
    let (_one, two, _server, peers) = pair();
    two.mute.store(true, Ordering::SeqCst);
    let spawn_call = |request| {
        let peers = peers.clone();
        let waiting =
            async move { peers.call(Destination::Member(TWO), request, generous_deadline()).await };
        tokio::runtime::Handle::current().spawn(waiting)
    };

    let waiting = [spawn_call(list(1)), spawn_call(list(1)), spawn_call(page(None))];
    wait_until("all arrived", || two.calls.lock().len() == 3).await;
    let rejected = peers.call(Destination::Member(TWO), list(1), generous_deadline()).await;
    assert_eq!(rejected, Err(PeerError::Overloaded), "a fourth reply of 1 MiB exceeds the limit");

    two.mute.store(false, Ordering::SeqCst);
    let gossip = peers.call(
        Destination::Member(TWO),
        PeerRequest::Gossip(vec![1u8].into()),
        generous_deadline(),
    );
    assert_eq!(gossip.await, Ok(PeerReply::Done));
    for call in waiting {
        call.abort();
    }
}
