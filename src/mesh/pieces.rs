//! Huge values travel in pieces, ahead of their message.
//!
//! tonic copies each message into a buffer of its stream, and that buffer never shrinks. Whole
//! values would therefore stay in memory four times for each peer. With pieces, the receiver also
//! learns the length first, and can wait for memory. Older programs get whole messages.

use std::sync::Arc;
use std::time::Duration;

use a3_types::limits::{HUGE_VALUE_BYTES_MIN, VALUE_BYTES_CEILING};
use bytes::Bytes;
use futures_util::stream::{self, BoxStream, Stream, StreamExt};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;
use tonic::Status;

use crate::mesh::wire::proto::{self, Piece, reply, request};

/// The metadata with which each side of a stream shows that it reads pieces.
pub(super) const PIECES: &str = "a3-pieces";
const PIECE_BYTES: usize = 256 * 1024;
/// A peer that sends no piece for this long no longer keeps the values of others waiting.
const STALLED_AFTER: Duration = Duration::from_secs(2);
/// A huge value has a message of its own, but a promise may have two. Mostly they are equal, and an
/// empty piece stands for the second one.
const VALUES_MAX: usize = 2;

/// A message of a stream.
pub(super) trait Divisible: Default + Send + 'static {
    fn piece(&mut self) -> &mut Option<Piece>;
    fn records(&mut self) -> impl Iterator<Item = &mut proto::Record>;
}

impl Divisible for proto::Requests {
    fn piece(&mut self) -> &mut Option<Piece> {
        &mut self.piece
    }

    fn records(&mut self) -> impl Iterator<Item = &mut proto::Record> {
        self.requests.iter_mut().filter_map(|request| match request.request.as_mut()? {
            request::Request::Write(write) => write.record.as_mut(),
            request::Request::Hint(hint) => hint.record.as_mut(),
            request::Request::Accept(state) => state.record.as_mut(),
            _ => None,
        })
    }
}

impl Divisible for proto::Replies {
    fn piece(&mut self) -> &mut Option<Piece> {
        &mut self.piece
    }

    fn records(&mut self) -> impl Iterator<Item = &mut proto::Record> {
        let records = self.replies.iter_mut().flat_map(|reply| match &mut reply.reply {
            Some(reply::Reply::Record(read)) => [read.record.as_mut(), None],
            Some(reply::Reply::Promised(promise)) => {
                [promise.record.as_mut(), promise.accepted.as_mut().and_then(|a| a.record.as_mut())]
            }
            _ => [None, None],
        });
        records.flatten()
    }
}

/// Returns the messages to send for this one.
pub(super) fn divide<M: Divisible>(
    mut message: M,
    peer_reads_pieces: bool,
) -> impl Stream<Item = M> {
    let (mut pieces, mut last) = (Vec::new(), Bytes::new());
    for (proto::Record { value, .. }, record) in message.records().zip(0..) {
        if peer_reads_pieces && value.len() >= HUGE_VALUE_BYTES_MIN {
            let value = std::mem::take(value);
            if value == last {
                pieces.push(Piece { record, ..Piece::default() });
                continue;
            }
            let value_bytes = value.len() as u32;
            let piece = |chunk| Piece { record, value_bytes, bytes: value.slice_ref(chunk) };
            pieces.extend(value.chunks(PIECE_BYTES).map(piece));
            last = value;
        }
    }
    let carrier = |piece| {
        let mut carrier = M::default();
        *carrier.piece() = Some(piece);
        carrier
    };
    stream::iter(pieces.into_iter().map(carrier).chain([message]))
}

/// The limit of the values that arrive at a time, on all streams of one direction. With one limit
/// for both directions, two nodes could wait for each other.
#[derive(Debug)]
pub(super) struct Arrivals {
    bytes: Semaphore,
    bytes_max: u32,
}

impl Arrivals {
    pub(super) fn new(bytes_max: usize) -> Arc<Self> {
        let bytes_max = u32::try_from(bytes_max).unwrap_or(u32::MAX);
        Arc::new(Self { bytes: Semaphore::new(bytes_max as usize), bytes_max })
    }

