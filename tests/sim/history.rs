//! The history of a run, which the checks read: each request of a client with its result, and every
//! record that a disk ever had.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use a3_node::kv::request::{Failure, FailureKind, Outcome, ReadResult, Receipt};
use a3_types::{Accepted, Condition, Content, EntityTags, Hlc, Key, Level, Record, Ttl, Version};
use parking_lot::Mutex;

use crate::network::socket::Socket;

pub(crate) const HOUR_MS: u64 = 3_600_000;

/// The operation that a client requests.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Ask {
    Get,
    /// A value that no other request writes.
    Put(String),
    /// A value that no other request writes, and that expires within minutes.
    PutFor(String, Ttl),
    /// A new expiry time for the existing value: a number of hours that no other request uses.
    Touch(Ttl),
    Delete,
}

/// The precondition of a conditional write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Wish {
    Nothing,
    /// `If-Match: "version"`
    Match(Version),
    /// `If-Match: *`
    Some,
    /// `If-None-Match: *`
    None,
}

impl Wish {
    pub(crate) fn condition(self) -> Condition {
        match self {
            Wish::Nothing => Condition::default(),
            Wish::Match(version) => {
                Condition { if_match: Some(EntityTags::Of(vec![version])), ..Condition::default() }
            }
            Wish::Some => Condition { if_match: Some(EntityTags::Any), ..Condition::default() },
            Wish::None => {
                Condition { if_none_match: Some(EntityTags::Any), ..Condition::default() }
            }
        }
    }

    /// Whether the precondition is met by this live version, or by the absence of a value.
    pub(crate) fn holds(self, live: Option<Version>) -> bool {
        match self {
            Wish::Nothing => true,
            Wish::Match(version) => live == Some(version),
            Wish::Some => live.is_some(),
            Wish::None => live.is_none(),
        }
    }
}

/// The precondition and the `Idempotency-Key`, which make a request go through the key's register.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Terms {
    pub(crate) wish: Wish,
    /// `Idempotency-Key`
    pub(crate) idempotency: Option<String>,
}

/// A request of a client. Clients may send the same request again.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Request {
    pub(crate) key: Key,
    pub(crate) level: Level,
    pub(crate) ask: Ask,
    /// `None` for a plain read or write.
    pub(crate) terms: Option<Terms>,
}

impl Request {
    pub(crate) fn plain(key: Key, level: Level, ask: Ask) -> Self {
        Self { key, level, ask, terms: None }
    }

    pub(crate) fn idempotency(&self) -> Option<&str> {
        self.terms.as_ref()?.idempotency.as_deref()
    }

    /// Returns what the request writes: a value, or `None` for a tombstone. Reads and touches have
    /// no content of their own.
    pub(crate) fn content(&self) -> Option<Option<String>> {
        match &self.ask {
            Ask::Get | Ask::Touch(_) => None,
            Ask::Put(text) | Ask::PutFor(text, _) => Some(Some(text.clone())),
            Ask::Delete => Some(None),
        }
    }

    /// Returns the value that the request carries.
    pub(crate) fn text(&self) -> Option<&str> {
        if let Ask::Put(text) | Ask::PutFor(text, _) = &self.ask { Some(text) } else { None }
    }

    /// Returns the remaining lifetime that a touch sets, in milliseconds.
    pub(crate) fn touches(&self) -> Option<u64> {
        if let Ask::Touch(ttl) = &self.ask { Some(ttl.ms()) } else { None }
    }

    /// Whether the request leaves a value, and whether that value expires.
    pub(crate) fn leaves(&self) -> (bool, bool) {
        (
            matches!(self.ask, Ask::Put(_) | Ask::PutFor(..) | Ask::Touch(_)),
            matches!(self.ask, Ask::PutFor(..) | Ask::Touch(_)),
        )
    }

    /// Whether the request may have written this record.
    pub(crate) fn made(&self, held: &Held) -> bool {
        match self.touches() {
            Some(ttl) => held.ttl == Some(ttl),
            None => !held.is_touched() && self.content() == Some(held.text.clone()),
        }
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} {:?} {}", self.ask, self.key, self.level)?;
        let Some(terms) = &self.terms else { return Ok(()) };
        match &terms.wish {
            Wish::Nothing => {}
            Wish::Match(version) => write!(f, " if-match={version}")?,
            Wish::Some => write!(f, " if-match=*")?,
            Wish::None => write!(f, " if-none-match=*")?,
        }
        terms.idempotency.as_ref().map_or(Ok(()), |name| write!(f, " idempotency-key={name}"))
    }
}

