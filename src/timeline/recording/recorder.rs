//! Buffers a node's observations and streams them to the collector.
//!
//! Because observations are buffered, `kill -9` can lose the last few. A change on disk must never
//! go unnoticed, however, so each change is sent *before* it is committed and confirmed afterward,
//! as in a write-ahead log. If the confirmation never arrives, the timeline shows a gap.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::{CommitObserver, DiskChange, DiskChangeReason};
use a3_types::{IdempotencyId, Key, NodeNum, Version};
use parking_lot::Mutex;

use super::frame::{self, FrameHead, Topic};
use super::{MemoryRecording, Moment, now, spawn};
use crate::Cause;
use crate::observation::{ClientRequest, ClientResponse, Observation, RecordExcerpt};

const FLUSH_INTERVAL: Duration = Duration::from_millis(50);
/// The timeout for writing to the collector's socket. After a timeout, commits skip flushing until
/// the socket drains, so that a suspended `a3 dev` cannot block the node.
const WRITE_TIMEOUT: Duration = Duration::from_millis(200);
/// Once the buffer reaches this size, new observations are dropped.
const BUFFER_BYTES_MAX: usize = 4 << 20;
const DETAIL_BYTES_MAX: usize = 200;

#[derive(Debug)]
pub struct Recorder {
    sink: Sink,
}

#[derive(Debug)]
enum Sink {
    Socket(Arc<SocketSink>),
    Memory(NodeNum, Arc<MemoryRecording>),
}

#[derive(Debug)]
struct SocketSink {
    socket: UnixStream,
    buffer: Mutex<FrameBuffer>,
    /// The frames taken from `buffer` that have yet to be written to the socket. The lock is held
    /// while writing, so that concurrent flushes cannot reorder them.
    outgoing: Mutex<Vec<u8>>,
}

#[derive(Debug, Default)]
struct FrameBuffer {
    bytes: Vec<u8>,
    last_moment: Moment,
    has_overflowed: bool,
    is_stalled: bool,
    is_closed: bool,
}

impl FrameBuffer {
    fn push(&mut self, contents: &impl serde::Serialize) {
        if self.bytes.len() >= BUFFER_BYTES_MAX {
            self.has_overflowed = true;
        } else if !self.is_closed {
            frame::append(&mut self.bytes, contents);
        }
    }
}

impl Recorder {
    /// Starts reporting to a socket that was created by [`super::Collector::connect`].
    ///
    /// # Errors
    /// Fails if `socket` is not actually a socket, or the flush thread cannot be started.
    pub fn start(socket: UnixStream) -> io::Result<Arc<Self>> {
        socket.set_read_timeout(Some(FLUSH_INTERVAL))?;
        socket.set_write_timeout(Some(WRITE_TIMEOUT))?;

        let sink =
            Arc::new(SocketSink { socket, buffer: Mutex::default(), outgoing: Mutex::default() });
        let flusher = Arc::clone(&sink);
        spawn(move || flusher.flush_loop())?;
        Ok(Arc::new(Self { sink: Sink::Socket(sink) }))
    }

    /// Reports the observations of `node` to a recording in the same process.
    pub fn in_memory(node: NodeNum, recording: &Arc<MemoryRecording>) -> Arc<Self> {
        Arc::new(Self { sink: Sink::Memory(node, Arc::clone(recording)) })
    }

    /// Records a client request, and returns an ID to pass to [`Self::record_response`].
    pub fn record_request(&self, key: &Key, request: ClientRequest<'_>) -> Moment {
        self.record(key, &Observation::Request(request))
    }

    /// Records the idempotency key of a request, so that its retries can be recognized.
    pub fn record_idempotency_key(&self, key: &Key, request: Moment, id: IdempotencyId) {
        let hash = (id.key ^ id.request) as u64;
        self.record(key, &Observation::IdempotencyKey { request, hash });
    }

