//! The messages of a key's register, and the state that a replica stores beside the record.
//!
//! Sources: Rystsov, "CASPaxos: Replicated State Machines without logs" (2018) for the register;
//! Burke et al., "Gryff" (NSDI 2020) for the carstamps that order conditional and plain writes. The
//! rules are in `a3_protocol::register`.

use xxhash_rust::xxh3::Xxh3Default;

use super::purge::Floor;
use crate::id::OpId;
use crate::key::Key;
use crate::limits::RECENT_RESULTS_MAX;
use crate::record::Record;
use crate::version::{Ballot, Hlc, Version};
use crate::write::update::UpdateError;

/// A key's Paxos state on one replica. The default is a register that has not promised or accepted
/// anything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Register {
    /// The highest ballot that this replica has promised. It rejects lower ones.
    pub promised: Ballot,
    pub accepted: Option<Accepted>,
}

/// A proposal that a replica has accepted. Reads do not see it until its record has been written.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Accepted {
    pub ballot: Ballot,
    /// The operation that created this state. It is preserved if another node proposes the state
    /// again.
    pub op: OpId,
    /// The proposed record, or `None` if the key has no record.
    pub record: Option<Record>,
    /// The results of the key's recent requests with an `Idempotency-Key`.
    pub recent: IdempotencyHistory,
}

impl Accepted {
    /// Returns the version of the record, or the smallest version if there is none.
    pub fn version(&self) -> Version {
        self.record.as_ref().map_or_else(Version::default, |r| r.version)
    }
}

/// The reply to `Prepare`. The replica reports its current state and promises to reject lower
/// ballots.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Promise {
    pub accepted: Option<Accepted>,
    pub record: Option<Record>,
    pub floor: Floor,
    pub results: FoundResults,
}

/// The outcome of looking up a `Prepare` request's idempotency keys in a replica's `results` table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct FoundResults {
    /// The results stored for the requested idempotency keys.
    pub matches: Vec<IdempotencyRecord>,
    /// Whether the register's older results ([`IdempotencyHistory::overflow_entries`]) have all
    /// been copied to this replica's `results` table.
    pub has_overflow: bool,
    /// Whether the table has reached its limit.
    pub is_full: bool,
}

/// Identifies a result within its slot by a hash of the key and the `Idempotency-Key`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ResultId(pub u128);

impl ResultId {
    pub fn from_keys(key: &Key, idempotency_key: u128) -> Self {
        let mut hash = Xxh3Default::new();
        hash.update(&idempotency_key.to_le_bytes());
        hash.update(key.as_bytes());
        Self(hash.digest128())
    }
}

/// A row of the results table.
pub type StoredResult = (ResultId, IdempotencyRecord);

/// Identifies a request by two hashes: one of its `Idempotency-Key` and one of its contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IdempotencyId {
    /// Hash of the `Idempotency-Key`, as the client sent it.
    pub key: u128,
    /// A hash of all parts of the request that affect its outcome.
    pub request: u128,
}

impl IdempotencyId {
    /// Hashes the `Idempotency-Key` and the parts of the request. Each part's length is included,
    /// so that the boundaries between parts are unambiguous.
    pub fn from_request(key: &[u8], request: &[&[u8]]) -> Self {
        let mut hash = Xxh3Default::new();
        for part in request {
            hash.update(&(part.len() as u64).to_le_bytes());
            hash.update(part);
        }
        Self { key: xxhash_rust::xxh3::xxh3_128(key), request: hash.digest128() }
    }
}

/// The result of a request with an `Idempotency-Key`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct IdempotencyRecord {
    pub request: IdempotencyId,
    /// The result to return when the request is retried.
    pub answer: IdempotentResult,
    /// The version that was written, or the one that failed the condition. It is the minimum
    /// version if the key had no record.
    pub version: Version,
    /// When the result may be discarded, in Unix milliseconds. It is 0 for a result that was stored
    /// before the cluster supported expiry times for results.
    pub until_ms: u64,
}

