//! Tests of the hot path: requests, batches, and the ways in which a link can end.

use a3_ports::{Peers, Refusal};
use a3_types::ContentType;
use a3_types::limits::SMALL_VALUE_BYTES_MAX;

use super::*;

const TWO: NodeNum = NodeNum(2);

fn pair() -> (Arc<Node>, Arc<Node>) {
    (Node::new(1, 9), Node::new(2, 9))
}

/// Answers every withheld request with `Hinted`, and stops withholding replies.
fn release_replies(node: &Node) {
    let withheld = node.withheld.lock().take().unwrap();
    for delivery in withheld.into_iter().flatten() {
        delivery.reply_to.send(Ok(ReplicaReply::Hinted));
    }
}

#[tokio::test]
async fn every_request_and_reply_kind_round_trips() {
    let (one, two) = pair();
    let server = TestServer::start(&two, None);
    let peers = peers(&one, Options::default());
    peers.set_peer(TWO, two.header.instance, &server.address_string());

    let key = Key::new(vec![0u8, 0xff, b'/', 0x80]).unwrap();
    let content = Content::Value {
        bytes: vec![0u8, 0xc3, 0x28, 0xff].into(),
        content_type: Some(ContentType::new("text/plain; charset=x").unwrap()),
        expires_at_ms: Some(77),
    };
    let version = Version { hlc: Hlc(8), writer: WriterId(3), rmw: 2 };
    let record = Record::new(&key, version, Hlc(6), content);
    let requests = [
        ReplicaRequest::Write { key: key.clone(), record: record.clone() },
        ReplicaRequest::Read { key: key.clone(), part: ReadPart::Record, hints: true },
        ReplicaRequest::Read { key: key.clone(), part: ReadPart::Version, hints: false },
        ReplicaRequest::Hint {
            target: NodeNum(65535),
            key: key.clone(),
            record: record.clone(),
            counted: true,
        },
        ReplicaRequest::Prepare {
            key: key.clone(),
            ballot: Ballot { hlc: Hlc(3), writer: WriterId(4) },
            results_of: Vec::new(),
        },
        accept("k", vec![1; 100]).request,
    ];

    let replies = CollectedReplies::new();
    for (tag, request) in (0..).zip(requests.clone()) {
        peers.send(TWO, call(request.clone()), replies.reply_to(tag));
        let result = replies.wait_for(tag).await;
        assert_eq!(two.last.lock().take(), Some((NodeNum(1), call(request))));
        match tag {
            0 => assert_eq!(
                result,
                Ok(ReplicaReply::Stored {
                    replaced: Some(RecordSummary::from_record(&record, Hlc::ZERO))
                })
            ),
            1 => assert_eq!(
                result,
                Ok(ReplicaReply::Record { record: Some(record.clone()), floor: Floor::default() })
            ),
            _ => assert!(result.is_ok()),
        }
    }

    for (tag, expected) in (10..).zip([
        Ok(ReplicaReply::Refused(Refusal::ClockSkew { ahead_ms: 5 })),
        Err(PeerError::Lost),
        Err(PeerError::Refused("because".into())),
        Ok(promised(Some(vec![1]), Some(vec![1]))),
        Ok(promised(Some(vec![1; SMALL_VALUE_BYTES_MAX]), Some(vec![2; SMALL_VALUE_BYTES_MAX]))),
        Ok(ReplicaReply::Accepted),
    ]) {
        *two.reply.lock() = Some(expected.clone());
        peers.send(TWO, read("k"), replies.reply_to(tag));
        assert_eq!(replies.wait_for(tag).await, expected);
    }

    assert_eq!(one.highest_clock.load(Ordering::SeqCst), 2000, "replies carry clocks, too");
    assert_eq!(two.highest_clock.load(Ordering::SeqCst), 1000);
}

#[tokio::test]
async fn local_requests_bypass_the_network() {
    let (one, _) = pair();
    let peers = peers(&one, Options::default());
    let replies = CollectedReplies::new();

    peers.send(NodeNum(1), write("k", vec![1]), replies.reply_to(0));
    assert_eq!(replies.count(), 1, "the result is immediate");
    assert!(peers.is_connected(NodeNum(1)));
}

