//! The task that connects to a peer, exchanges greetings, reads replies and reconnects.
//!
//! A link is one connection with two streams. It is up once the expected instance has sent a
//! greeting on both, and goes down when either stream closes. While the link is down, requests fail
//! immediately and the task reconnects with exponential backoff.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::{Entropy, Header, PeerError};
use futures_util::future::try_join_all;
use futures_util::stream::{self, Stream, StreamExt};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::peer::{ConnectionAttempt, MatchedReply, Outbox, Peer};
use super::pending::Lane;
use crate::mesh::context::MeshContext;
use crate::mesh::endpoint;
use crate::mesh::pieces::split_into_pieces;
use crate::mesh::progress::ReceivedByteCounter;
use crate::mesh::wire::replica::{self, TopologyCache};
use crate::mesh::wire::{forward, proto, status};

/// Maintains a link to the peer until the node is dropped.
pub(in crate::mesh) async fn maintain_link(peer: Arc<Peer>, shared: Arc<MeshContext>) {
    shared.handler.wait().await;

    let mut failures = 0u32;
    // The handler is gone once the node has been dropped.
    while shared.handler().is_some() {
        let attempt = peer.current_attempt();
        let (was_up, error) = tokio::select! {
            biased;
            () = peer.target_changed() => {
                failures = 0;
                continue;
            }
            outcome = run_link(&peer, &shared, &attempt) => outcome,
        };

        log_failure(&peer, &attempt, was_up, failures, &error);
        shared.fail_requests(peer.close(&attempt, &error), &error);
        shared.fail_requests(peer.take_sent_requests(&attempt), &PeerError::Lost);

        failures = if was_up { 0 } else { failures.saturating_add(1) };
        let wait = backoff(
            failures,
            shared.options.reconnect_min,
            shared.options.reconnect_max,
            &*shared.entropy,
        );
        tokio::select! {
            biased;
            () = peer.target_changed() => failures = 0,
            () = tokio::time::sleep(wait), if !peer.is_retired() => {}
        }
    }
}

/// Logs a link failure. Only state changes are warnings, so that retries do not flood the log.
fn log_failure(
    peer: &Peer,
    attempt: &ConnectionAttempt,
    was_up: bool,
    failures: u32,
    error: &PeerError,
) {
    let node = peer.node;
    let address = &attempt.target.address;
    if was_up {
        tracing::warn!(peer = %node, %address, %error, "lost the connection to a peer");
    } else if failures == 0 {
        tracing::warn!(peer = %node, %address, %error, "cannot connect to a peer");
    } else {
        tracing::trace!(peer = %node, %address, %error, failures, "still cannot connect to a peer");
    }
}

/// Returns the delay before the next connection attempt: `min * 2^failures`, capped at `max`, and
/// then randomly reduced by up to half. The jitter keeps a node's peers from all reconnecting to it
/// at the same time.
fn backoff(failures: u32, min: Duration, max: Duration, entropy: &dyn Entropy) -> Duration {
    let full = min.saturating_mul(2u32.saturating_pow(failures)).min(max);
    let half_us = u64::try_from(full.as_micros() / 2).unwrap_or(u64::MAX);
    Duration::from_micros(half_us + entropy.below(half_us + 1))
}

/// Opens a link and runs it until it fails. Returns whether it ever came up, and the error.
async fn run_link(
    peer: &Arc<Peer>,
    shared: &Arc<MeshContext>,
    attempt: &ConnectionAttempt,
) -> (bool, PeerError) {
    let cancel = CancellationToken::new();
    let _closes_connection = cancel.clone().drop_guard();

    let mut connecting = pin!(open_link(peer, shared, attempt, cancel));
    let opened = match timeout(shared.options.connect_timeout, &mut connecting).await {
        Ok(opened) => opened,
        Err(_) => {
            // Fail the queued requests, but keep connecting, because the peer may just be slow.
            shared.fail_requests(
                peer.close(attempt, &PeerError::Unreachable),
                &PeerError::Unreachable,
            );
            connecting.await
        }
    };
    let replies = match opened {
        Ok(replies) => replies,
        Err(error) => return (false, error),
    };

    peer.mark_up(attempt);
    tracing::info!(peer = %peer.node, address = %attempt.target.address, "connected to a peer");
    (true, read_replies(peer, shared, attempt, replies).await)
}

