//! The proposer's lines of waiting creates (`protocol::register::line`), and the check that lets a
//! create through. `crate::turns` does the waiting.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::{CallKind, ReadPart, ReplicaReply, ReplicaRequest, Submission};
use a3_protocol::register::line::{Line, Standing};
use a3_types::{IdempotencyId, Key, Level, Place, Record};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};

use crate::kv::coordinator::Coordinator;
use crate::kv::request::{Get, ReadPurpose};
use crate::parts::NodeParts;
use crate::shared::reply_inbox::ReplyInbox;

/// How long a waiter's node may take between two calls, in addition to its distance.
const RETURN_TIME: Duration = Duration::from_millis(100);
/// A line does without this node's copy of the key if the disk is slower than this.
const LOCAL_READ_TIMEOUT: Duration = Duration::from_millis(100);
/// How often a quorum is asked about a value, in case this node's copy has missed its deletion.
const QUORUM_READ_INTERVAL: Duration = Duration::from_secs(1);
/// How often all lines are searched for abandoned ones.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
struct SharedLine {
    line: Line,
    /// Belongs to the line, because each wait may be shorter than the interval.
    next_quorum_read: Option<Instant>,
    /// The signal that wakes each running call, with its request.
    calls: Vec<(u64, Arc<Notify>)>,
}

impl SharedLine {
    fn wake_next(&self) {
        for next in self.line.next_in_line() {
            for (_, signal) in self.calls.iter().filter(|(request, _)| *request == next) {
                signal.notify_one();
            }
        }
    }
}

pub(crate) struct Lines {
    parts: NodeParts,
    started_at: Instant,
    by_key: Mutex<BTreeMap<Key, SharedLine>>,
    next_sweep: Mutex<Instant>,
}

impl Lines {
    pub(super) fn new(parts: &NodeParts) -> Self {
        let now = Instant::now();
        Self {
            parts: parts.clone(),
            started_at: now,
            by_key: Mutex::default(),
            next_sweep: Mutex::new(now),
        }
    }

    /// Joins the key's line, or returns to it.
    pub(crate) fn enter(&self, key: &Key, place: Place) -> Visit<'_> {
        let key = key.deep_copy();
        let signal = Arc::<Notify>::default();

        let mut lines = self.by_key.lock();
        let shared = lines.entry(key.clone()).or_default();
        shared.line.on_call_started(place);
        shared.calls.push((place.request, Arc::clone(&signal)));
        Visit { lines: self, key, place, signal }
    }

    /// Returns the turn if the create may be proposed now. Dropping it lets the next waiter in.
    pub(super) async fn try_turn(
        &self,
        key: &Key,
        place: Place,
        idempotency: Option<IdempotencyId>,
    ) -> Option<Visit<'_>> {
        let visit = self.enter(key, place);
        visit.read_local_copy().await;
        if visit.standing() == Standing::Turn {
            return Some(visit);
        }

        // A retry would otherwise wait for the value that its first attempt has created.
        if let Some(request) = idempotency
            && self.has_result(key, request).await
        {
            return Some(visit);
        }

        visit.keep_place();
        self.remove_abandoned_lines();
        None
    }

    /// Whether this node's register of the key has a result under the request's idempotency key.
    async fn has_result(&self, key: &Key, request: IdempotencyId) -> bool {
        let Some(ring) = self.parts.routing.ring() else { return false };

        let read = self.parts.store.recent_results(ring.token(key).slot(), key.clone());
        let Ok(Ok(results)) = timeout(LOCAL_READ_TIMEOUT, read).await else { return false };
        results.entries().iter().any(|result| result.request.key == request.key)
    }

    /// Tells the key's line, if there is one, about a record.
    pub(super) fn on_record(&self, key: &Key, record: &Record) {
        if let Some(shared) = self.by_key.lock().get_mut(key) {
            shared.line.on_record(record);
            shared.wake_next();
        }
    }

    /// A line normally ends with its last call, but not if a waiter is still expected then.
    fn remove_abandoned_lines(&self) {
        let mut next_sweep = self.next_sweep.lock();
        if Instant::now() < *next_sweep {
            return;
        }
        *next_sweep = Instant::now() + SWEEP_INTERVAL;

        let now_ms = self.now_ms();
        let mut lines = self.by_key.lock();
        lines.retain(|_, shared| !shared.calls.is_empty() || shared.line.remove_absent(now_ms));
    }

    fn now_ms(&self) -> u64 {
        self.started_at.elapsed().as_millis() as u64
    }
}

