//! The node's end of the recording.
//!
//! Observations are buffered, so `kill -9` can lose the last few. That must never hide a change on
//! disk. Those are therefore sent *before* their commit and confirmed after it, as in a write-ahead
//! log. If the confirmation never arrives, the timeline shows a gap.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::{CommitObserver, DiskChange, DiskChangeReason};
use a3_types::{Key, Version};
use parking_lot::Mutex;

use super::frame::{self, FrameHead, Topic};
use super::{Moment, now, spawn};
use crate::Cause;
use crate::observation::{ClientRequest, ClientResponse, Observation, RecordExcerpt};

const FLUSH_INTERVAL: Duration = Duration::from_millis(50);
/// After waiting this long for `a3 dev`, which may be suspended, commits no longer wait for it.
const WRITE_TIMEOUT: Duration = Duration::from_millis(200);
/// Further observations are dropped.
const BUFFER_BYTES_MAX: usize = 4 << 20;

#[derive(Debug)]
pub struct Recorder {
    socket: UnixStream,
    buffer: Mutex<FrameBuffer>,
    /// The bytes that are being written. Its lock keeps the frames in order.
    sending: Mutex<Vec<u8>>,
}

#[derive(Debug, Default)]
struct FrameBuffer {
    bytes: Vec<u8>,
    last: Moment,
    has_dropped: bool,
    is_stalled: bool,
    is_closed: bool,
}

impl FrameBuffer {
    fn push(&mut self, contents: &impl serde::Serialize) {
        if self.bytes.len() >= BUFFER_BYTES_MAX {
            self.has_dropped = true;
        } else if !self.is_closed {
            frame::append(&mut self.bytes, contents);
        }
    }
}

impl Recorder {
    /// Reports to the socket that [`super::Collector::connect`] has returned.
    ///
    /// # Errors
    /// If it is not a socket, or no thread can be started.
    pub fn start(socket: UnixStream) -> io::Result<Arc<Self>> {
        socket.set_read_timeout(Some(FLUSH_INTERVAL))?;
        socket.set_write_timeout(Some(WRITE_TIMEOUT))?;
        let recorder =
            Arc::new(Self { socket, buffer: Mutex::default(), sending: Mutex::default() });
        let flusher = Arc::clone(&recorder);
        spawn(move || flusher.keep_flushing())?;
        Ok(recorder)
    }

    /// Returns the id of the request, for [`Self::response`].
    pub fn request(&self, key: &Key, request: ClientRequest<'_>) -> Moment {
        self.record(key, &Observation::Request(request))
    }

    pub fn response(&self, key: &Key, request: Moment, response: ClientResponse<'_>) {
        self.record(key, &Observation::Response { request, response });
    }

    pub fn response_dropped(&self, key: &Key, version: Version) {
        self.record(key, &Observation::ResponseDropped(version));
    }

    /// Ends the stream after a whole frame, so that a node that restarts itself can continue it.
    pub fn close(&self) {
        self.buffer.lock().is_closed = true;
        self.flush();
    }

    pub(crate) fn record(&self, key: &Key, observation: &Observation<'_>) -> Moment {
        let topic = match observation {
            Observation::Request(_) => Topic::Request,
            Observation::Row { .. } => Topic::Row,
            Observation::Hint { target, .. } => Topic::Hint(*target),
            _ => Topic::Other,
        };
        let mut buffer = self.buffer.lock();
        let at = now().max(buffer.last + 1);
        buffer.last = at;
        buffer.push(&(FrameHead::Observed { at, key: key.as_bytes(), topic }, observation));
        at
    }

    /// Flushes at intervals, and whenever the collector sends a byte.
    fn keep_flushing(&self) {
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
        let mut sending = self.sending.lock();
        if sending.is_empty() {
            let mut buffer = self.buffer.lock();
            std::mem::swap(&mut *sending, &mut buffer.bytes);
            if std::mem::take(&mut buffer.has_dropped) {
                frame::append(&mut sending, &FrameHead::Dropped(now()));
            }
        }
        while !sending.is_empty() {
            match (&self.socket).write(&sending) {
                Ok(written @ 1..) => drop(sending.drain(..written)),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                _ => break,
            }
        }
        self.buffer.lock().is_stalled = !sending.is_empty();
    }
}

impl CommitObserver for Recorder {
    fn before_commit(&self, changes: &[DiskChange]) {
        self.buffer.lock().push(&FrameHead::Committing);
        for change in changes {
            let copy = change.record.as_ref().map(RecordExcerpt::of);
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
        if !self.buffer.lock().is_stalled {
            self.flush();
        }
    }

    fn after_commit(&self) {
        self.buffer.lock().push(&FrameHead::Committed);
    }
}