/// An item from a stream of replies. `None` if the peer ended the stream normally.
type ReplyStreamItem = Result<Option<proto::Replies>, Status>;

/// Connects to the peer, opens both streams and verifies the peer's identity on each. No requests
/// are sent yet.
async fn open_link(
    peer: &Arc<Peer>,
    shared: &Arc<MeshContext>,
    attempt: &ConnectionAttempt,
    cancel: CancellationToken,
) -> Result<impl Stream<Item = ReplyStreamItem> + use<>, PeerError> {
    let options = &shared.options;
    let target = &attempt.target;
    let endpoint = endpoint::endpoint(&target.address, options, &shared.spawn, cancel)?;
    let connector =
        endpoint::connector(options, Some(target.instance), ReceivedByteCounter::default());
    let channel = endpoint.connect_with_connector(connector).await;
    let channel = channel.map_err(|error| setup_error(status::connection_error(&error)))?;

    let link = shared.entropy.uuid().to_string();
    let lanes =
        Lane::BOTH.map(|lane| open_stream(peer, shared, attempt, channel.clone(), &link, lane));
    let lanes = timeout(options.greeting_timeout, try_join_all(lanes)).await;
    Ok(stream::select_all(lanes.unwrap_or(Err(PeerError::Unreachable))?))
}

/// Opens one of the two streams to the peer, and waits for the first message, which identifies the
/// peer. Returns the replies that follow.
async fn open_stream(
    peer: &Arc<Peer>,
    shared: &Arc<MeshContext>,
    attempt: &ConnectionAttempt,
    channel: Channel,
    link: &str,
    lane: Lane,
) -> Result<stream::BoxStream<'static, ReplyStreamItem>, PeerError> {
    let link = MetadataValue::try_from(link)
        .map_err(|_| PeerError::Protocol("the link ID is not printable ASCII".into()))?;

    let outbox = Outbox::new(peer.clone(), shared.clone(), attempt.clone(), lane);
    let mut request = Request::new(outbox.flat_map(split_into_pieces));
    request.metadata_mut().insert(LINK_HEADER, link);
    request.metadata_mut().insert(LANE_HEADER, MetadataValue::from_static(lane_name(lane)));

    let sent_at = Instant::now();
    let to_error = |status| setup_error(status::to_peer_error(&status));
    let response = endpoint::client(channel).exchange(request).await.map_err(to_error)?;

    let mut replies = response.into_inner();
    let greeting = replies.message().await.map_err(to_error)?.ok_or(PeerError::Unreachable)?;
    shared.admit_reply(greeting.header, Some(attempt.target.instance), sent_at)?;

    let replies = shared.reassembler.reassemble(replies).map(|message| message.map(Some));
    Ok(replies.chain(stream::once(async { Ok(None) })).boxed())
}

/// Maps an error that occurred before the link came up. No request has been sent yet, so a lost
/// connection counts as unreachable.
fn setup_error(error: PeerError) -> PeerError {
    match error {
        PeerError::Lost | PeerError::TimedOut => PeerError::Unreachable,
        error => error,
    }
}

/// Passes replies to their callers until the link closes. Returns the reason why it closed.
///
/// A peer that shuts down gracefully closes each stream after its last reply. When the first stream
/// closes, this node stops sending and drains the other one.
async fn read_replies(
    peer: &Peer,
    shared: &MeshContext,
    attempt: &ConnectionAttempt,
    mut incoming: impl Stream<Item = ReplyStreamItem> + Unpin,
) -> PeerError {
    let mut topologies = TopologyCache::default();
    let mut matched = Vec::new();
    let mut deadline = None;

    loop {
        let next = match deadline {
            None => incoming.next().await,
            Some(deadline) => {
                tokio::time::timeout_at(deadline, incoming.next()).await.unwrap_or(None)
            }
        };

        match next {
            None => return PeerError::Unreachable,
            Some(Err(status)) => return link_error(&status),
            Some(Ok(None)) => {
                shared.fail_requests(
                    peer.close(attempt, &PeerError::Unreachable),
                    &PeerError::Unreachable,
                );
                deadline = Some(Instant::now() + shared.options.drain_timeout);
            }
            Some(Ok(Some(message))) => {
                shared.metrics.record_received(&message);
                let header =
                    match shared.admit_header(message.header, Some(attempt.target.instance)) {
                        Ok(header) => header,
                        Err(error) => return error,
                    };

                matched.extend(message.replies.into_iter().map(|reply| MatchedReply {
                    id: reply.id,
                    result: replica::read_reply(reply.reply, &mut topologies),
                    request: None,
                }));
                complete_requests(peer, shared, &header, &mut matched);
                complete_forwards(peer, shared, &header, message.verdicts);
                if message.is_last {
                    peer.fail_unread_proposals(attempt);
                }
            }
        }
    }
}