#[tokio::test]
async fn queued_requests_share_messages() {
    let (one, two) = pair();
    let server = TestServer::start(&two, None);
    let peers = peers(&one, Options::default());
    let replies = CollectedReplies::new();
    peers.set_peer(TWO, two.header.instance, &server.address_string());

    for tag in 0..2000 {
        peers.send(TWO, write("k", vec![1; 100]), replies.reply_to(tag));
    }
    for tag in 0..2000 {
        assert!(replies.wait_for(tag).await.is_ok());
    }

    let messages = two.messages.load(Ordering::SeqCst);
    assert!(messages < 200, "{messages} messages for 2000 requests");
}

#[tokio::test]
async fn requests_to_wrong_instance_or_cluster_are_not_sent() {
    let one = Node::new(1, 9);
    // The caller checks the instance, too, even if the peer does not.
    let lax = Node::with_instance(2, 9, 98);
    lax.admits_all.store(true, Ordering::SeqCst);

    for (other, error) in [
        (lax, PeerError::WrongRecipient),
        (Node::with_instance(2, 9, 99), PeerError::WrongRecipient),
        (Node::new(2, 8), PeerError::ForeignCluster(cluster(8))),
    ] {
        let server = TestServer::start(&other, None);
        let peers = peers(&one, Options::default());
        let replies = CollectedReplies::new();
        peers.set_peer(TWO, instance(2), &server.address_string());

        peers.send(TWO, read("k"), replies.reply_to(0));
        assert_eq!(replies.wait_for(0).await, Err(error.clone()));

        wait_until("known as not connected", || !peers.is_connected(TWO)).await;
        peers.send(TWO, read("k"), replies.reply_to(1));
        assert_eq!(replies.wait_for(1).await, Err(error));
        assert_eq!(other.requests.load(Ordering::SeqCst), 0);
    }
}

#[tokio::test]
async fn killed_peer_is_unreachable_until_it_restarts() {
    let (one, two) = pair();
    let server = TestServer::start(&two, None);
    let address = server.address;
    let peers = peers(&one, Options::default());
    let replies = CollectedReplies::new();
    assert!(!peers.is_connected(TWO), "an unknown peer");
    peers.set_peer(TWO, two.header.instance, &server.address_string());
    assert!(peers.is_connected(TWO), "never tried");

    two.withhold_replies();
    peers.send(TWO, read("k"), replies.reply_to(0));
    wait_until("the request arrived", || two.requests.load(Ordering::SeqCst) == 1).await;
    server.kill();
    assert_eq!(replies.wait_for(0).await, Err(PeerError::Lost));
    assert!(!peers.is_connected(TWO));

    peers.send(TWO, read("k"), replies.reply_to(1));
    assert_eq!(replies.count(), 2, "the result is immediate");
    assert_eq!(replies.wait_for(1).await, Err(PeerError::Unreachable));

    *two.withheld.lock() = None;
    let _restarted = TestServer::start(&two, Some(address));
    wait_until("reconnected", || peers.is_connected(TWO)).await;
    peers.send(TWO, read("k"), replies.reply_to(2));
    assert!(replies.wait_for(2).await.is_ok());
}

#[tokio::test]
async fn link_follows_new_address_and_instance() {
    let (one, two) = pair();
    let server = TestServer::start(&two, None);
    let peers = peers(&one, Options::default());
    let replies = CollectedReplies::new();
    peers.set_peer(TWO, two.header.instance, &server.address_string());
    peers.send(TWO, read("k"), replies.reply_to(0));
    assert!(replies.wait_for(0).await.is_ok());

    let other = Node::with_instance(2, 9, 22);
    let elsewhere = TestServer::start(&other, None);
    peers.set_peer(TWO, other.header.instance, &elsewhere.address_string());
    peers.send(TWO, read("k"), replies.reply_to(1));
    assert!(replies.wait_for(1).await.is_ok(), "queued until the new link is up");
    assert_eq!(other.requests.load(Ordering::SeqCst), 1);

    peers.set_peer(TWO, other.header.instance, &elsewhere.address_string());
    peers.send(TWO, read("k"), replies.reply_to(2));
    assert!(replies.wait_for(2).await.is_ok(), "a repeated set_peer changes nothing");
}