/// One call's presence in a line.
pub(crate) struct Visit<'a> {
    lines: &'a Lines,
    key: Key,
    place: Place,
    signal: Arc<Notify>,
}

impl Visit<'_> {
    pub(crate) fn standing(&self) -> Standing {
        let median = self.lines.parts.clock.median_time().earlier;
        self.with_line(|line| line.try_turn(self.place.request, self.lines.now_ms(), median))
    }

    /// Keeps the place after this call, until the waiter's node has had time to make the next one.
    pub(crate) fn keep_place(&self) {
        let distance = self.lines.parts.health.round_trip(self.place.node).distance();
        let until_ms = self.lines.now_ms() + (RETURN_TIME + 2 * distance).as_millis() as u64;
        self.with_line(|line| line.expect(self.place.request, until_ms));
    }

    /// Returns when the standing may have changed, other than by the passing of time.
    pub(crate) async fn wait_for_movement(&self) {
        self.signal.notified().await;
    }

    /// Converts a time of [`Standing::Behind`].
    pub(crate) fn instant_of(&self, ms: u64) -> Instant {
        self.lines.started_at + Duration::from_millis(ms)
    }

    /// Reads this node's copy, which also reflects plain writes and other proposers' decisions.
    pub(crate) async fn read_local_copy(&self) {
        let parts = &self.lines.parts;
        let Some(ring) = parts.routing.ring() else { return };

        let inbox = ReplyInbox::new();
        let request =
            ReplicaRequest::Read { key: self.key.clone(), part: ReadPart::Record, hints: false };
        let token = ring.token(&self.key);
        let read =
            Submission { token, request, reply_to: inbox.reply_to(0), kind: CallKind::Client };
        parts.store.submit([read].into());

        let reply = timeout(LOCAL_READ_TIMEOUT, inbox.next()).await;
        if let Ok((_, Ok(ReplicaReply::Record { record: Some(record), .. }))) = reply {
            self.with_line(|line| line.on_record(&record));
        }
    }

    /// Reads the key from a quorum now and then. Never returns.
    pub(crate) async fn follow_quorum(&self, coordinator: &Coordinator) {
        loop {
            let in_a_while = || Instant::now() + QUORUM_READ_INTERVAL;
            let due =
                self.with_shared(|shared| *shared.next_quorum_read.get_or_insert(in_a_while()));
            sleep_until(due).await;

            let known_before = self.with_line(|line| line.newest_version());
            let key = self.key.clone();
            let deadline = in_a_while().into();
            let get = Get { key, level: Level::Quorum, deadline, purpose: ReadPurpose::Range };
            let result = coordinator.read(get).await;

            self.with_shared(|shared| {
                shared.next_quorum_read = None;
                if let Ok(found) = result {
                    shared.line.on_quorum_read(known_before, found.record.as_ref());
                    shared.wake_next();
                }
            });
        }
    }

    fn with_line<T>(&self, action: impl FnOnce(&mut Line) -> T) -> T {
        self.with_shared(|shared| action(&mut shared.line))
    }

    fn with_shared<T>(&self, action: impl FnOnce(&mut SharedLine) -> T) -> T {
        action(self.lines.by_key.lock().entry(self.key.clone()).or_default())
    }
}

impl Drop for Visit<'_> {
    fn drop(&mut self) {
        let mut lines = self.lines.by_key.lock();
        let Some(shared) = lines.get_mut(&self.key) else { return };

        shared.calls.retain(|(_, signal)| !Arc::ptr_eq(signal, &self.signal));
        shared.line.on_call_ended(self.place.request);
        if shared.line.remove_absent(self.lines.now_ms()) {
            shared.wake_next();
        } else {
            lines.remove(&self.key);
        }
    }
}