    /// Returns the whole messages of a stream.
    pub(super) fn join<M: Divisible>(
        self: &Arc<Self>,
        incoming: impl Stream<Item = Result<M, Status>> + Send + 'static,
    ) -> BoxStream<'static, Result<M, Status>> {
        let messages =
            stream::unfold((Arc::clone(self), incoming.boxed()), |(limit, mut incoming)| async {
                let message = limit.next(&mut incoming).await.transpose()?;
                Some((message, (limit, incoming)))
            });
        messages.fuse().boxed()
    }

    async fn next<M: Divisible>(
        &self,
        incoming: &mut BoxStream<'static, Result<M, Status>>,
    ) -> Result<Option<M>, Status> {
        let invalid = || Status::invalid_argument("the pieces of a value do not fit together");
        let mut values: Vec<(u32, Vec<u8>)> = Vec::new();
        let (mut missing, mut permit) = (0, None::<SemaphorePermit<'_>>);
        loop {
            let mut next = None;
            if permit.is_some() {
                next = timeout(STALLED_AFTER, incoming.next()).await.ok();
            }
            if next.is_none() {
                permit = None;
                next = Some(incoming.next().await);
            }
            let Some(mut message) = next.flatten().transpose()? else { return Ok(None) };
            let Some(Piece { record, value_bytes, bytes }) = message.piece().take() else {
                let mut last = Bytes::new();
                for (record, value) in values {
                    last = if value.is_empty() { last } else { value.into() };
                    message.records().nth(record as usize).ok_or_else(invalid)?.value =
                        last.clone();
                }
                return if missing == 0 { Ok(Some(message)) } else { Err(invalid()) };
            };
            if missing == 0 {
                missing = value_bytes as usize;
                if missing > VALUE_BYTES_CEILING || values.len() == VALUES_MAX {
                    return Err(invalid());
                }
                if permit.is_none() {
                    // The semaphore is never closed.
                    permit = self.bytes.acquire_many(value_bytes.min(self.bytes_max)).await.ok();
                }
                values.push((record, Vec::with_capacity(missing)));
            }
            missing = missing.checked_sub(bytes.len()).ok_or_else(invalid)?;
            values.last_mut().ok_or_else(invalid)?.1.extend_from_slice(&bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::mesh::tests::write;
    use crate::mesh::wire::replica;

    fn huge() -> proto::Requests {
        let value: Vec<u8> = (0..251).cycle().take(HUGE_VALUE_BYTES_MIN).collect();
        proto::Requests {
            requests: vec![replica::request(1, write("k", value))],
            ..Default::default()
        }
    }

    #[tokio::test]
    async fn huge_value_is_divided_only_for_a_peer_that_reads_pieces() {
        for (reads_pieces, count) in [(true, 6), (false, 1)] {
            assert_eq!(divide(huge(), reads_pieces).count().await, count);
            let mut joined = Arrivals::new(1).join(divide(huge(), reads_pieces).map(Ok));
            assert!(joined.next().await.unwrap().unwrap() == huge());
        }
        let mut incomplete = Arrivals::new(1).join(divide(huge(), true).skip(1).map(Ok));
        assert!(incomplete.next().await.unwrap().is_err());
    }

    #[tokio::test]
    async fn equal_values_of_a_message_travel_once() {
        let mut twice = huge();
        twice.requests.extend(huge().requests);
        assert_eq!(divide(twice.clone(), true).count().await, 7);
        let mut joined = Arrivals::new(1).join(divide(twice.clone(), true).map(Ok));
        assert!(joined.next().await.unwrap().unwrap() == twice);
    }

    #[tokio::test(start_paused = true)]
    async fn value_waits_for_another_one_until_that_stalls() {
        let limit = Arrivals::new(1);
        let mut first = limit.join(divide(huge(), true).take(1).chain(stream::pending()).map(Ok));
        let mut second = limit.join(divide(huge(), true).map(Ok));
        assert!(first.next().now_or_never().is_none() && second.next().now_or_never().is_none());
        assert!(timeout(2 * STALLED_AFTER, first.next()).await.is_err());
        assert!(second.next().await.unwrap().is_ok());
    }
}
