//! Tests of unary calls: every kind of request, refusals and deadlines.

use a3_ports::{Destination, Peers};
use proptest::prelude::*;
use tokio::time::Instant;

use super::*;
use crate::mesh::wire::tests::exchange;

const TWO: NodeNum = NodeNum(2);

fn generous_deadline() -> Instant {
    Instant::now() + TIMEOUT
}

/// The other node replies to each request first correctly, and then with a reply of another kind.
#[test]
fn every_kind_round_trips_to_member_and_address() {
    let runtime = Runtime::new().unwrap();
    let _context = runtime.enter();
    let one = Node::new(1, 9);
    let two = Node::new(2, 9);
    let server = TestServer::start(&two, None);
    let peers = peers(&one, Options::default());
    peers.set_peer(TWO, two.header.instance, &server.address_string());

    let call = |to: &Destination, request: &PeerRequest, reply: PeerReply| {
        *two.call_result.lock() = Ok(reply);
        let result = runtime.block_on(peers.call(to.clone(), request.clone(), generous_deadline()));
        (result, two.calls.lock().pop())
    };
    let to = prop::sample::select(vec![
        Destination::Member(TWO),
        Destination::Address(server.address_string()),
    ]);

    proptest!(|(to in to, (request, reply) in exchange())| {
        let result = call(&to, &request, reply.clone());
        prop_assert_eq!(result, (Ok(reply.clone()), Some(request.clone())));

        let other = match reply {
            PeerReply::Done => PeerReply::Topology { topology: None },
            _ => PeerReply::Done,
        };
        prop_assert_eq!(call(&to, &request, other), (Err(PeerError::Lost), Some(request)));
    });
    assert_eq!(one.highest_clock.load(Ordering::SeqCst), 2000);
}

#[tokio::test]
async fn failures_return_distinct_errors() {
    let one = Node::new(1, 9);
    let two = Node::new(2, 9);
    let server = TestServer::start(&two, None);
    let peers = peers(&one, Options::default());
    let send = |to| peers.call(to, PeerRequest::Topology, generous_deadline());

    let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    assert_eq!(
        send(Destination::Member(TWO)).await,
        Err(PeerError::Unreachable),
        "an unknown peer"
    );
    assert_eq!(send(Destination::Address(free.to_string())).await, Err(PeerError::Unreachable));
    assert_eq!(send(Destination::Address("no address".into())).await, Err(PeerError::Unreachable));

    for error in
        [PeerError::Refused("not now".into()), PeerError::Lost, PeerError::Protocol("what?".into())]
    {
        *two.call_result.lock() = Err(error.clone());
        assert_eq!(send(Destination::Address(server.address_string())).await, Err(error));
    }

    peers.set_peer(TWO, instance(77), &server.address_string());
    assert_eq!(send(Destination::Member(TWO)).await, Err(PeerError::WrongRecipient));

    let foreign = Node::new(2, 8);
    let elsewhere = TestServer::start(&foreign, None);
    assert_eq!(
        send(Destination::Address(elsewhere.address_string())).await,
        Err(PeerError::ForeignCluster(cluster(8)))
    );
}

#[tokio::test]
async fn call_to_silent_listener_times_out() {
    let one = Node::new(1, 9);
    let mute = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let peers = peers(&one, Options::default());
    let to = Destination::Address(mute.local_addr().unwrap().to_string());
    let deadline = Instant::now() + Duration::from_millis(50);
    assert_eq!(peers.call(to, PeerRequest::Topology, deadline).await, Err(PeerError::TimedOut));
}

#[tokio::test]
async fn call_reconnects_after_peer_restart() {
    let one = Node::new(1, 9);
    let two = Node::new(2, 9);
    let server = TestServer::start(&two, None);
    let address = server.address;
    let to = Destination::Address(server.address_string());
    let peers = peers(&one, Options { channels_max: 1, ..Options::default() });
    let gossip =
        || peers.call(to.clone(), PeerRequest::Gossip(vec![1u8].into()), generous_deadline());
    assert_eq!(gossip().await, Ok(PeerReply::Done));

    server.kill();
    let _ = gossip().await;
    let _restarted = TestServer::start(&two, Some(address));
    assert_eq!(gossip().await, Ok(PeerReply::Done));

    // Calling another address evicts the pool's only connection, so the last call must reconnect.
    let elsewhere = TestServer::start(&two, None);
    let other = peers.call(
        Destination::Address(elsewhere.address_string()),
        PeerRequest::Gossip(vec![2u8].into()),
        generous_deadline(),
    );
    assert_eq!(other.await, Ok(PeerReply::Done));
    assert_eq!(gossip().await, Ok(PeerReply::Done));
}