/// The result of a request, as the client received it.
#[derive(Clone, Debug)]
pub(crate) enum Told {
    Wrote(Receipt),
    Found {
        version: Option<Version>,
        text: Option<String>,
        strict: bool,
    },
    Failed(Failure),
    /// An import stored the line. The result of an import names no version.
    Imported,
    /// The node died before it replied.
    Died,
    /// The node was alive and did not reply in time. That is a violation.
    Stuck,
}

impl Told {
    pub(crate) fn found(found: &ReadResult) -> Self {
        let record = found.record.as_ref();
        Told::Found {
            version: record.map(|r| r.version),
            text: record.and_then(text_of),
            strict: found.strict,
        }
    }

    /// Returns the word under which this result is counted.
    pub(crate) fn word(&self) -> &'static str {
        let Told::Failed(failure) = self else {
            return match self {
                Told::Wrote(receipt) if !receipt.strict => "written, not strict",
                Told::Wrote(_) => "written",
                Told::Found { version: Some(version), .. } if version.is_expiry() => "read, ended",
                Told::Found { strict: false, .. } => "read, not strict",
                Told::Found { .. } => "read",
                Told::Imported => "imported",
                Told::Died => "died",
                Told::Stuck | Told::Failed(_) => "stuck",
            };
        };
        match (failure.kind, failure.outcome) {
            (FailureKind::ConditionFailed, _) => "condition failed",
            (FailureKind::Conflict, _) => "conflict",
            (FailureKind::KeyReused, _) => "key reused",
            (FailureKind::ClockSkew { .. }, _) => "clock skew",
            (FailureKind::DiskFull, Some(Outcome::NotApplied)) => "disk full",
            (_, Some(Outcome::NotApplied)) => "not applied",
            (_, Some(Outcome::Applied)) => "applied, level not met",
            (_, Some(Outcome::Unknown)) => "unknown",
            (_, None) => "not read",
        }
    }
}

/// One request of a client with its result. `began` and `ended` are positions in the order of
/// events.
#[derive(Clone, Debug)]
pub(crate) struct Operation {
    pub(crate) client: usize,
    pub(crate) at: Socket,
    pub(crate) request: Request,
    pub(crate) began: u64,
    pub(crate) ended: u64,
    pub(crate) told: Told,
    /// The greatest version at the end of the request that a majority of the home replicas' disks
    /// had, or had superseded.
    pub(crate) settled: Option<Version>,
    /// How many disks had the written version at the end of the request, or a newer one, as a
    /// record or a hint. For a read of an expired value, the version is the expiry tombstone.
    pub(crate) disks: usize,
    /// The greatest tombstone of the key that any disk had purged by the end.
    pub(crate) buried: Option<Version>,
    /// The greatest version that a purge floor of the slot named by the end. A key without a record
    /// is created above it.
    pub(crate) floor: Version,
}

impl Operation {
    pub(crate) fn key(&self) -> &Key {
        &self.request.key
    }

    pub(crate) fn receipt(&self) -> Option<&Receipt> {
        if let Told::Wrote(receipt) = &self.told { Some(receipt) } else { None }
    }

    pub(crate) fn failure(&self) -> Option<&Failure> {
        if let Told::Failed(failure) = &self.told { Some(failure) } else { None }
    }

    pub(crate) fn outcome(&self) -> Option<Outcome> {
        self.failure().and_then(|f| f.outcome)
    }

    /// Returns the version of an acknowledged write that a majority of the home replicas has.
    pub(crate) fn strict_write(&self) -> Option<Version> {
        self.receipt().filter(|r| r.strict).map(|r| r.version)
    }

    /// Returns what a strict read at `quorum` or above found: a version, or nothing. A read does
    /// not find a purged tombstone, so the greatest purged one counts as found.
    pub(crate) fn strict_read(&self) -> Option<Option<Version>> {
        match &self.told {
            Told::Found { version, strict: true, .. } if self.request.level != Level::One => {
                Some(version.or(self.buried))
            }
            _ => None,
        }
    }

