//! Splits huge values into pieces, which are sent ahead of the message that they belong to.
//!
//! tonic copies each message into a per-stream buffer that never shrinks, so sending a huge value
//! in one message would permanently tie up several times its size for each peer. The first piece
//! also tells the receiver the value's total length, so the receiver can wait until it has enough
//! memory.

use std::sync::Arc;
use std::time::Duration;

use a3_ports::{Reservation, ValuePool};
use a3_types::limits::{HUGE_VALUE_BYTES_MIN, VALUE_BYTES_CEILING};
use bytes::Bytes;
use futures_util::stream::{self, BoxStream, Stream, StreamExt};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;
use tonic::Status;

use crate::mesh::wire::proto::{self, Piece, reply, request};

const PIECE_BYTES: usize = 256 * 1024;
/// If a peer stalls in the middle of a value for this long, its share of the memory budget is
/// released, so that it cannot block other peers.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of huge values per message. A Paxos promise may carry two: the accepted value and
/// the stored value. If they are equal, an empty piece is sent in place of the second.
const SPLIT_VALUES_MAX: usize = 2;

/// A stream message whose values can be split into pieces.
pub(super) trait SplittableMessage: Default + Send + 'static {
    fn piece(&mut self) -> &mut Option<Piece>;
    fn records(&mut self) -> impl Iterator<Item = &mut proto::Record>;
}

impl SplittableMessage for proto::Requests {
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

impl SplittableMessage for proto::Replies {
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

/// Moves the huge values out of `message`, and yields their pieces followed by the message itself.
pub(super) fn split_into_pieces<M: SplittableMessage>(mut message: M) -> impl Stream<Item = M> {
    let mut pieces = Vec::new();
    let mut previous_value = Bytes::new();
    for (proto::Record { value, .. }, record) in message.records().zip(0..) {
        if value.len() < HUGE_VALUE_BYTES_MIN {
            continue;
        }

        let value = std::mem::take(value);
        if value == previous_value {
            pieces.push(Piece { record, ..Piece::default() });
            continue;
        }

        let value_bytes = value.len() as u32;
        for chunk in value.chunks(PIECE_BYTES) {
            pieces.push(Piece { record, value_bytes, bytes: value.slice_ref(chunk) });
        }
        previous_value = value;
    }

    let carrier = |piece| {
        let mut carrier = M::default();
        *carrier.piece() = Some(piece);
        carrier
    };
    stream::iter(pieces.into_iter().map(carrier).chain([message]))
}

/// Reassembles huge values from their pieces, within a memory budget shared by several streams.
/// Requests and replies use separate budgets, because otherwise two nodes could deadlock.
#[derive(Debug)]
pub(super) struct Reassembler {
    byte_permits: Semaphore,
    bytes_max: u32,
    /// The values in replies also count against the memory for reads, where they end up.
    read_values: Option<Arc<ValuePool>>,
}

/// The memory for the values of one message. It is released on drop.
struct MessageMemory<'a> {
    _permit: Option<SemaphorePermit<'a>>,
    _reservation: Option<Reservation>,
}

impl Reassembler {
    pub(super) fn for_requests(bytes_max: usize) -> Arc<Self> {
        Self::new(bytes_max, None)
    }

    pub(super) fn for_replies(bytes_max: usize, read_values: Arc<ValuePool>) -> Arc<Self> {
        Self::new(bytes_max, Some(read_values))
    }

    fn new(bytes_max: usize, read_values: Option<Arc<ValuePool>>) -> Arc<Self> {
        let bytes_max = u32::try_from(bytes_max).unwrap_or(u32::MAX);
        let byte_permits = Semaphore::new(bytes_max as usize);
        Arc::new(Self { byte_permits, bytes_max, read_values })
    }

    /// Turns a stream that may contain pieces into a stream of complete messages.
    pub(super) fn reassemble<M: SplittableMessage>(
        self: &Arc<Self>,
        incoming: impl Stream<Item = Result<M, Status>> + Send + 'static,
    ) -> BoxStream<'static, Result<M, Status>> {
        let messages =
            stream::unfold((Arc::clone(self), incoming.boxed()), |(limit, mut incoming)| async {
                let message = limit.next_message(&mut incoming).await.transpose()?;
                Some((message, (limit, incoming)))
            });
        messages.fuse().boxed()
    }

