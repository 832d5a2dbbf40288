//! Waits for the deadline of a client's request, whose patience may end early. The rule is in
//! `protocol::peers::patience`.

use std::pin::pin;
use std::time::Duration;

use a3_protocol::peers::patience;
use tokio::time::{Instant, timeout_at};

pub type Deadline = patience::Deadline<Instant>;

/// How often a request that is spending its patience checks whether there is still hope.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the next time at which the deadline may turn out to have passed.
pub(crate) fn next_check(deadline: Deadline) -> Instant {
    let now = Instant::now();
    if now < deadline.at { deadline.at } else { deadline.end().min(now + CHECK_INTERVAL) }
}

/// Awaits `work`, or returns `None` once the deadline has passed.
pub(crate) async fn within<T>(
    deadline: Deadline,
    is_hopeless: impl Fn() -> bool,
    work: impl Future<Output = T>,
) -> Option<T> {
    let mut work = pin!(work);
    loop {
        if let Ok(result) = timeout_at(next_check(deadline), &mut work).await {
            return Some(result);
        }
        if deadline.has_passed(Instant::now(), &is_hopeless) {
            return None;
        }
    }
}
