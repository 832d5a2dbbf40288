//! Admission control: an operation on a key needs a permit before it may run.
//!
//! Without a limit, overload slows every operation down until all of them time out after their work
//! is already done. Instead, excess requests wait, and one that waits too long is rejected before
//! it has cost anything. The default timeout starts when the permit is granted.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use a3_node::kv::batch::KEYS_AT_ONCE;
use a3_types::limits::{SMALL_VALUE_BYTES_MAX, transfer_time};
use a3_types::{Key, Level, PrefixRules};
use tokio::time::{Instant, timeout};

use crate::http::options::{Options, USUAL_VALUE_BYTES_MAX};
use crate::http::problem::{Code, Problem};
use crate::http::request::parameter::TIMEOUT_MAX;
use crate::http::request::shares::{Requester, Share, SharedLimit};

/// The bytes of the shortest operation of a batch.
const OPERATION_BYTES_MIN: usize = r#"{"op":"get","key":"k"},"#.len();
/// How long a large write or response waits for its permit, unless the request has a timeout.
pub(super) const LARGE_WAIT: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(in crate::http) struct AdmissionControl {
    operations: Arc<SharedLimit>,
    batched: Arc<SharedLimit>,
    write_bytes: Arc<SharedLimit>,
    request_timeout: Duration,
    value_bytes_max: usize,
    value_limits: PrefixRules<usize>,
}

/// The permit of an operation, which lasts until this is dropped.
pub(super) struct Permit {
    pub(super) deadline: Instant,
    _operations: Option<Share>,
    /// The share of a large write, and how long the disks may need for it.
    bytes: Option<(Share, Duration)>,
}

impl Permit {
    /// Runs a write. One that takes longer than the disks need waits for a member, so the next
    /// large write may begin.
    pub(super) async fn run<T>(mut self, write: impl Future<Output = T>) -> T {
        let mut write = pin!(write);
        if let Some((_share, time)) = self.bytes.take()
            && let Ok(result) = Box::pin(timeout(time, &mut write)).await
        {
            return result;
        }
        write.await
    }
}

impl AdmissionControl {
    pub(in crate::http) fn new(options: &Options) -> Self {
        Self {
            operations: SharedLimit::new(options.memory.operations),
            batched: SharedLimit::new(options.memory.operations),
            write_bytes: SharedLimit::new(options.memory.writing_bytes),
            request_timeout: options.request_timeout,
            value_bytes_max: options.value_bytes_max,
            value_limits: options.value_limits.clone(),
        }
    }

    /// Returns the default timeout. It grows with the largest value that the key may have.
    pub(super) fn timeout(&self, key: Option<&Key>) -> Duration {
        let bytes = key.and_then(|key| self.value_limits.of(key)).unwrap_or(self.value_bytes_max);
        self.request_timeout + transfer_time(bytes.saturating_sub(USUAL_VALUE_BYTES_MAX))
    }

    /// Waits for the permit of a read. `timeout` is that of the request, and includes the wait.
    pub(super) async fn read(
        &self,
        client: &Requester,
        key: &Key,
        timeout: Option<Duration>,
    ) -> Result<Permit, Problem> {
        self.small(client, timeout, self.timeout(Some(key))).await
    }

    /// Waits for the permit of a write of this many bytes.
    pub(super) async fn write(
        &self,
        client: &Requester,
        (key, bytes, level): (&Key, usize, Level),
        timeout: Option<Duration>,
    ) -> Result<Permit, Problem> {
        if bytes <= SMALL_VALUE_BYTES_MAX {
            return self.small(client, timeout, self.default_for(self.timeout(Some(key)))).await;
        }
        let until = Instant::now() + timeout.unwrap_or(LARGE_WAIT);
        let share = self.write_bytes.take(client, bytes, until).await.ok_or_else(no_permit)?;
        let default = self.default_for(self.timeout(Some(key)));
        let deadline = timeout.map_or_else(|| Instant::now() + default, |_| until);
        // At this level, one silent member keeps every write waiting.
        let time = if level == Level::All { default / 4 } else { default };
        Ok(Permit { deadline, _operations: None, bytes: Some((share, time)) })
    }

    /// Waits for the permit of a batch with a body of this many bytes.
    pub(super) async fn batch(
        &self,
        client: &Requester,
        bytes: usize,
        timeout: Option<Duration>,
        usual: Duration,
    ) -> Result<Permit, Problem> {
        let until = Instant::now() + timeout.unwrap_or(LARGE_WAIT);
        let mut large = None;
        if bytes > SMALL_VALUE_BYTES_MAX {
            let share = self.write_bytes.take(client, bytes, until).await.ok_or_else(no_permit)?;
            large = Some((share, self.default_for(self.timeout(None))));
        }
        // Estimated, because a parsed batch needs more memory while it waits.
        let at_once = (bytes / OPERATION_BYTES_MIN).clamp(1, KEYS_AT_ONCE);
        let share = self.batched.take(client, at_once, until).await.ok_or_else(no_permit)?;
        let deadline = timeout.map_or_else(|| Instant::now() + self.default_for(usual), |_| until);
        Ok(Permit { deadline, _operations: Some(share), bytes: large })
    }

    /// A write may wait at the disks for all large writes that run.
    fn default_for(&self, usual: Duration) -> Duration {
        (usual + transfer_time(self.write_bytes.used())).min(TIMEOUT_MAX.max(usual))
    }

    async fn small(
        &self,
        client: &Requester,
        timeout: Option<Duration>,
        default: Duration,
    ) -> Result<Permit, Problem> {
        let until = Instant::now() + timeout.unwrap_or(default);
        if let Some(share) = self.operations.try_take(client, 1) {
            return Ok(Permit { deadline: until, _operations: Some(share), bytes: None });
        }
        let share = self.operations.take(client, 1, until).await.ok_or_else(no_permit)?;
        let deadline = timeout.map_or_else(|| Instant::now() + default, |_| until);
        Ok(Permit { deadline, _operations: Some(share), bytes: None })
    }
}

pub(super) fn no_permit() -> Problem {
    Problem::new(Code::Overloaded, "the request has waited too long for its turn; try again later")
}