/// Drains `matched`, and delivers each reply to its caller if the caller is still waiting.
fn complete_requests(
    peer: &Peer,
    shared: &MeshContext,
    header: &Header,
    matched: &mut Vec<MatchedReply>,
) {
    peer.match_requests(matched);

    // Record a sample of the peer's clock. The peer read its clock sometime after all of these
    // requests were queued, so the newest request narrows down that moment best.
    let requests = matched.iter().filter_map(|reply| reply.request.as_ref());
    let sent_at = requests.map(|request| request.queued_at).max();
    if let Some(sent_at) = sent_at
        && let Some(handler) = shared.handler()
    {
        handler.record_peer_clock(header, sent_at);
    }

    let now = Instant::now();
    for MatchedReply { result, request, .. } in matched.drain(..) {
        let Some(request) = request else { continue };
        shared.metrics.duration_seconds.record((now - request.queued_at).as_secs_f64());
        if let Err(error) = &result {
            shared.metrics.record_failure(error);
        }
        request
            .reply_to
            .send(result.map(|reply| shared.options.read_values.reserve_for_reply(reply)));
    }
}

/// Delivers proposal results to the callers that are still waiting. A proposal takes several round
/// trips, so it is left out of the request latency metric.
fn complete_forwards(
    peer: &Peer,
    shared: &MeshContext,
    header: &Header,
    verdicts: Vec<proto::Forwarded>,
) {
    let mut sent_at = None;
    for verdict in verdicts {
        let Some(pending) = peer.take_pending_forward(verdict.id) else { continue };
        sent_at = sent_at.max(Some(pending.queued_at));
        pending.complete(forward::read_reply(verdict));
    }

    if let Some(sent_at) = sent_at
        && let Some(handler) = shared.handler()
    {
        handler.record_peer_clock(header, sent_at);
    }
}

/// Returns the error with which new requests are rejected while the link is down.
fn link_error(status: &Status) -> PeerError {
    match status::to_peer_error(status) {
        error @ (PeerError::WrongRecipient | PeerError::ForeignCluster(_)) => error,
        _ => PeerError::Unreachable,
    }
}

/// The gRPC metadata keys that say which connection (link) a stream belongs to, and whether it
/// carries small or large values (its lane).
pub(in crate::mesh) const LINK_HEADER: &str = "a3-link";
pub(in crate::mesh) const LANE_HEADER: &str = "a3-lane";

pub(in crate::mesh) fn lane_name(lane: Lane) -> &'static str {
    match lane {
        Lane::Small => "small",
        Lane::Large => "large",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Highest;

    impl Entropy for Highest {
        fn u64(&self) -> u64 {
            u64::MAX
        }
    }

    struct Lowest;

    impl Entropy for Lowest {
        fn u64(&self) -> u64 {
            0
        }
    }

    #[test]
    fn backoff_doubles_up_to_limit_with_half_jitter() {
        let min = Duration::from_millis(50);
        let max = Duration::from_secs(1);
        let between = |n| {
            (backoff(n, min, max, &Lowest).as_millis(), backoff(n, min, max, &Highest).as_millis())
        };
        assert_eq!([0, 1, 2].map(between), [(25, 50), (50, 100), (100, 200)]);
        assert_eq!([5, 40].map(between), [(500, 1000), (500, 1000)]);
    }
}
