//! The history of a run: every client request with its response. The checks are based on it.

use std::collections::BTreeMap;
use std::fmt;

use a3_node::kv::request::{Failure, FailureKind, Outcome, ReadResult, Receipt};
use a3_types::{Condition, Content, EntityTags, IdempotencyId, Key, Level, Record, Ttl, Version};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::network::socket::Socket;
use crate::record_log::StoredContent;

pub(crate) const HOUR_MS: u64 = 3_600_000;

/// The operation that a client requests.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Action {
    Get,
    /// Writes a value that is unique within the run.
    Put(String),
    /// Writes a unique value that expires within minutes.
    PutWithTtl(String, Ttl),
    /// Gives the existing value a new TTL. Each touch uses a different number of hours.
    Touch(Ttl),
    Delete,
}

/// The precondition of a conditional write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Precondition {
    Unconditional,
    /// `If-Match: "version"`
    Match(Version),
    /// `If-Match: *`
    Exists,
    /// `If-None-Match: *`
    Absent,
}

impl Precondition {
    pub(crate) fn condition(self) -> Condition {
        match self {
            Precondition::Unconditional => Condition::default(),
            Precondition::Match(version) => {
                Condition { if_match: Some(EntityTags::Of(vec![version])), ..Condition::default() }
            }
            Precondition::Exists => {
                Condition { if_match: Some(EntityTags::Any), ..Condition::default() }
            }
            Precondition::Absent => {
                Condition { if_none_match: Some(EntityTags::Any), ..Condition::default() }
            }
        }
    }

    /// Evaluates the precondition against the live version, which is `None` if the key is absent.
    pub(crate) fn holds(self, live: Option<Version>) -> bool {
        match self {
            Precondition::Unconditional => true,
            Precondition::Match(version) => live == Some(version),
            Precondition::Exists => live.is_some(),
            Precondition::Absent => live.is_none(),
        }
    }
}

/// The precondition and the `Idempotency-Key`, which make a request go through the key's register.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Conditional {
    pub(crate) precondition: Precondition,
    /// `Idempotency-Key`
    pub(crate) idempotency: Option<String>,
}

/// A client request, which may be sent more than once.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Request {
    pub(crate) key: Key,
    pub(crate) level: Level,
    pub(crate) action: Action,
    /// `None` for a plain read or write.
    pub(crate) conditional: Option<Conditional>,
}

impl Request {
    pub(crate) fn plain(key: Key, level: Level, action: Action) -> Self {
        Self { key, level, action, conditional: None }
    }

    pub(crate) fn idempotency(&self) -> Option<&str> {
        self.conditional.as_ref()?.idempotency.as_deref()
    }

    pub(crate) fn idempotency_id(&self) -> Option<IdempotencyId> {
        let name = self.idempotency()?;
        Some(IdempotencyId::from_request(name.as_bytes(), &[self.to_string().as_bytes()]))
    }

    /// Returns what the request writes: a value, or `None` for a tombstone. Reads and touches have
    /// no content of their own.
    pub(crate) fn content(&self) -> Option<Option<String>> {
        match &self.action {
            Action::Get | Action::Touch(_) => None,
            Action::Put(text) | Action::PutWithTtl(text, _) => Some(Some(text.clone())),
            Action::Delete => Some(None),
        }
    }

    /// Returns the value that the request carries.
    pub(crate) fn text(&self) -> Option<&str> {
        if let Action::Put(text) | Action::PutWithTtl(text, _) = &self.action {
            Some(text)
        } else {
            None
        }
    }

    /// Returns the remaining lifetime that a touch sets, in milliseconds.
    pub(crate) fn touch_ttl_ms(&self) -> Option<u64> {
        if let Action::Touch(ttl) = &self.action { Some(ttl.ms()) } else { None }
    }

    /// Returns whether the key holds a value after this request, and whether that value expires.
    pub(crate) fn resulting_state(&self) -> (bool, bool) {
        (
            matches!(self.action, Action::Put(_) | Action::PutWithTtl(..) | Action::Touch(_)),
            matches!(self.action, Action::PutWithTtl(..) | Action::Touch(_)),
        )
    }

