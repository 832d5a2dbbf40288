//! Tests of the mesh with TLS: members reach each other, and no other caller gets a reply.

use a3_ports::{Destination, Peers};

use super::*;
use crate::security::{ClusterCa, MemberTls};

const TWO: NodeNum = NodeNum(2);
const ANSWERED: Both = (Ok(()), Ok(()));

/// The results of a frequent request, which takes a link, and of a rare one.
type Both = (Result<(), PeerError>, Result<(), PeerError>);

fn new_ca() -> ClusterCa {
    load(&[&ClusterCa::create().unwrap()])
}

/// Loads a file that consists of these files.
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
async fn exchange(from: Options, to: Options) -> Both {
    let (one, two) = (Node::new(1, 9), Node::new(2, 9));
    *two.call_result.lock() = Ok(PeerReply::Topology { topology: None });
    let listening = Listening::with(&two, None, to);
    let peers = peers(&one, from);
    peers.set_peer(TWO, two.header.instance, &listening.text());
    let replies = CollectedReplies::new();
    peers.send(TWO, read("k"), replies.reply_to(1));
    let frequent = replies.wait_for(1).await.map(drop);
    let address = Destination::Address(listening.text());
    let rare = peers.call(address, PeerRequest::Topology, Instant::now() + TIMEOUT).await.map(drop);
    let answered = (usize::from(frequent.is_ok()), usize::from(rare.is_ok()));
    assert_eq!((two.requests.load(Ordering::SeqCst), two.calls.lock().len()), answered);
    (frequent, rare)
}

#[track_caller]
fn assert_untrusted((frequent, rare): Both, reason: &str) {
    for result in [frequent, rare] {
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
async fn caller_without_tls_gets_the_reason_alone() {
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
    let (frequent, rare) = exchange(from, with_tls(&ca, instance(2), false)).await;
    for result in [frequent, rare] {
        assert!(matches!(result, Err(PeerError::Refused(_))), "{result:?}");
    }
}

#[tokio::test]
async fn link_needs_the_expected_instance() {
    let ca = new_ca();
    let from = with_tls(&ca, instance(1), false);
    let (frequent, _) = exchange(from, with_tls(&ca, instance(3), false)).await;
    assert_eq!(frequent, Err(PeerError::WrongRecipient));
}

#[tokio::test]
async fn cluster_that_gets_tls_also_speaks_without_it() {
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