#[tokio::test]
async fn closed_port_is_immediately_unreachable() {
    let (one, _) = pair();
    let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let peers = peers(&one, Options::default());
    let replies = CollectedReplies::new();

    peers.send(TWO, read("k"), replies.reply_to(0));
    assert_eq!(replies.wait_for(0).await, Err(PeerError::Unreachable), "an unknown peer");

    peers.set_peer(TWO, instance(2), &free.to_string());
    peers.send(TWO, read("k"), replies.reply_to(1));
    assert_eq!(replies.wait_for(1).await, Err(PeerError::Unreachable));
}

#[tokio::test]
async fn silent_listener_is_unreachable_after_connect_timeout() {
    let (one, _) = pair();
    let mute = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let options = Options { connect_timeout: Duration::from_millis(200), ..Options::default() };
    let peers = peers(&one, options);
    let replies = CollectedReplies::new();
    peers.set_peer(TWO, instance(2), &mute.local_addr().unwrap().to_string());

    peers.send(TWO, read("k"), replies.reply_to(0));
    assert_eq!(replies.wait_for(0).await, Err(PeerError::Unreachable), "nothing was sent");
}

#[tokio::test]
async fn silent_link_is_closed_by_keep_alive() {
    let (one, two) = pair();
    let server = TestServer::start(&two, None);
    let proxy = BlackholeProxy::in_front_of(server.address).await;
    let options = Options {
        keep_alive_interval: Duration::from_millis(50),
        keep_alive_timeout: Duration::from_secs(3),
        ..Options::default()
    };
    let peers = peers(&one, options);
    let replies = CollectedReplies::new();
    peers.set_peer(TWO, two.header.instance, &proxy.address);
    peers.send(TWO, read("k"), replies.reply_to(0));
    assert!(replies.wait_for(0).await.is_ok());

    proxy.stop_forwarding();
    peers.send(TWO, read("k"), replies.reply_to(1));
    assert_eq!(replies.wait_for(1).await, Err(PeerError::Lost), "long before its deadline");
    assert!(!peers.is_connected(TWO));
}

#[tokio::test]
async fn request_times_out_and_late_reply_is_dropped() {
    let (one, two) = pair();
    let server = TestServer::start(&two, None);
    let peers = peers(&one, Options::default());
    let replies = CollectedReplies::new();
    peers.set_peer(TWO, two.header.instance, &server.address_string());
    peers.send(TWO, read("k"), replies.reply_to(9));
    assert!(replies.wait_for(9).await.is_ok(), "the link is up");

    two.withhold_replies();
    let deadline = Some(Instant::now() + Duration::from_millis(50));
    peers.send(TWO, ReplicaCall { deadline, ..read("k") }, replies.reply_to(0));
    assert_eq!(replies.wait_for(0).await, Err(PeerError::TimedOut));

    release_replies(&two);
    peers.send(TWO, read("k"), replies.reply_to(1));
    assert!(matches!(replies.wait_for(1).await, Ok(ReplicaReply::Record { .. })));
    assert_eq!(replies.count(), 3);
}

#[tokio::test]
async fn requests_over_byte_limit_fail_until_replies_arrive() {
    let (one, two) = pair();
    let server = TestServer::start(&two, None);
    let options = Options { bytes_in_flight_max: 10_000, ..Options::default() };
    let peers = peers(&one, options);
    let replies = CollectedReplies::new();
    peers.set_peer(TWO, two.header.instance, &server.address_string());

    two.withhold_replies();
    for tag in 0..20 {
        peers.send(TWO, write("k", vec![0; 1000]), replies.reply_to(tag));
    }
    let rejected = replies.count();
    assert!((11..15).contains(&rejected), "{rejected} of 20");
    assert_eq!(replies.wait_for(19).await, Err(PeerError::Overloaded));

    wait_until("the accepted requests arrived", || {
        two.requests.load(Ordering::SeqCst) == 20 - rejected
    })
    .await;
    release_replies(&two);
    assert!(replies.wait_for(0).await.is_ok());
    peers.send(TWO, read("k"), replies.reply_to(20));
    assert!(replies.wait_for(20).await.is_ok());
}