    /// Whether the request may have written this record.
    pub(crate) fn may_have_written(&self, stored: &StoredContent) -> bool {
        match self.touch_ttl_ms() {
            Some(ttl) => stored.ttl == Some(ttl),
            None => !stored.is_touched() && self.content() == Some(stored.text.clone()),
        }
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} {:?} {}", self.action, self.key, self.level)?;

        let Some(conditional) = &self.conditional else { return Ok(()) };
        match &conditional.precondition {
            Precondition::Unconditional => {}
            Precondition::Match(version) => write!(f, " if-match={version}")?,
            Precondition::Exists => write!(f, " if-match=*")?,
            Precondition::Absent => write!(f, " if-none-match=*")?,
        }
        conditional.idempotency.as_ref().map_or(Ok(()), |name| write!(f, " idempotency-key={name}"))
    }
}

/// The result of a request, as the client received it.
#[derive(Clone, Debug)]
pub(crate) enum Response {
    Wrote(Receipt),
    Found {
        version: Option<Version>,
        text: Option<String>,
        strict: bool,
    },
    Failed(Failure),
    /// An import stored the line. Imports do not report the version.
    Imported,
    /// The node died before it replied.
    Died,
    /// The node was alive but did not respond in time, which is always a violation.
    Stuck,
}

impl Response {
    pub(crate) fn found(found: &ReadResult) -> Self {
        let record = found.record.as_ref();
        Response::Found {
            version: record.map(|r| r.version),
            text: record.and_then(text_of),
            strict: found.strict,
        }
    }

    /// Returns the label under which this response is tallied.
    pub(crate) fn label(&self) -> &'static str {
        let Response::Failed(failure) = self else {
            return match self {
                Response::Wrote(receipt) if !receipt.strict => "written, not strict",
                Response::Wrote(_) => "written",
                Response::Found { version: Some(version), .. } if version.is_expiry() => {
                    "read, expired"
                }
                Response::Found { strict: false, .. } => "read, not strict",
                Response::Found { .. } => "read",
                Response::Imported => "imported",
                Response::Died => "died",
                Response::Stuck | Response::Failed(_) => "stuck",
            };
        };

        match (failure.kind, failure.outcome) {
            (FailureKind::ConditionFailed, _) => "condition failed",
            (FailureKind::NoTurn { .. }, _) => "no turn",
            (FailureKind::Conflict, _) => "conflict",
            (FailureKind::IdempotencyKeyReused, _) => "key reused",
            (FailureKind::ClockSkew { .. }, _) => "clock skew",
            (FailureKind::DiskFull, Some(Outcome::NotApplied)) => "disk full",
            (_, Some(Outcome::NotApplied)) => "not applied",
            (_, Some(Outcome::Applied)) => "applied, level not met",
            (_, Some(Outcome::Unknown)) => "unknown",
            (_, None) => "read failed",
        }
    }
}

/// A client request together with its response. `started_at` and `finished_at` are logical times,
/// as returned by [`History::tick`].
#[derive(Clone, Debug)]
pub(crate) struct Operation {
    pub(crate) client: usize,
    pub(crate) node: Socket,
    pub(crate) request: Request,
    pub(crate) started_at: u64,
    pub(crate) finished_at: u64,
    pub(crate) response: Response,
    /// The highest version that a majority of the home replicas had stored or superseded when the
    /// request finished.
    pub(crate) majority_version: Option<Version>,
    /// How many disks held the written version or a newer one, as a record or a hint, when the
    /// request finished. For a read of an expired value, this counts the expiry tombstone.
    pub(crate) disks: usize,
    /// The key's newest tombstone that any disk had purged when the request finished.
    pub(crate) purged_tombstone: Option<Version>,
    /// The slot's highest purge floor when the request finished. A key without a record is created
    /// above this version.
    pub(crate) floor: Version,
}

impl Operation {
    pub(crate) fn key(&self) -> &Key {
        &self.request.key
    }

    pub(crate) fn receipt(&self) -> Option<&Receipt> {
        if let Response::Wrote(receipt) = &self.response { Some(receipt) } else { None }
    }

