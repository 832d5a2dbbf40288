//! Tests of proposals: each is sent once, and fails with the right error if no reply comes.

use a3_ports::{Destination, Peers};
use a3_types::limits::PROPOSAL_TIMEOUT_MS_MAX;
use a3_types::{Condition, Edit, EntityTags, NewContent, Proposal, ProposalTimeout, Verdict};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::*;

pub(super) const TWO: NodeNum = NodeNum(2);

pub(super) fn propose(value: usize) -> PeerRequest {
    let condition = Condition { if_none_match: Some(EntityTags::Any), ..Condition::default() };
    let key = Key::new("the-proposed-key").unwrap();
    let edit = Edit::Write(NewContent::value(vec![7; value]));
    let proposal =
        Proposal { key, condition, edit, op: OpId(Uuid::from_u128(7)), idempotency: None };
    PeerRequest::Propose {
        proposal: Box::new(proposal),
        timeout: ProposalTimeout { timeout_ms: 900, ..ProposalTimeout::default() },
        trace: None,
        wants_steps: false,
        followers: Vec::new(),
    }
}

pub(super) fn proposed(verdict: Verdict) -> PeerReply {
    PeerReply::Proposed { verdict: Box::new(verdict), steps: Vec::new(), followers: Vec::new() }
}

/// Returns the mesh client of a node that knows node 2 at this address.
pub(super) fn peers_with_two(one: &Arc<Node>, address: &str, options: Options) -> Arc<MeshPeers> {
    let peers = peers(one, options);
    peers.set_peer(TWO, instance(2), address);
    peers
}

pub(super) async fn call_two(
    peers: &Arc<MeshPeers>,
    request: PeerRequest,
) -> Result<PeerReply, PeerError> {
    peers.call(Destination::Member(TWO), request, Instant::now() + TIMEOUT).await
}

pub(super) fn spawn_call_two(
    peers: &Arc<MeshPeers>,
    request: PeerRequest,
) -> tokio::task::JoinHandle<Result<PeerReply, PeerError>> {
    let peers = peers.clone();
    tokio::runtime::Handle::current().spawn(async move { call_two(&peers, request).await })
}

#[tokio::test]
async fn rejected_proposals_return_distinct_errors() {
    let one = Node::new(1, 9);
    let two = Node::new(2, 9);
    let server = TestServer::start(&two, None);
    let peers = peers_with_two(&one, &server.address_string(), Options::default());

    for error in [PeerError::Overloaded, PeerError::Refused("not ready".into()), PeerError::Lost] {
        *two.call_result.lock() = Err(error.clone());
        assert_eq!(call_two(&peers, propose(3)).await, Err(error));
    }
}

#[tokio::test]
async fn unsent_and_rejected_proposals_are_not_executed() {
    let one = Node::new(1, 9);
    let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let nobody = peers_with_two(&one, &free.to_string(), Options::default());
    assert_eq!(call_two(&nobody, propose(3)).await, Err(PeerError::Unreachable));
    assert_eq!(call_two(&nobody, propose(3)).await, Err(PeerError::Unreachable), "again");

    let other = Node::with_instance(2, 9, 77);
    let server = TestServer::start(&other, None);
    let peers = peers_with_two(&one, &server.address_string(), Options::default());
    assert_eq!(call_two(&peers, propose(3)).await, Err(PeerError::WrongRecipient));

    other.admits_all.store(true, Ordering::SeqCst);
    let PeerRequest::Propose { proposal, .. } = propose(3) else { panic!("no proposal") };
    let late = PeerRequest::Propose {
        proposal,
        timeout: ProposalTimeout {
            timeout_ms: PROPOSAL_TIMEOUT_MS_MAX as u32 + 1,
            ..ProposalTimeout::default()
        },
        trace: None,
        wants_steps: false,
        followers: Vec::new(),
    };
    assert!(matches!(call_two(&peers, late).await, Err(PeerError::Protocol(_))));
    assert!(other.calls.lock().is_empty());
}

#[tokio::test]
async fn broken_connection_loses_proposal_without_retry() {
    let one = Node::new(1, 9);
    let two = Node::new(2, 9);
    let server = TestServer::start(&two, None);
    let address = server.address;
    let peers = peers_with_two(&one, &server.address_string(), Options::default());

    two.mute.store(true, Ordering::SeqCst);
    let pending_call = spawn_call_two(&peers, propose(3));
    wait_until("it arrived", || two.calls.lock().len() == 1).await;

    server.kill();
    assert_eq!(pending_call.await.unwrap(), Err(PeerError::Lost));
    wait_until("the link is down", || !peers.is_connected(TWO)).await;
    assert_eq!(
        call_two(&peers, propose(3)).await,
        Err(PeerError::Unreachable),
        "the peer is known to be down"
    );

    let _restarted = TestServer::start(&two, Some(address));
    two.mute.store(false, Ordering::SeqCst);
    *two.call_result.lock() = Ok(PeerReply::Topology { topology: None });
    assert!(call_two(&peers, PeerRequest::Topology).await.is_ok());

    *two.call_result.lock() = Ok(proposed(Verdict::Conflict));
    assert_eq!(
        call_two(&peers, propose(4)).await,
        Ok(proposed(Verdict::Conflict)),
        "it connects again"
    );
    assert_eq!(*two.calls.lock(), [propose(3), PeerRequest::Topology, propose(4)]);
}