/// The result returned to a retry with the same `Idempotency-Key`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum IdempotentResult {
    Created,
    Replaced,
    ConditionFailed,
    Added {
        created: bool,
        sum: i64,
    },
    /// The update could not be applied to the key's value.
    Unfit(UpdateError),
}

impl IdempotentResult {
    /// Encodes the result as a tag and a number, for the disk and the network.
    pub fn into_parts(self) -> (u8, i64) {
        match self {
            Self::Created => (1, 0),
            Self::Replaced => (2, 0),
            Self::ConditionFailed => (3, 0),
            Self::Added { created: true, sum } => (4, sum),
            Self::Added { created: false, sum } => (5, sum),
            Self::Unfit(UpdateError::OutOfRange { counter }) => (6, counter),
            Self::Unfit(UpdateError::NotANumber) => (7, 0),
            Self::Unfit(UpdateError::NotJson) => (8, 0),
            Self::Unfit(UpdateError::TooLarge { bytes_max }) => (9, bytes_max as i64),
        }
    }

    /// The inverse of [`Self::into_parts`].
    pub fn from_parts(kind: u8, number: i64) -> Option<Self> {
        Some(match (kind, number) {
            (1, 0) => Self::Created,
            (2, 0) => Self::Replaced,
            (3, 0) => Self::ConditionFailed,
            (4 | 5, sum) => Self::Added { created: kind == 4, sum },
            (6, counter) => Self::Unfit(UpdateError::OutOfRange { counter }),
            (7, 0) => Self::Unfit(UpdateError::NotANumber),
            (8, 0) => Self::Unfit(UpdateError::NotJson),
            (9, bytes) => Self::Unfit(UpdateError::TooLarge { bytes_max: bytes.try_into().ok()? }),
            _ => return None,
        })
    }
}

/// The results of a key's recent writes with an `Idempotency-Key`, oldest first. They are part of
/// the register's state, so every `Accept` request includes them. See
/// `a3_protocol::register::results`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct IdempotencyHistory(Vec<IdempotencyRecord>);

impl IdempotencyHistory {
    pub const NONE: IdempotencyHistory = IdempotencyHistory(Vec::new());

    pub fn new(entries: Vec<IdempotencyRecord>) -> Self {
        Self(entries)
    }

    pub fn entries(&self) -> &[IdempotencyRecord] {
        &self.0
    }

    /// Returns all but the newest [`RECENT_RESULTS_MAX`] entries. These are waiting to be moved to
    /// the results table.
    pub fn overflow_entries(&self) -> &[IdempotencyRecord] {
        &self.0[..self.0.len().saturating_sub(RECENT_RESULTS_MAX)]
    }

    /// Returns the results that have not expired by `now`.
    #[must_use]
    pub fn unexpired_at(&self, now: Hlc) -> Self {
        Self(self.0.iter().filter(|result| result.until_ms > now.ms()).copied().collect())
    }

    /// Whether at least one result is still unexpired at `now`.
    pub fn is_needed(&self, now: Hlc) -> bool {
        self.0.iter().any(|result| result.until_ms > now.ms())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_result_kind_round_trips_through_its_parts() {
        let all = (0..=u8::MAX).flat_map(|kind| [(kind, 0), (kind, 7)]);
        let results = all.filter_map(|(kind, number)| {
            Some((IdempotentResult::from_parts(kind, number)?.into_parts(), (kind, number)))
        });
        assert_eq!(results.inspect(|(again, parts)| assert_eq!(again, parts)).count(), 13);
    }

    #[test]
    fn idempotency_id_depends_on_the_key_and_each_part() {
        let of = |key: &str, parts: &[&[u8]]| IdempotencyId::from_request(key.as_bytes(), parts);
        assert_eq!(of("k", &[b"a", b"b"]), of("k", &[b"a", b"b"]));
        assert_ne!(of("k", &[b"a", b"b"]).request, of("k", &[b"ab", b""]).request);
        assert_ne!(of("k", &[b"a"]).key, of("l", &[b"a"]).key);
    }
}
