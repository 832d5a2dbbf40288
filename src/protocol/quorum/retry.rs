//! Decides what the retry of a plain write does about the attempts before it.
//!
//! Suppose that a client puts 100 and gets no response, although the value is stored as version 5.
//! Another client adds -1, which makes it 99 at version 5.2. If the retry were an ordinary write, it
//! would store 100 as version 6, and undo an update that has succeeded.
//!
//! A retry therefore says when the first attempt was sent, and its coordinator
//! [reads the newest copy](super::prior) first. A conditional write keeps the timestamp of the plain
//! write that it builds on, so that timestamp shows whether the copy can stem from an attempt. If it
//! is older, the retry simply comes after all writes so far.
//!
//! Caveat: an attempt that becomes visible only after this read is overwritten by the retry, and so
//! is a conditional write on top of it.

use a3_types::{Content, Hlc, Key, NewContent, Record};

use super::prior::PriorCopy;
use crate::peers::median_clock::SAMPLE_ROUND_TRIP_MS_MAX;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RetryDecision {
    /// No attempt is the basis of the newest copy, so the retry is an ordinary write.
    WriteAgain,
    /// The newest copy has the retry's content. Storing it under the same version completes that
    /// attempt, and cannot replace a conditional write on top of it.
    Complete(Record),
    /// A conditional write may build on an attempt. Nothing tells whose write it builds on, so the
    /// retry fails with an unknown outcome.
    Overtaken,
}

/// The retry of a plain write.
#[derive(Clone, Copy, Debug)]
pub struct Retry<'a> {
    pub key: &'a Key,
    pub content: &'a NewContent,
    /// The earliest time that the clock of an attempt's coordinator can have shown.
    pub began_at: Hlc,
    pub now: Hlc,
}

impl Retry<'_> {
    pub fn decide(&self, newest: Option<PriorCopy>) -> RetryDecision {
        let Some(copy) = newest.filter(|copy| copy.summary.version.hlc >= self.began_at) else {
            return RetryDecision::WriteAgain;
        };
        if copy.summary.version.follows_conditional_write() {
            return RetryDecision::Overtaken;
        }

        self.as_attempt(copy).map_or(RetryDecision::WriteAgain, RetryDecision::Complete)
    }

    /// Returns the record that an attempt has built, if `copy` is such a record and has not expired.
    fn as_attempt(&self, copy: PriorCopy) -> Option<Record> {
        let version = copy.summary.version;
        let mut content = self.content.clone().into_content_at(|| self.now);

        // An attempt's TTL began during the call, according to its node's samples of the clocks.
        // Two nodes' samples differ by up to a round trip.
        if let Content::Value { expires_at_ms: Some(expires_at_ms), .. } = &mut content {
            let call_ms = self.now.ms().saturating_sub(self.began_at.ms());
            let earliest = expires_at_ms.saturating_sub(call_ms + SAMPLE_ROUND_TRIP_MS_MAX);
            let plausible = earliest..=*expires_at_ms + SAMPLE_ROUND_TRIP_MS_MAX;
            *expires_at_ms = copy.expires_at_ms.filter(|at| plausible.contains(at))?;
        }

        let record = Record::new(self.key, version, version.hlc, content);
        let has_expired = version.is_expiry() || record.is_expired(self.now);
        (record.checksum == copy.summary.checksum && !has_expired).then_some(record)
    }
}

#[cfg(test)]
mod tests {
    use a3_types::{RecordSummary, Ttl, Version, WriterId};

    use super::*;
    use crate::quorum::testing::key;

    const BEGAN_AT_MS: u64 = 1_000;
    const NOW_MS: u64 = 3_000;

    fn value(text: &'static str, ttl_ms: Option<u64>) -> NewContent {
        let ttl = ttl_ms.map(|ms| Ttl::from_ms(ms).unwrap());
        NewContent::Value { bytes: text.into(), content_type: None, ttl }
    }

    fn stored(content: &NewContent, at_ms: u64, rmw: u32) -> Record {
        let hlc = Hlc::from_ms(at_ms);
        let version = Version { hlc, writer: WriterId(1), rmw };
        Record::new(&key(), version, hlc, content.clone().into_content_at(|| hlc))
    }

    fn decide(content: &NewContent, newest: &Record) -> RetryDecision {
        let now = Hlc::from_ms(NOW_MS);
        let summary = RecordSummary::from_record(newest, now);
        let retry = Retry { key: &key(), content, began_at: Hlc::from_ms(BEGAN_AT_MS), now };
        retry.decide(Some(PriorCopy { summary, expires_at_ms: newest.expires_at_ms() }))
    }

    #[test]
    fn retry_completes_an_attempt_that_is_the_newest_copy() {
        for content in [value("v", None), value("v", Some(60_000)), NewContent::Tombstone] {
            let attempt = stored(&content, BEGAN_AT_MS, 0);

            assert_eq!(decide(&content, &attempt), RetryDecision::Complete(attempt));
        }
    }

    #[test]
    fn attempt_is_recognized_if_its_node_underestimated_the_time() {
        let attempt = stored(&value("v", Some(60_000 - 300)), BEGAN_AT_MS, 0);

        assert_eq!(decide(&value("v", Some(60_000)), &attempt), RetryDecision::Complete(attempt));
    }

    #[test]
    fn retry_fails_if_a_conditional_write_may_build_on_an_attempt() {
        for rmw in [2, 3, 4] {
            let newest = stored(&value("99", None), BEGAN_AT_MS, rmw);

            assert_eq!(decide(&value("100", None), &newest), RetryDecision::Overtaken);
        }
    }

    #[test]
    fn retry_replaces_any_other_copy() {
        let plain = value("v", None);
        let expiring = value("v", Some(60_000));
        let expired = value("v", Some(500));

        for (content, newest) in [
            (&plain, stored(&plain, BEGAN_AT_MS - 1, 0)),
            (&plain, stored(&plain, BEGAN_AT_MS - 1, 2)),
            (&plain, stored(&value("other", None), BEGAN_AT_MS, 0)),
            (&plain, stored(&expiring, BEGAN_AT_MS, 0)),
            (&expiring, stored(&plain, BEGAN_AT_MS, 0)),
            (&expiring, stored(&value("v", Some(30_000)), BEGAN_AT_MS, 0)),
            (&expiring, stored(&value("v", Some(90_000)), BEGAN_AT_MS, 0)),
            (&expired, stored(&expired, BEGAN_AT_MS, 0)),
            (&NewContent::Tombstone, stored(&NewContent::Tombstone, BEGAN_AT_MS, 1)),
        ] {
            assert_eq!(decide(content, &newest), RetryDecision::WriteAgain, "{newest:?}");
        }
    }
}