    /// Returns what made the precondition fail: a live version, or the absence of a value.
    pub(crate) fn met(&self) -> Option<Option<Version>> {
        let failure = self.failure().filter(|f| f.kind == FailureKind::ConditionFailed)?;
        Some(failure.failed_condition.as_ref().and_then(|met| met.version))
    }

    /// Whether the result says that this request wrote nothing. Another attempt of the same request
    /// may have written.
    pub(crate) fn without_effect(&self) -> bool {
        let refused = |kind| {
            matches!(kind, FailureKind::Conflict | FailureKind::KeyReused | FailureKind::Exhausted)
        };
        let refused = self.failure().is_some_and(|f| refused(f.kind));
        refused || self.outcome() == Some(Outcome::NotApplied) || self.met().is_some()
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { client, at, request, began, ended, told, .. } = self;
        write!(f, "client {client} at {at}: {request} [{began}..{ended}] -> ")?;
        match told {
            Told::Wrote(r) => {
                let Receipt { version, strict, created, acked, hinted, .. } = r;
                write!(
                    f,
                    "{version:?} strict={strict} created={created} acked={acked:?} hinted={hinted:?}"
                )
            }
            Told::Found { version, text, strict } => {
                write!(f, "{version:?} {text:?} strict={strict}")
            }
            Told::Failed(failure) => {
                write!(
                    f,
                    "{} {:?} acked={:?} {:?}",
                    failure.kind, failure.outcome, failure.acked, failure.failed
                )?;
                self.met().map_or(Ok(()), |met| write!(f, " met {met:?}"))
            }
            Told::Imported => write!(f, "imported"),
            Told::Died => write!(f, "the node died"),
            Told::Stuck => write!(f, "no answer"),
        }
    }
}

/// Returns the value of a record, or `None` for a tombstone.
pub(crate) fn text_of(record: &Record) -> Option<String> {
    match &record.content {
        Content::Value { bytes, .. } => Some(String::from_utf8_lossy(bytes).into_owned()),
        Content::Tombstone => None,
    }
}

/// Every operation of one run, in the order in which they ended.
#[derive(Default)]
pub(crate) struct History {
    operations: Mutex<Vec<Operation>>,
    events: Mutex<u64>,
    tally: Mutex<Tally>,
}

/// How often each event happened.
pub(crate) type Tally = BTreeMap<String, u64>;

impl History {
    /// Returns the next position in the order of events.
    pub(crate) fn tick(&self) -> u64 {
        let mut events = self.events.lock();
        *events += 1;
        *events
    }

    pub(crate) fn ended(&self, operation: Operation) {
        let (request, told) = (&operation.request, &operation.told);
        let kind = match (&request.terms, &request.ask, request.level) {
            (Some(_), Ask::Touch(_), _) => "touch",
            (Some(_), ..) => "conditional",
            (_, Ask::Get, Level::Linearizable) => "linearizable read",
            (_, _, Level::Linearizable) => "linearizable write",
            (_, Ask::Get, _) => "plain read",
            _ => "plain write",
        };
        self.count(&format!("{kind}: {}", told.word()));
        self.operations.lock().push(operation);
    }

    /// Counts one more event of this kind.
    pub(crate) fn count(&self, what: &str) {
        *self.tally.lock().entry(what.to_owned()).or_default() += 1;
    }

    pub(crate) fn tally(&self) -> Tally {
        self.tally.lock().clone()
    }

    pub(crate) fn operations(&self) -> Vec<Operation> {
        self.operations.lock().clone()
    }
}

/// The content of a record.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Held {
    /// `None` for a tombstone.
    pub(crate) text: Option<String>,
    /// The lifetime from the write to the expiry, in milliseconds, rounded to full hours. It is
    /// rounded because `ttl` and `written` use different clocks. It is zero in worlds without
    /// touches, as their clocks may be wrong by hours.
    pub(crate) ttl: Option<u64>,
}

impl Held {
    fn of(record: &Record, touches: bool) -> Self {
        let ttl = record.expires_at_ms().map(|at| {
            let about_ms = if touches { at.saturating_sub(record.written.ms()) } else { 0 };
            (about_ms + HOUR_MS / 2) / HOUR_MS * HOUR_MS
        });
        Self { text: text_of(record), ttl }
    }

    /// Whether a touch wrote this record.
    pub(crate) fn is_touched(&self) -> bool {
        self.ttl.is_some_and(|ttl| ttl > 0)
    }
}