#[tokio::test]
async fn full_server_resumes_reading_after_a_reply() {
    let (one, two) = pair();
    let server =
        TestServer::with(&two, None, Options { requests_in_flight_max: 1, ..Options::default() });
    let peers = peers(&one, Options::default());
    let replies = CollectedReplies::new();
    peers.set_peer(TWO, two.header.instance, &server.address_string());
    wait_until("up", || peers.is_connected(TWO)).await;

    two.withhold_replies();
    peers.send(TWO, read("k"), replies.reply_to(0));
    wait_until("the first arrived", || two.requests.load(Ordering::SeqCst) == 1).await;
    peers.send(TWO, read("k"), replies.reply_to(1));

    release_replies(&two);
    assert!(replies.wait_for(0).await.is_ok());
    assert!(replies.wait_for(1).await.is_ok());
}

#[tokio::test]
async fn large_values_do_not_delay_small_requests() {
    let (one, two) = pair();
    let server = TestServer::start(&two, None);
    let peers = peers(&one, Options::default());
    let replies = CollectedReplies::new();
    peers.set_peer(TWO, two.header.instance, &server.address_string());
    peers.send(TWO, read("none"), replies.reply_to(0));
    assert!(replies.wait_for(0).await.is_ok());

    // 48 MiB are queued before the small request, and 48 MiB of replies before its reply.
    let large = |n: u8| write("large", vec![n; 1024 * 1024]);
    for n in 0..48 {
        peers.send(TWO, large(n), replies.reply_to(100 + u64::from(n)));
    }
    peers.send(TWO, read("none"), replies.reply_to(1));
    assert!(replies.wait_for(1).await.is_ok());
    let before = replies.count();
    assert!(before < 40, "the small request waited behind {before} large ones");
    for n in 0..48 {
        assert!(replies.wait_for(100 + n).await.is_ok());
    }

    for n in 0..48 {
        peers.send(TWO, read("large"), replies.reply_to(200 + n));
    }
    peers.send(TWO, write("small", vec![1]), replies.reply_to(2));
    let before = replies.count();
    assert!(replies.wait_for(2).await.is_ok());
    let delayed = replies.count() - before;
    assert!(delayed < 40, "the small reply waited behind {delayed} large ones");
    for n in 0..48 {
        let Ok(ReplicaReply::Record { record: Some(record), .. }) = replies.wait_for(200 + n).await
        else {
            panic!()
        };
        assert!(record.content_bytes() > SMALL_VALUE_BYTES_MAX);
    }
}

#[tokio::test]
async fn stopped_server_completes_pending_requests() {
    let (one, two) = pair();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let handler: Arc<dyn PeerHandler> = two.clone();
    let options = Options { drain_timeout: TIMEOUT * 2, ..Options::default() };
    let server = serve(listener, handler, options, async { drop(stopped.await) });

    let client = async {
        let peers = peers(&one, Options::default());
        let replies = CollectedReplies::new();
        peers.set_peer(TWO, two.header.instance, &address);
        two.withhold_replies();
        peers.send(TWO, read("k"), replies.reply_to(0));
        wait_until("the request arrived", || two.requests.load(Ordering::SeqCst) == 1).await;

        stop.send(()).unwrap();
        tokio::task::yield_now().await;
        release_replies(&two);

        assert_eq!(replies.wait_for(0).await, Ok(ReplicaReply::Hinted));
        wait_until("the link ended", || !peers.is_connected(TWO)).await;
        peers
    };

    let both = async { tokio::join!(server, client) };
    tokio::time::timeout(TIMEOUT, both).await.expect("the server ends").0.unwrap();
}
