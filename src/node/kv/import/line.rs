//! Validates, writes and retries a single line of an import.

use std::sync::Arc;
use std::time::Duration;

use a3_ports::Refusal;
use a3_protocol::peers::median_clock::MedianTime;
use a3_protocol::peers::patience::{Timeout, patience_for};
use a3_protocol::quorum::ImportVerdict;
use a3_protocol::replica::excessive_skew_ms;
use a3_types::limits::transfer_time;
use a3_types::{
    ClusterId, Condition, Content, Edit, EntityTags, Hlc, IdempotencyId, Key, Level, Record, Ttl,
};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::{
    ImportEntry, ImportLine, LINE_TIMEOUT, LineRefusal, LineResult, Options, SkipReason, WriteMode,
};
use crate::Node;
use crate::kv::coordinator::{ActiveImport, ImportOutcome};
use crate::kv::request::{ConditionalPut, Failure, FailureKind, NewContent, Put, Write};
use crate::shared::backoff::Backoff;
use crate::shared::deadline::Deadline;

const RETRY_BACKOFF: Backoff =
    Backoff { initial_delay: Duration::from_millis(50), max_delay: Duration::from_secs(1) };

/// How long after its bootstrap a cluster counts as new, in seconds.
const NEW_CLUSTER_AGE_S_MAX: u64 = 24 * 60 * 60;
/// How far an import may advance the hybrid clock of a new cluster.
const CLOCK_ADVANCE_MS_MAX: u64 = 366 * 24 * 60 * 60 * 1000;
/// How far in the future a timestamp may be if the client is not an administrator. This allows for
/// normal clock skew.
const CLOCK_TOLERANCE_MS: u64 = 1_000;
/// The highest conditional-write counter that a non-administrator may import. A higher one could
/// exhaust the counter and block further conditional writes to the key.
const RMW_COUNT_MAX: u32 = u32::MAX / 2;

/// The write to perform for one line of an import.
enum LineWrite {
    OriginalVersion(Arc<Mutex<ActiveImport>>),
    /// Content to write under a new version.
    NewVersion {
        content: NewContent,
        /// The record that an earlier attempt may have stored, so that a retry reuses its version.
        earlier_attempt: Option<Arc<Mutex<ActiveImport>>>,
        /// Whether `content` is the tombstone of a value that has already expired.
        has_expired: bool,
    },
    /// Content to write only if the key has no value. The idempotency key lets a retry recognize
    /// what an earlier attempt has stored.
    IfAbsent(NewContent, IdempotencyId),
    /// The imported value has already expired, so a tombstone is written in its place.
    Expired(Arc<Mutex<ActiveImport>>),
}

impl Node {
    /// Writes a line, and retries while too few replicas are reachable.
    pub(super) async fn import_line(
        &self,
        line: &ImportLine,
        options: Options,
    ) -> Result<LineResult, Failure> {
        let mut write = match self.plan_write(line, options).await {
            Ok(write) => write,
            Err(result) => return Ok(result),
        };

        let level = options.new_writes.level();
        let patience = patience_for(options.attempt);
        // An attempt that expires while a large value is still in transit would send it again.
        let allowance = transfer_time(line.bytes())
            + self.distance_allowance(&line.key, level, line.bytes(), patience);
        let attempt_deadline = || {
            Timeout { duration: options.attempt + allowance, patience }.starting_at(Instant::now())
        };

        // The first attempt gets its full time, so that a longer timeout helps on a very slow link.
        let mut deadline = attempt_deadline();
        let give_up_at = Instant::now() + LINE_TIMEOUT + allowance;
        let mut attempts = 0;
        loop {
            let delay = RETRY_BACKOFF.delay(attempts);
            // Check before every attempt, because the node may have learned that its clock is
            // wrong.
            if let Some(refusal) = self.refusal_unless_admin(line, options) {
                return Ok(LineResult::Refused(refusal));
            }

            match self.import_once(line, &mut write, level, deadline).await {
                Ok(result) => return Ok(result),
                Err(failure) if Instant::now() + delay >= give_up_at || self.is_stopping() => {
                    return Err(failure);
                }
                Err(failure) => {
                    tracing::debug!(line = line.number, kind = %failure.kind, "retrying an import line")
                }
            }

            sleep(delay).await;
            attempts += 1;
            deadline = attempt_deadline().cut_at(give_up_at);
        }
    }