    pub(crate) fn failure(&self) -> Option<&Failure> {
        if let Response::Failed(failure) = &self.response { Some(failure) } else { None }
    }

    pub(crate) fn outcome(&self) -> Option<Outcome> {
        self.failure().and_then(|f| f.outcome)
    }

    /// Returns the version of the write if a majority of the home replicas acknowledged it.
    pub(crate) fn strict_write(&self) -> Option<Version> {
        self.receipt().filter(|r| r.strict).map(|r| r.version)
    }

    /// Returns what a strict read at `quorum` or above found: a version, or nothing. A read does
    /// not find a purged tombstone, so the greatest purged one counts as found.
    pub(crate) fn strict_read(&self) -> Option<Option<Version>> {
        match &self.response {
            Response::Found { version, strict: true, .. } if self.request.level != Level::One => {
                Some(version.or(self.purged_tombstone))
            }
            _ => None,
        }
    }

    /// If the precondition failed, returns the live version that it was evaluated against.
    pub(crate) fn failed_on(&self) -> Option<Option<Version>> {
        let failure = self.failure().filter(|f| f.kind == FailureKind::ConditionFailed)?;
        Some(failure.failed_condition.as_ref().and_then(|failed_on| failed_on.version))
    }

    /// Whether the result says that this request wrote nothing. Another attempt of the same request
    /// may have written.
    pub(crate) fn had_no_effect(&self) -> bool {
        let refused = self.failure().is_some_and(|f| {
            matches!(
                f.kind,
                FailureKind::Conflict
                    | FailureKind::IdempotencyKeyReused
                    | FailureKind::VersionsExhausted
            )
        });
        refused || self.outcome() == Some(Outcome::NotApplied) || self.failed_on().is_some()
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { client, node, request, started_at, finished_at, response, .. } = self;
        write!(f, "client {client} at {node}: {request} [{started_at}..{finished_at}] -> ")?;
        match response {
            Response::Wrote(r) => {
                let Receipt { version, strict, created, acked, hinted, .. } = r;
                write!(
                    f,
                    "{version:?} strict={strict} created={created} acked={acked:?} \
                     hinted={hinted:?}"
                )
            }
            Response::Found { version, text, strict } => {
                write!(f, "{version:?} {text:?} strict={strict}")
            }
            Response::Failed(failure) => {
                write!(
                    f,
                    "{} {:?} acked={:?} {:?}",
                    failure.kind, failure.outcome, failure.acked, failure.failed
                )?;
                self.failed_on().map_or(Ok(()), |failed_on| write!(f, " current={failed_on:?}"))
            }
            Response::Imported => write!(f, "imported"),
            Response::Died => write!(f, "the node died"),
            Response::Stuck => write!(f, "no response"),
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

/// Every operation in a run, in order of completion.
#[derive(Default)]
pub(crate) struct History {
    operations: Mutex<Vec<Operation>>,
    /// The virtual time of each tick of the logical clock.
    ticks: Mutex<Vec<Instant>>,
    tally: Mutex<Tally>,
}

/// How often each event happened.
pub(crate) type Tally = BTreeMap<String, u64>;

impl History {
    /// Advances the logical clock that orders all events, and returns the new time.
    pub(crate) fn tick(&self) -> u64 {
        let mut ticks = self.ticks.lock();
        ticks.push(Instant::now());
        ticks.len() as u64
    }

    /// Converts a logical time to virtual time.
    pub(crate) fn time_of(&self, tick: u64) -> Instant {
        self.ticks.lock()[tick as usize - 1]
    }

    pub(crate) fn record(&self, operation: Operation) {
        let Operation { request, response, .. } = &operation;
        let kind = match (&request.conditional, &request.action, request.level) {
            (Some(_), Action::Touch(_), _) => "touch",
            (Some(_), ..) => "conditional",
            (_, Action::Get, Level::Linearizable) => "linearizable read",
            (_, _, Level::Linearizable) => "linearizable write",
            (_, Action::Get, _) => "plain read",
            _ => "plain write",
        };

        self.count(&format!("{kind}: {}", response.label()));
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
