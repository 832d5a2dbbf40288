//! Tests of the server against peers that violate the protocol.

use futures_util::stream;
use tonic::{Code, Status, Streaming};

use super::*;
use crate::mesh::wire::proto::{self, mesh_client::MeshClient, reply, request};
use crate::mesh::wire::{status, write_header};

/// Sends messages on one stream, keeps it open and returns the replies.
async fn exchange(
    server: &TestServer,
    messages: Vec<proto::Requests>,
) -> Streaming<proto::Replies> {
    use futures_util::StreamExt;
    let mut client =
        MeshClient::connect(format!("http://{}", server.address_string())).await.unwrap();
    let open = stream::iter(messages).chain(stream::pending());
    client.exchange(open).await.unwrap().into_inner()
}

async fn next(replies: &mut Streaming<proto::Replies>) -> Result<proto::Replies, Status> {
    tokio::time::timeout(TIMEOUT, replies.message())
        .await
        .expect("a reply")
        .map(|m| m.expect("not the end"))
}

fn get(id: u64, key: &'static [u8]) -> proto::Request {
    let read = request::Request::Read(proto::Read::default());
    proto::Request {
        id,
        epoch: 1,
        key: key.into(),
        request: Some(read),
        is_background: false,
        is_read_repair: false,
        trace: None,
        results_of: Vec::new(),
    }
}

fn message(from: &Node, to: u128, requests: Vec<proto::Request>) -> proto::Requests {
    proto::Requests {
        header: Some(write_header(&from.header, Some(instance(to)))),
        requests,
        ..Default::default()
    }
}

#[tokio::test]
async fn malformed_request_does_not_affect_others() {
    let one = Node::new(1, 9);
    let two = Node::new(2, 9);
    let server = TestServer::start(&two, None);
    let requests = vec![
        get(5, b"k"),
        get(6, b""),
        proto::Request { request: None, ..get(7, b"k") },
        get(8, b"k"),
    ];

    let mut replies = exchange(&server, vec![message(&one, 2, requests)]).await;
    assert!(next(&mut replies).await.unwrap().replies.is_empty(), "the greeting");
    let mut received = BTreeMap::new();
    while received.len() < 4 {
        received
            .extend(next(&mut replies).await.unwrap().replies.into_iter().map(|r| (r.id, r.reply)));
    }

    for (id, reply) in received {
        match reply {
            Some(reply::Reply::Record(_)) => assert!(id == 5 || id == 8),
            Some(reply::Reply::Failed(failed)) => {
                assert!(id == 6 || id == 7);
                assert_eq!(failed.kind(), proto::failed::Kind::NotUnderstood);
            }
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test]
async fn rejected_message_ends_stream_with_reason() {
    let one = Node::new(1, 9);
    let two = Node::new(2, 9);
    let server = TestServer::start(&two, None);
    let mut replies =
        exchange(&server, vec![message(&one, 2, vec![]), message(&one, 3, vec![get(1, b"k")])])
            .await;

    assert!(next(&mut replies).await.unwrap().replies.is_empty(), "the greeting");
    let refusal = next(&mut replies).await.unwrap_err();
    assert_eq!(
        (refusal.code(), status::to_peer_error(&refusal)),
        (Code::FailedPrecondition, PeerError::WrongRecipient)
    );
    assert_eq!(two.requests.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn message_without_header_ends_stream() {
    let two = Node::new(2, 9);
    let server = TestServer::start(&two, None);
    let bare = proto::Requests { header: None, requests: vec![get(1, b"k")], ..Default::default() };
    let refusal = next(&mut exchange(&server, vec![bare]).await).await.unwrap_err();
    assert!(matches!(status::to_peer_error(&refusal), PeerError::Protocol(_)));
    assert_eq!(two.requests.load(Ordering::SeqCst), 0);
}