    async fn import_once(
        &self,
        line: &ImportLine,
        write: &mut LineWrite,
        level: Level,
        deadline: Deadline,
    ) -> Result<LineResult, Failure> {
        self.check_joined(Level::Quorum)?;

        let outcome = match write {
            LineWrite::NewVersion { content, earlier_attempt, has_expired } => {
                let key = line.key.clone();
                let content = content.clone();
                let put = Put { key, content, level, deadline, first_attempt_ms: None };
                match self.coordinator.import_new(put, earlier_attempt).await? {
                    ImportOutcome::Done(_) if *has_expired => return Ok(LineResult::Expired),
                    outcome => outcome,
                }
            }
            LineWrite::IfAbsent(content, idempotency) => {
                let write = self.import_if_absent(
                    line.key.clone(),
                    content.clone(),
                    *idempotency,
                    deadline,
                );
                return Box::pin(write).await;
            }
            LineWrite::OriginalVersion(active_import) => {
                self.coordinator.import(active_import, deadline).await?
            }
            LineWrite::Expired(active_import) => {
                match self.coordinator.import(active_import, deadline).await? {
                    older @ ImportOutcome::Done(ImportVerdict::Older { .. }) => older,
                    _ => return Ok(LineResult::Expired),
                }
            }
        };

        Ok(match outcome {
            ImportOutcome::Done(ImportVerdict::Stored) => LineResult::Stored,
            ImportOutcome::Done(ImportVerdict::Unchanged) => LineResult::Unchanged,
            ImportOutcome::Done(ImportVerdict::Older { .. }) => LineResult::Older(match write {
                LineWrite::OriginalVersion(import)
                | LineWrite::NewVersion { earlier_attempt: Some(import), .. } => {
                    import.lock().await.skip_reason()
                }
                _ => None,
            }),
            ImportOutcome::ReplacedValue => LineResult::Replaced,
            ImportOutcome::ValueConflict => LineResult::Refused(LineRefusal::ValueConflict),
            // This node issued the version itself, so the problem is clock skew rather than bad
            // input.
            ImportOutcome::Refused(Refusal::ClockSkew { .. })
                if matches!(write, LineWrite::NewVersion { .. }) =>
            {
                return Err(Failure::unsent(FailureKind::Unavailable, Level::Quorum));
            }
            ImportOutcome::Refused(Refusal::ClockSkew { ahead_ms }) => {
                LineResult::Refused(LineRefusal::Ahead { ahead_ms })
            }
            ImportOutcome::Refused(Refusal::TooLarge { .. }) => {
                LineResult::Refused(LineRefusal::TooLarge)
            }
            ImportOutcome::Refused(_) => LineResult::Refused(LineRefusal::Damaged),
        })
    }

    async fn import_if_absent(
        &self,
        key: Key,
        content: NewContent,
        idempotency: IdempotencyId,
        deadline: Deadline,
    ) -> Result<LineResult, Failure> {
        let condition = Condition { if_none_match: Some(EntityTags::Any), ..Condition::default() };
        let edit = Edit::Write(content);
        let idempotency = Some(idempotency);
        let put = ConditionalPut { key, condition, edit, idempotency, deadline };

        match self.write(Write::Conditional(put)).await {
            Ok(_) => Ok(LineResult::Stored),
            Err(failure) if failure.kind == FailureKind::ConditionFailed => {
                Ok(LineResult::Older(Some(SkipReason::ValueChanged)))
            }
            Err(failure) => Err(failure),
        }
    }

