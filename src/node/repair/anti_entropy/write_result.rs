//! Classifies the replies to repair writes, and backs off when a replica is overloaded.

use std::time::Duration;

use a3_ports::{PeerError, Refusal, ReplicaReply, ReplicaResult};
use tokio::time::sleep;

use super::RoundError;
use crate::shared::backoff::Backoff;

/// The first delay before an overloaded replica is retried. It doubles with each retry.
const RETRY_BACKOFF: Backoff =
    Backoff { initial_delay: Duration::from_millis(50), max_delay: Duration::MAX };
/// With this many retries, the delays add up to about 13 seconds.
const RETRIES_MAX: u32 = 8;

/// Counts the retries sent to an overloaded replica.
#[derive(Default)]
pub(super) struct RetryBackoff(u32);

impl RetryBackoff {
    /// Waits before the next retry.
    ///
    /// # Errors
    /// Fails once [`RETRIES_MAX`] retries have been used up.
    pub(super) async fn wait(&mut self) -> Result<(), RoundError> {
        if self.0 == RETRIES_MAX {
            return Err(PeerError::Overloaded.into());
        }
        sleep(RETRY_BACKOFF.delay(self.0)).await;
        self.0 += 1;
        Ok(())
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RepairWriteResult {
    Stored,
    /// The replica is overloaded and did nothing. The write is retried.
    Overloaded,
    /// The replica already had the record or a newer one.
    AlreadyPresent,
    /// The replica has no record of the key, and rejected the write as old enough to have been
    /// purged.
    BelowFloor,
    /// The replica has a damaged row with a newer version.
    Damaged,
    /// The replica rejected this record, but may still accept others.
    Refused,
}

/// Returns the result of a repair write.
///
/// # Errors
/// Fails if the reply suggests that the replica would reject any other write too.
pub(super) fn classify_reply(reply: ReplicaResult) -> Result<RepairWriteResult, RoundError> {
    match reply {
        Ok(ReplicaReply::Stored { .. }) => Ok(RepairWriteResult::Stored),
        Ok(ReplicaReply::Superseded { .. }) => Ok(RepairWriteResult::AlreadyPresent),
        Ok(ReplicaReply::BelowFloor { .. }) => Ok(RepairWriteResult::BelowFloor),
        Ok(ReplicaReply::WrongEpoch { .. }) => {
            Err(RoundError::Refused("it has a newer topology".into()))
        }
        Ok(ReplicaReply::Refused(Refusal::Damaged)) => Ok(RepairWriteResult::Damaged),
        // Keep going if the replica's disk is full, because the replica still accepts tombstones,
        // which free up space.
        Ok(ReplicaReply::Refused(
            Refusal::ClockSkew { .. }
            | Refusal::TooLarge { .. }
            | Refusal::Corrupt
            | Refusal::PrefixFull
            | Refusal::DiskFull,
        )) => Ok(RepairWriteResult::Refused),
        Ok(ReplicaReply::Refused(Refusal::Overloaded)) | Err(PeerError::Overloaded) => {
            Ok(RepairWriteResult::Overloaded)
        }
        Ok(ReplicaReply::Refused(refusal)) => Err(RoundError::Refused(refusal.to_string())),
        Ok(_) => Err(unexpected_reply()),
        Err(error) => Err(error.into()),
    }
}

pub(super) fn unexpected_reply() -> RoundError {
    RoundError::Refused("it sent an unexpected reply".into())
}