    pub fn record_response(&self, key: &Key, request: Moment, response: ClientResponse<'_>) {
        let detail =
            response.detail.map(|text| &text[..text.floor_char_boundary(DETAIL_BYTES_MAX)]);
        let response = ClientResponse { detail, ..response };
        self.record(key, &Observation::Response { request, response });
    }

    pub fn record_dropped_response(&self, key: &Key, version: Version) {
        self.record(key, &Observation::ResponseDropped(version));
    }

    /// Stops recording and flushes the buffered frames. This leaves no partial frame in the stream,
    /// so a node that restarts itself can keep using the same socket.
    pub fn close(&self) {
        if let Sink::Socket(sink) = &self.sink {
            sink.close();
        }
    }

    pub(crate) fn record(&self, key: &Key, observation: &Observation<'_>) -> Moment {
        match &self.sink {
            Sink::Socket(sink) => sink.record(key, observation),
            Sink::Memory(node, recording) => recording.record(*node, Some(key), observation),
        }
    }
}

impl SocketSink {
    fn close(&self) {
        self.buffer.lock().is_closed = true;
        self.flush();
    }

    fn record(&self, key: &Key, observation: &Observation<'_>) -> Moment {
        let topic = match observation {
            Observation::Request(_) => Topic::Request,
            Observation::Row { .. } => Topic::Row,
            Observation::Hint { target, .. } => Topic::Hint(*target),
            _ if observation.is_read_message() => Topic::ReadMessage,
            _ => Topic::Other,
        };

        // An observation's timestamp is also its ID, so timestamps must be strictly increasing.
        let mut buffer = self.buffer.lock();
        let at = now().max(buffer.last_moment + 1);
        buffer.last_moment = at;
        buffer.push(&(FrameHead::Observation { at, key: key.as_bytes(), topic }, observation));
        at
    }

    /// Flushes periodically, and whenever the collector requests it by sending a byte.
    fn flush_loop(&self) {
        while !self.buffer.lock().is_closed {
            match (&self.socket).read(&mut [0; 64]).map_err(|error| error.kind()) {
                Ok(1..) => self.buffer.lock().push(&FrameHead::CaughtUp(now())),
                Err(ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted) => {}
                Ok(0) | Err(_) => return self.close(),
            }
            self.flush();
        }
    }

    fn flush(&self) {
        let mut outgoing = self.outgoing.lock();
        if outgoing.is_empty() {
            let mut buffer = self.buffer.lock();
            std::mem::swap(&mut *outgoing, &mut buffer.bytes);
            if std::mem::take(&mut buffer.has_overflowed) {
                frame::append(&mut outgoing, &FrameHead::Dropped(now()));
            }
        }

        while !outgoing.is_empty() {
            match (&self.socket).write(&outgoing) {
                Ok(written @ 1..) => {
                    outgoing.drain(..written);
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                _ => break,
            }
        }

        self.buffer.lock().is_stalled = !outgoing.is_empty();
    }
}

impl CommitObserver for Recorder {
    fn before_commit(&self, changes: &[DiskChange]) {
        if let Sink::Socket(sink) = &self.sink {
            sink.buffer.lock().push(&FrameHead::Committing);
        }

        for change in changes {
            let copy = change.record.as_ref().map(RecordExcerpt::from_record);
            let cause = match change.reason {
                DiskChangeReason::Request => Cause::Unknown,
                DiskChangeReason::Expiry => Cause::Expiry,
                DiskChangeReason::Transfer => Cause::Transfer,
                DiskChangeReason::Purge => Cause::Purge,
                DiskChangeReason::SlotDropped => Cause::Drop,
            };
            let observation = match change.hint_for {
                Some(target) => Observation::Hint { target, copy, cause },
                None => Observation::Row { copy, cause },
            };
            self.record(&change.key, &observation);
        }

        if let Sink::Socket(sink) = &self.sink
            && !sink.buffer.lock().is_stalled
        {
            sink.flush();
        }
    }

    fn after_commit(&self) {
        if let Sink::Socket(sink) = &self.sink {
            sink.buffer.lock().push(&FrameHead::Committed);
        }
    }
}