    /// Converts a line into a write. Returns the line's result instead if there is nothing to
    /// write.
    async fn plan_write(
        &self,
        line: &ImportLine,
        options: Options,
    ) -> Result<LineWrite, LineResult> {
        let now = self.parts.clock.median_time();
        let new_write = |content| match options.new_writes {
            WriteMode::Quorum | WriteMode::Linearizable => {
                LineWrite::NewVersion { content, earlier_attempt: None, has_expired: false }
            }
            WriteMode::IfAbsent => {
                // The key is random, because importing the same line again is a new write.
                let key = self.parts.entropy.uuid().as_u128();
                LineWrite::IfAbsent(content, IdempotencyId { key, request: 0 })
            }
        };

        match &line.entry {
            ImportEntry::New { content, expires_at_ms } => {
                match new_content(content.clone(), *expires_at_ms, now) {
                    // Had it arrived a moment before its expiry, the value would have replaced the
                    // current one, so that one must not survive now either.
                    Err(LineResult::Expired) if options.new_writes != WriteMode::IfAbsent => {
                        Ok(LineWrite::NewVersion {
                            content: NewContent::Tombstone,
                            earlier_attempt: None,
                            has_expired: true,
                        })
                    }
                    content => content.map(new_write),
                }
            }
            // An expired record is skipped here, because its key may have been renewed since.
            ImportEntry::Exact { content, .. } if options.restamp => {
                restamp_content(content.clone(), now).map(new_write)
            }
            ImportEntry::Exact { version, written, content } => {
                if options.is_admin {
                    self.advance_clock_to(version.hlc.max(*written)).await?;
                }

                let record = Record::new(&line.key, *version, *written, content.clone());
                let written = latest_write_time(&record);
                let active_import = |record| {
                    Arc::new(Mutex::new(ActiveImport::new(line.key.clone(), record, written)))
                };

                // An expired value is imported as its tombstone. Otherwise, an older value from
                // another backup could come back.
                Ok(match record.tombstone_if_expired(now.earlier, &line.key) {
                    Some(tombstone) => LineWrite::Expired(active_import(tombstone)),
                    None => LineWrite::OriginalVersion(active_import(record)),
                })
            }
        }
    }

    /// Returns a refusal if the line's version requires admin privileges that the client lacks.
    pub fn refusal_unless_admin(&self, line: &ImportLine, options: Options) -> Option<LineRefusal> {
        let ImportEntry::Exact { version, written, .. } = &line.entry else { return None };
        if options.is_admin || options.restamp {
            return None;
        }
        if version.rmw > RMW_COUNT_MAX {
            return Some(LineRefusal::VersionCounterNeedsAdmin);
        }

        let clock = &self.parts.clock;
        let timestamp = version.hlc.max(*written);
        let ahead_ms =
            excessive_skew_ms(timestamp, clock.conservative_now_ms(), CLOCK_TOLERANCE_MS)?;
        (timestamp > clock.last()).then_some(LineRefusal::NeedsAdmin { ahead_ms })
    }

    /// Advances the hybrid clock to an imported record's timestamp, so that this node's next write
    /// supersedes the record. The advance is saved to disk, so it survives a crash.
    async fn advance_clock_to(&self, timestamp: Hlc) -> Result<(), LineResult> {
        let reading = self.parts.clock.read();
        if timestamp <= reading.latest {
            return Ok(());
        }

        if let Some(ahead_ms) =
            excessive_skew_ms(timestamp, reading.latest.ms(), self.parts.clock.skew_max_ms())
        {
            let founded_s = self.cluster_id().map_or(0, ClusterId::created_at_s);
            if !may_exceed_clock_skew(timestamp, founded_s, reading.middle.later) {
                return Err(LineResult::Refused(LineRefusal::Ahead { ahead_ms }));
            }
            self.parts.clock.follow_peer_clock(timestamp, self.parts.clock.wall_ms());
        }

        // Ignore errors. If the clock cannot be saved to disk, the write will fail too and report
        // why.
        let _ = timeout(LINE_TIMEOUT, self.parts.clock.issue_confirmed(timestamp)).await;
        Ok(())
    }
}

/// Whether an import may advance the hybrid clock by more than `CLOCK_SKEW_MAX`, which is necessary
/// if the exporting cluster's clock was ahead. This cannot be undone, so it is allowed only in a
/// newly created cluster.
fn may_exceed_clock_skew(timestamp: Hlc, founded_s: u32, now: Hlc) -> bool {
    u64::from(founded_s) + NEW_CLUSTER_AGE_S_MAX > now.ms() / 1000
        && timestamp.ms() <= now.ms() + CLOCK_ADVANCE_MS_MAX
}

/// Returns an upper bound on when the record was really written. Its timestamp may come from a
/// clock that was ahead, so the bound is capped at the value's expiry time.
fn latest_write_time(record: &Record) -> Hlc {
    record.expires_at_ms().map_or(record.written, |at| Hlc::from_ms(at).min(record.written))
}

