//! Tests of the mesh with TLS: members reach each other, and no other caller gets a reply.

use a3_ports::{Destination, Peers};

use super::*;
use crate::security::{ClusterCa, MemberTls};

const TWO: NodeNum = NodeNum(2);
const ANSWERED: Outcomes = (Ok(()), Ok(()));

/// The results of a streamed request and of a unary call.
type Outcomes = (Result<(), PeerError>, Result<(), PeerError>);

fn new_ca() -> ClusterCa {
    load(&[&ClusterCa::create().unwrap()])
}

/// Loads a CA file made by concatenating these contents.
fn load(files: &[&str]) -> ClusterCa {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), files.concat()).unwrap();
    ClusterCa::load(file.path()).unwrap()
}

fn with_tls(ca: &ClusterCa, instance: InstanceId, allows_plain: bool) -> Options {
    let tls = MemberTls::new(ca, instance, allows_plain).unwrap();
    Options { tls: Some(Arc::new(tls)), ..Options::default() }
}

/// Sends both kinds of requests from node 1 to node 2.
async fn exchange(from: Options, to: Options) -> Outcomes {
    let one = Node::new(1, 9);
    let two = Node::new(2, 9);
    *two.call_result.lock() = Ok(PeerReply::Topology { topology: None });
    let server = TestServer::with(&two, None, to);
    let peers = peers(&one, from);
    peers.set_peer(TWO, two.header.instance, &server.address_string());

    let replies = CollectedReplies::new();
    peers.send(TWO, read("k"), replies.reply_to(1));
    let streamed = replies.wait_for(1).await.map(drop);
    let address = Destination::Address(server.address_string());
    let unary =
        peers.call(address, PeerRequest::Topology, Instant::now() + TIMEOUT).await.map(drop);

    let answered = (usize::from(streamed.is_ok()), usize::from(unary.is_ok()));
    assert_eq!((two.requests.load(Ordering::SeqCst), two.calls.lock().len()), answered);
    (streamed, unary)
}

#[track_caller]
fn assert_untrusted((streamed, unary): Outcomes, reason: &str) {
    for result in [streamed, unary] {
        match result {
            Err(PeerError::Untrusted(text)) if text.contains(reason) => {}
            other => panic!("{reason}: {other:?}"),
        }
    }
}

#[tokio::test]
async fn members_exchange_requests() {
    let ca = new_ca();
    let from = with_tls(&ca, instance(1), false);
    assert_eq!(exchange(from, with_tls(&ca, instance(2), false)).await, ANSWERED);
}

#[tokio::test]
async fn plaintext_caller_is_only_told_that_tls_is_required() {
    let to = with_tls(&new_ca(), instance(2), false);
    assert_untrusted(exchange(Options::default(), to).await, "requires TLS");
}

#[tokio::test]
async fn member_sends_nothing_without_tls() {
    let from = with_tls(&new_ca(), instance(1), false);
    assert_untrusted(exchange(from, Options::default()).await, "has no TLS");
}

#[tokio::test]
async fn members_of_two_clusters_refuse_each_other() {
    let from = with_tls(&new_ca(), instance(1), false);
    let to = with_tls(&new_ca(), instance(2), false);
    assert_untrusted(exchange(from, to).await, "another cluster");
}

#[tokio::test]
async fn member_cannot_speak_for_another_instance() {
    let ca = new_ca();
    let from = with_tls(&ca, instance(3), false);
    let (streamed, unary) = exchange(from, with_tls(&ca, instance(2), false)).await;
    for result in [streamed, unary] {
        assert!(matches!(result, Err(PeerError::Refused(_))), "{result:?}");
    }
}

#[tokio::test]
async fn link_needs_the_expected_instance() {
    let ca = new_ca();
    let from = with_tls(&ca, instance(1), false);
    let (streamed, _) = exchange(from, with_tls(&ca, instance(3), false)).await;
    assert_eq!(streamed, Err(PeerError::WrongRecipient));
}

#[tokio::test]
async fn cluster_migrating_to_tls_still_accepts_plaintext() {
    let ca = new_ca();
    let mixed = |n| with_tls(&ca, instance(n), true);
    assert_eq!(exchange(mixed(1), Options::default()).await, ANSWERED);
    assert_eq!(exchange(Options::default(), mixed(2)).await, ANSWERED);
    assert_eq!(exchange(mixed(1), with_tls(&ca, instance(2), false)).await, ANSWERED);
}

#[tokio::test]
async fn members_exchange_requests_while_the_ca_changes() {
    let [old, new] = [(); 2].map(|()| ClusterCa::create().unwrap());
    let rounds = [vec![&*old], vec![&*old, &*new], vec![&*new, &*old], vec![&*new]];
    let options = |round: &[&str], n| with_tls(&load(round), instance(n), false);

    for pair in rounds.windows(2) {
        for (from, to) in [(&pair[0], &pair[1]), (&pair[1], &pair[0])] {
            assert_eq!(exchange(options(from, 1), options(to, 2)).await, ANSWERED);
        }
    }
}
