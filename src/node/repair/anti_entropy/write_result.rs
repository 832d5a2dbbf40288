//! The meaning of a replica's reply to a repair write, and the retries at an overloaded replica.

use std::time::Duration;

use a3_ports::{PeerError, Refusal, ReplicaReply, ReplicaResult};
use tokio::time::sleep;

use super::RoundError;
use crate::shared::backoff::Backoff;

/// The first delay before an overloaded replica is retried. It doubles with each retry.
const WAITS: Backoff = Backoff { first: Duration::from_millis(50), max: Duration::MAX };
/// How often an overloaded replica is retried. All waits together take about 13 seconds.
const WAITS_MAX: u32 = 8;

/// Counts the retries at an overloaded replica.
#[derive(Default)]
pub(super) struct RetryBackoff(u32);

impl RetryBackoff {
    /// Waits before the next retry.
    ///
    /// # Errors
    /// The replica was retried [`WAITS_MAX`] times.
    pub(super) async fn wait(&mut self) -> Result<(), RoundError> {
        if self.0 == WAITS_MAX {
            return Err(PeerError::Overloaded.into());
        }
        sleep(WAITS.after(self.0)).await;
        self.0 += 1;
        Ok(())
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RepairWriteResult {
    Stored,
    /// The replica is overloaded and did nothing. The write is retried.
    Later,
    /// The replica already had the record or a newer one.
    There,
    /// The slot's floor covers the write, and there is no record: it was purged, or lost.
    Below,
    /// The replica has a damaged row with a newer version.
    Damaged,
    /// The replica rejected this record only.
    Refused,
}

/// Returns the result of a repair write.
///
/// # Errors
/// The replica accepts no writes now.
pub(super) fn fate(reply: ReplicaResult) -> Result<RepairWriteResult, RoundError> {
    match reply {
        Ok(ReplicaReply::Stored { .. }) => Ok(RepairWriteResult::Stored),
        Ok(ReplicaReply::Superseded { .. }) => Ok(RepairWriteResult::There),
        Ok(ReplicaReply::BelowFloor { .. }) => Ok(RepairWriteResult::Below),
        Ok(ReplicaReply::WrongEpoch { .. }) => {
            Err(RoundError::Refused("it has a newer topology".into()))
        }
        Ok(ReplicaReply::Refused(Refusal::Damaged)) => Ok(RepairWriteResult::Damaged),
        // A full disk still takes tombstones, and needs them most.
        Ok(ReplicaReply::Refused(
            Refusal::ClockSkew { .. }
            | Refusal::TooLarge { .. }
            | Refusal::Corrupt
            | Refusal::PrefixFull
            | Refusal::DiskFull,
        )) => Ok(RepairWriteResult::Refused),
        Ok(ReplicaReply::Refused(Refusal::Overloaded)) | Err(PeerError::Overloaded) => {
            Ok(RepairWriteResult::Later)
        }
        Ok(ReplicaReply::Refused(refusal)) => Err(RoundError::Refused(refusal.to_string())),
        Ok(_) => Err(wrong_kind()),
        Err(error) => Err(error.into()),
    }
}

pub(super) fn wrong_kind() -> RoundError {
    RoundError::Refused("it sent a reply of the wrong kind".into())
}