/// Converts a record's content into a new write that expires at the same time.
fn restamp_content(content: Content, now: MedianTime) -> Result<NewContent, LineResult> {
    let expires_at_ms = content.expires_at_ms();
    new_content(NewContent::from_content(content, None), expires_at_ms, now)
}

/// Converts the expiry time of a new record into a `ttl`.
fn new_content(
    mut content: NewContent,
    expires_at_ms: Option<u64>,
    now: MedianTime,
) -> Result<NewContent, LineResult> {
    if let NewContent::Value { ttl, .. } = &mut content
        && let Some(at) = expires_at_ms
    {
        if at <= now.earlier.ms() {
            return Err(LineResult::Expired);
        }

        // The cluster's time is only known to lie between `now.earlier` and `now.later`, and a TTL
        // starts at `now.later`. If the value expires before then, use the shortest possible TTL.
        let remaining_ms = at.saturating_sub(now.later.ms()).max(1);
        *ttl =
            Some(Ttl::from_ms(remaining_ms).ok_or(LineResult::Refused(LineRefusal::ExpiryTooFar))?);
    }
    Ok(content)
}

#[cfg(test)]
mod tests {
    use a3_types::Version;

    use super::*;

    fn at(earlier_ms: u64) -> MedianTime {
        MedianTime { earlier: Hlc::from_ms(earlier_ms), later: Hlc::from_ms(100) }
    }

    fn ttl_of(expires_at_ms: Option<u64>, now: MedianTime) -> Result<Option<u64>, LineResult> {
        let content = NewContent::value("v");
        new_content(content, expires_at_ms, now).map(|content| match content {
            NewContent::Value { ttl, .. } => ttl.map(Ttl::ms),
            NewContent::Tombstone => None,
        })
    }

    #[test]
    fn only_a_new_cluster_follows_timestamps_far_ahead() {
        let now = Hlc::from_ms(1_800_000_000_000);
        let founded_s = 1_800_000_000 - 3600;
        let ahead = |ms| Hlc::from_ms(now.ms() + ms);

        assert!(may_exceed_clock_skew(ahead(3_600_000), founded_s, now));
        assert!(may_exceed_clock_skew(ahead(CLOCK_ADVANCE_MS_MAX), founded_s, now));
        assert!(
            !may_exceed_clock_skew(ahead(CLOCK_ADVANCE_MS_MAX + 1), founded_s, now),
            "no real clock is that far ahead"
        );
        assert!(!may_exceed_clock_skew(
            ahead(3_600_000),
            founded_s - NEW_CLUSTER_AGE_S_MAX as u32,
            now
        ));
        assert!(
            !may_exceed_clock_skew(ahead(3_600_000), 0, now),
            "an older release bootstrapped the cluster"
        );
    }

    #[test]
    fn expiry_time_is_converted_to_the_remaining_ttl() {
        assert_eq!(ttl_of(None, at(100)), Ok(None));
        assert_eq!(ttl_of(Some(160), at(100)), Ok(Some(60)));
        assert_eq!(ttl_of(Some(100), at(100)), Err(LineResult::Expired));
        assert_eq!(ttl_of(Some(0), at(100)), Err(LineResult::Expired));
        assert_eq!(
            ttl_of(Some(u64::MAX), at(100)),
            Err(LineResult::Refused(LineRefusal::ExpiryTooFar))
        );
        assert_eq!(
            [50, 160].map(|ms| ttl_of(Some(ms), at(0))),
            [Ok(Some(1)), Ok(Some(60))],
            "few clocks are known"
        );

        let content =
            |expires_at_ms| Content::Value { bytes: "v".into(), content_type: None, expires_at_ms };
        assert_eq!(restamp_content(content(Some(99)), at(100)), Err(LineResult::Expired));
        assert_eq!(restamp_content(Content::Tombstone, at(100)), Ok(NewContent::Tombstone));
    }

    #[test]
    fn write_time_is_limited_by_the_expiry_time() {
        let written = |expires_at_ms| {
            let content = Content::Value { bytes: "v".into(), content_type: None, expires_at_ms };
            let version = Version { hlc: Hlc::from_ms(900), ..Version::default() };
            let record = Record::new(&Key::new("k").unwrap(), version, Hlc::from_ms(900), content);
            latest_write_time(&record).ms()
        };
        assert_eq!([None, Some(400), Some(1_000)].map(written), [900, 400, 900]);
    }
}