#[tokio::test]
async fn proposal_fails_at_deadline_or_keep_alive_timeout() {
    let one = Node::new(1, 9);
    let two = Node::new(2, 9);
    two.mute.store(true, Ordering::SeqCst);
    let server = TestServer::start(&two, None);
    let options = Options {
        keep_alive_interval: Duration::from_millis(250),
        keep_alive_timeout: Duration::from_secs(3),
        ..Options::default()
    };
    let proxy = BlackholeProxy::in_front_of(server.address).await;
    let peers = peers(&one, options);

    let propose_with_deadline =
        |deadline| peers.call(Destination::Address(proxy.address.clone()), propose(3), deadline);
    assert_eq!(
        propose_with_deadline(Instant::now() + Duration::from_millis(50)).await,
        Err(PeerError::TimedOut)
    );

    two.calls.lock().clear();
    let falling_silent = async {
        wait_until("it arrived", || !two.calls.lock().is_empty()).await;
        proxy.stop_forwarding();
    };
    let (result, ()) =
        futures_util::join!(propose_with_deadline(Instant::now() + TIMEOUT), falling_silent);
    assert_eq!(result, Err(PeerError::Lost));
}

#[tokio::test]
async fn invalid_reply_becomes_lost() {
    let one = Node::new(1, 9);
    let other = Node::with_instance(2, 9, 77);
    let server = TestServer::start(&other, None);
    let peers = peers_with_two(&one, &server.address_string(), Options::default());

    // Another instance that accepts requests for any instance.
    other.admits_all.store(true, Ordering::SeqCst);
    *other.call_result.lock() = Ok(proposed(Verdict::Conflict));
    assert_eq!(call_two(&peers, propose(3)).await, Err(PeerError::Lost));

    *other.call_result.lock() = Ok(PeerReply::Done);
    assert_eq!(
        call_two(&peers, propose(3)).await,
        Err(PeerError::Lost),
        "a reply to another request"
    );
    assert_eq!(other.calls.lock().len(), 2);
}

/// gRPC has the same code for a refusal and for an HTTP/2 stream that was reset with
/// `ENHANCE_YOUR_CALM`. In the second case, the call may have been handled.
#[tokio::test]
async fn stream_reset_becomes_lost() {
    const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    const RST_STREAM_ENHANCE_YOUR_CALM: [u8; 13] = [0, 0, 4, 3, 0, 0, 0, 0, 1, 0, 0, 0, 0xb];
    let one = Node::new(1, 9);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peers = peers(&one, Options::default());
    let to = Destination::Address(listener.local_addr().unwrap().to_string());
    let call = peers.call(to, propose(3), Instant::now() + TIMEOUT);

    let serving = async {
        let (mut stream, _): (TcpStream, _) = listener.accept().await.unwrap();
        stream.write_all(&SETTINGS).await.unwrap();
        let mut received = Vec::new();
        let proposal = b"the-proposed-key";
        while !received.windows(proposal.len()).any(|bytes| bytes == proposal) {
            assert!(stream.read_buf(&mut received).await.unwrap() > 0);
        }
        stream.write_all(&RST_STREAM_ENHANCE_YOUR_CALM).await.unwrap();
        stream
    };

    let (result, _stream) = futures_util::join!(call, serving);
    assert_eq!(result, Err(PeerError::Lost));
}

#[tokio::test]
async fn calls_over_byte_limit_fail_but_gossip_passes() {
    let one = Node::new(1, 9);
    let two = Node::new(2, 9);
    let server = TestServer::start(&two, None);
    let peers = peers_with_two(
        &one,
        &server.address_string(),
        Options { bytes_in_flight_max: 100_000, ..Options::default() },
    );

    two.mute.store(true, Ordering::SeqCst);
    let waiting =
        [spawn_call_two(&peers, propose(60_000)), spawn_call_two(&peers, propose(30_000))];
    wait_until("both arrived", || two.calls.lock().len() == 2).await;
    assert_eq!(call_two(&peers, propose(20_000)).await, Err(PeerError::Overloaded));

    two.mute.store(false, Ordering::SeqCst);
    assert_eq!(call_two(&peers, PeerRequest::Gossip(vec![1u8].into())).await, Ok(PeerReply::Done));

    for call in &waiting {
        call.abort();
    }
    *two.call_result.lock() = Ok(proposed(Verdict::Conflict));
    let mut result = Err(PeerError::Overloaded);
    while result == Err(PeerError::Overloaded) {
        tokio::task::yield_now().await;
        result = call_two(&peers, propose(200_000)).await;
    }
    assert_eq!(result, Ok(proposed(Verdict::Conflict)), "a single request always fits");
}

#[tokio::test]
async fn calls_over_stream_limit_fail_unsent() {
    let one = Node::new(1, 9);
    let two = Node::new(2, 9);
    let server = TestServer::start(&two, None);
    let peers = peers_with_two(&one, &server.address_string(), Options::default());

    two.mute.store(true, Ordering::SeqCst);
    let streams = super::super::endpoint::STREAMS_MAX as usize;
    // These are too large for the stream of the link.
    let _waiting: Vec<_> = (0..streams).map(|_| spawn_call_two(&peers, propose(17_000))).collect();
    wait_until("all arrived", || two.calls.lock().len() == streams).await;

    assert_eq!(call_two(&peers, propose(17_000)).await, Err(PeerError::Overloaded));
    assert_eq!(two.calls.lock().len(), streams);
}
