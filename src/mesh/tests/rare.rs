//! Tests of rare requests: every kind, refusals and deadlines.

use a3_ports::{Destination, Peers};
use proptest::prelude::*;
use tokio::time::Instant;

use super::*;
use crate::mesh::wire::tests::exchange;

const TWO: NodeNum = NodeNum(2);

fn soon() -> Instant {
    Instant::now() + TIMEOUT
}

/// The other node replies to each request first correctly, and then with a reply of another kind.
#[test]
fn every_kind_round_trips_to_member_and_address() {
    let runtime = Runtime::new().unwrap();
    let _context = runtime.enter();
    let (one, two) = (Node::new(1, 9), Node::new(2, 9));
    let listening = Listening::start(&two, None);
    let peers = peers(&one, Options::default());
    peers.set_peer(TWO, two.header.instance, &listening.text());
    let call = |to: &Destination, request: &PeerRequest, reply: PeerReply| {
        *two.call_result.lock() = Ok(reply);
        let result = runtime.block_on(peers.call(to.clone(), request.clone(), soon()));
        (result, two.calls.lock().pop())
    };
    let to = prop::sample::select(vec![
        Destination::Member(TWO),
        Destination::Address(listening.text()),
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
    let (one, two) = (Node::new(1, 9), Node::new(2, 9));
    let listening = Listening::start(&two, None);
    let peers = peers(&one, Options::default());
    let send = |to| peers.call(to, PeerRequest::Topology, soon());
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
        assert_eq!(send(Destination::Address(listening.text())).await, Err(error));
    }
    peers.set_peer(TWO, instance(77), &listening.text());
    assert_eq!(send(Destination::Member(TWO)).await, Err(PeerError::WrongRecipient));
    let foreign = Node::new(2, 8);
    let elsewhere = Listening::start(&foreign, None);
    assert_eq!(
        send(Destination::Address(elsewhere.text())).await,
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
    let (one, two) = (Node::new(1, 9), Node::new(2, 9));
    let listening = Listening::start(&two, None);
    let (address, to) = (listening.address, Destination::Address(listening.text()));
    let peers = peers(&one, Options { channels_max: 1, ..Options::default() });
    let gossip = || peers.call(to.clone(), PeerRequest::Gossip(vec![1u8].into()), soon());
    assert_eq!(gossip().await, Ok(PeerReply::Done));
    listening.kill();
    let _ = gossip().await;
    let _again = Listening::start(&two, Some(address));
    assert_eq!(gossip().await, Ok(PeerReply::Done));
    // Another address takes the only place in the pool. The first one is then connected again.
    let elsewhere = Listening::start(&two, None);
    let other = peers.call(
        Destination::Address(elsewhere.text()),
        PeerRequest::Gossip(vec![2u8].into()),
        soon(),
    );
    assert_eq!(other.await, Ok(PeerReply::Done));
    assert_eq!(gossip().await, Ok(PeerReply::Done));
}