/// The content of each version of each key.
pub(crate) type Contents = BTreeMap<(Key, Version), Held>;

/// Every record that any disk ever had, as a row or a hint, and every record that a register
/// accepted. Nothing is removed, so a version that returns with another content is noticed.
#[derive(Default)]
pub(crate) struct Witness {
    /// Whether this world has touches.
    touches: bool,
    seen: Mutex<BTreeMap<(Key, Version), Record>>,
    accepted: Mutex<BTreeSet<(Key, Version, Held)>>,
    /// The expiry tombstones of all values that expire: their versions and checksums.
    ends: Mutex<BTreeSet<(Key, Version, u64)>>,
    conflicts: Mutex<Vec<String>>,
    buried: Mutex<BTreeMap<Key, (Version, Hlc)>>,
    /// Tombstones that an import may write over its own record: see [`Self::may_be_taken_back`].
    taken_back: Mutex<BTreeSet<(Key, Version)>>,
}

impl Witness {
    pub(crate) fn new(touches: bool) -> Self {
        Self { touches, ..Self::default() }
    }

    pub(crate) fn stored(&self, key: &Key, record: &Record) {
        self.will_end(key, record);
        let mut seen = self.seen.lock();
        let before = seen.entry((key.clone(), record.version)).or_insert_with(|| record.clone());
        // Each import writes a tombstone with its own time.
        let is_imported = self.is_taken_back(key, record.version.expiry());
        if before != record && !(is_imported && before.is_tombstone() && record.is_tombstone()) {
            self.conflicts
                .lock()
                .push(format!("one version, two contents: {key:?} {before:?} {record:?}"));
        }
    }

    pub(crate) fn accepted(&self, key: &Key, accepted: &Accepted) {
        if let Some(record) = &accepted.record {
            self.will_end(key, record);
            self.accepted.lock().insert((
                key.clone(),
                record.version,
                Held::of(record, self.touches),
            ));
        }
    }

    /// Records that a disk dropped the tombstone of a key.
    pub(crate) fn purged(&self, key: &Key, tombstone: &Record) {
        let mut buried = self.buried.lock();
        let greatest = buried.entry(key.clone()).or_default();
        *greatest = (tombstone.version, tombstone.written).max(*greatest);
    }

    /// Records that an import of this version begins. If a purge overtakes the import, the import
    /// deletes its own record. The tombstone has the version of an expiry, though the value had no
    /// expiry time, and each import writes it with its own timestamp.
    pub(crate) fn may_be_taken_back(&self, key: &Key, version: Version) {
        self.taken_back.lock().insert((key.clone(), version.expiry()));
    }

    pub(crate) fn is_taken_back(&self, key: &Key, version: Version) -> bool {
        version.is_expiry() && self.taken_back.lock().contains(&(key.clone(), version))
    }

    /// Returns the greatest tombstone of the key that a disk dropped, and when it was written.
    pub(crate) fn buried(&self, key: &Key) -> Option<(Version, Hlc)> {
        self.buried.lock().get(key).copied()
    }

    /// Records that all disks with the key's purge floor are lost.
    pub(crate) fn forget_purge(&self, key: &Key) {
        self.buried.lock().remove(key);
    }

    fn will_end(&self, key: &Key, record: &Record) {
        if let Some(end) = record.expiry_tombstone(key) {
            self.ends.lock().insert((key.clone(), end.version, end.checksum));
        }
    }

    pub(crate) fn ends(&self) -> BTreeSet<(Key, Version, u64)> {
        self.ends.lock().clone()
    }

    pub(crate) fn conflicts(&self) -> Vec<String> {
        self.conflicts.lock().clone()
    }

    /// Returns the content of every row and hint.
    pub(crate) fn seen(&self) -> Contents {
        self.seen
            .lock()
            .iter()
            .map(|(at, record)| (at.clone(), Held::of(record, self.touches)))
            .collect()
    }

    /// Returns every row and hint as a whole record.
    pub(crate) fn records(&self) -> BTreeMap<(Key, Version), Record> {
        self.seen.lock().clone()
    }

    /// Returns every state that a replica accepted. One version may have several contents, and at
    /// most one of them is chosen.
    pub(crate) fn ever_accepted(&self) -> BTreeSet<(Key, Version, Held)> {
        self.accepted.lock().clone()
    }
}