    async fn next_message<M: SplittableMessage>(
        &self,
        incoming: &mut BoxStream<'static, Result<M, Status>>,
    ) -> Result<Option<M>, Status> {
        let mut values: Vec<(u32, Vec<u8>)> = Vec::new();
        let mut missing_bytes = 0;
        let mut memory = None;

        loop {
            // If the sender stalls, release its share of the memory budget, but keep waiting for
            // the next piece.
            let mut next = None;
            if memory.is_some() {
                next = timeout(STALL_TIMEOUT, incoming.next()).await.ok();
            }
            if next.is_none() {
                memory = None;
                next = Some(incoming.next().await);
            }

            let Some(mut message) = next.flatten().transpose()? else { return Ok(None) };
            let Some(Piece { record, value_bytes, bytes }) = message.piece().take() else {
                restore_values(&mut message, values)?;
                return if missing_bytes == 0 { Ok(Some(message)) } else { Err(invalid_pieces()) };
            };

            let starts_new_value = missing_bytes == 0;
            if starts_new_value {
                missing_bytes = value_bytes as usize;
                if missing_bytes > VALUE_BYTES_CEILING || values.len() == SPLIT_VALUES_MAX {
                    return Err(invalid_pieces());
                }
                if memory.is_none() {
                    memory = Some(self.wait_for_memory(value_bytes).await);
                }
                values.push((record, Vec::with_capacity(missing_bytes)));
            }

            missing_bytes = missing_bytes.checked_sub(bytes.len()).ok_or_else(invalid_pieces)?;
            let (_, value) = values.last_mut().ok_or_else(invalid_pieces)?;
            value.extend_from_slice(&bytes);
        }
    }

    async fn wait_for_memory(&self, value_bytes: u32) -> MessageMemory<'_> {
        // The semaphore is never closed.
        let permit = self.byte_permits.acquire_many(value_bytes.min(self.bytes_max)).await.ok();

        let reservation = match &self.read_values {
            Some(pool) => Some(pool.reserve_for_arrival(value_bytes as usize).await),
            None => None,
        };
        MessageMemory { _permit: permit, _reservation: reservation }
    }
}

/// Puts each reassembled value back into the record at the given index. An empty value stands for
/// a copy of the previous one.
fn restore_values(
    message: &mut impl SplittableMessage,
    values: Vec<(u32, Vec<u8>)>,
) -> Result<(), Status> {
    let mut current = Bytes::new();
    for (index, value) in values {
        if !value.is_empty() {
            current = value.into();
        }
        let record = message.records().nth(index as usize).ok_or_else(invalid_pieces)?;
        record.value = current.clone();
    }
    Ok(())
}

fn invalid_pieces() -> Status {
    Status::invalid_argument("cannot reassemble the value from its chunks")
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
            requests: vec![replica::write_request(1, write("k", value))],
            ..Default::default()
        }
    }

    #[tokio::test]
    async fn huge_value_is_divided_and_reassembled() {
        assert_eq!(split_into_pieces(huge()).count().await, 6);
        let mut joined = Reassembler::for_requests(1).reassemble(split_into_pieces(huge()).map(Ok));
        assert!(joined.next().await.unwrap().unwrap() == huge());

        let mut incomplete =
            Reassembler::for_requests(1).reassemble(split_into_pieces(huge()).skip(1).map(Ok));
        assert!(incomplete.next().await.unwrap().is_err());
    }

    #[tokio::test]
    async fn equal_values_of_a_message_travel_once() {
        let mut twice = huge();
        twice.requests.extend(huge().requests);
        assert_eq!(split_into_pieces(twice.clone()).count().await, 7);

        let mut joined =
            Reassembler::for_requests(1).reassemble(split_into_pieces(twice.clone()).map(Ok));
        assert!(joined.next().await.unwrap().unwrap() == twice);
    }

    #[tokio::test(start_paused = true)]
    async fn arriving_reply_counts_against_the_memory_for_reads_until_it_stalls() {
        let read_values = ValuePool::new(2 * HUGE_VALUE_BYTES_MIN);
        let _load = read_values.reserve(HUGE_VALUE_BYTES_MIN);
        let first_piece = split_into_pieces(huge()).take(1).chain(stream::pending());
        let mut arriving =
            Reassembler::for_replies(1, Arc::clone(&read_values)).reassemble(first_piece.map(Ok));

        assert!(arriving.next().now_or_never().is_none());
        assert!(read_values.reserve(HUGE_VALUE_BYTES_MIN).is_none());

        assert!(timeout(2 * STALL_TIMEOUT, arriving.next()).await.is_err());
        assert!(read_values.reserve(HUGE_VALUE_BYTES_MIN).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn reassembly_waits_for_capacity_until_the_earlier_value_stalls() {
        let limit = Reassembler::for_requests(1);
        let mut first =
            limit.reassemble(split_into_pieces(huge()).take(1).chain(stream::pending()).map(Ok));
        let mut second = limit.reassemble(split_into_pieces(huge()).map(Ok));

        assert!(first.next().now_or_never().is_none());
        assert!(second.next().now_or_never().is_none());

        assert!(timeout(2 * STALL_TIMEOUT, first.next()).await.is_err());
        assert!(second.next().await.unwrap().is_ok());
    }
}
