//! Decides the timeout of a request that does not specify one.

use std::time::Duration;

use a3_types::limits::transfer_time;
use a3_types::{Key, Level};

use crate::http::ApiState;
use crate::http::options::DEFAULT_VALUE_BYTES_MAX;
use crate::http::request::parameter::TIMEOUT_MAX;

/// The default timeout of a batch, as a multiple of REQUEST_TIMEOUT.
const BATCH_MULTIPLIER: u32 = 10;

/// What a request covers.
#[derive(Clone, Copy, Debug)]
pub(in crate::http) enum Scope<'a> {
    Key {
        key: &'a Key,
        level: Level,
        written_bytes: usize,
    },
    /// A lookup whose time does not depend on the limit for values, such as one page of a listing.
    Lookup,
    Batch,
}

impl<'a> Scope<'a> {
    pub(super) fn read(key: &'a Key, level: Level) -> Self {
        Self::Key { key, level, written_bytes: 0 }
    }
}

/// Returns REQUEST_TIMEOUT, extended for the amount of data and the distance between the nodes.
pub(in crate::http) fn default_timeout(api: &ApiState, scope: Scope<'_>) -> Duration {
    match scope {
        Scope::Key { key, level, written_bytes } => {
            let extra_bytes = largest_value_bytes(api, key).saturating_sub(DEFAULT_VALUE_BYTES_MAX);
            let local_timeout = api.request_timeout + transfer_time(extra_bytes);
            extend(local_timeout, api.node.request_allowance(key, level, written_bytes))
        }
        Scope::Lookup => extend(api.request_timeout, api.node.site_allowance()),
        Scope::Batch => {
            (api.request_timeout * BATCH_MULTIPLIER + api.node.site_allowance()).min(TIMEOUT_MAX)
        }
    }
}

/// Returns the size of the largest value that a request for `key` may have to wait for. While slots
/// move, that can be any key's value, and no fallback may stand in for a replica that is storing it.
fn largest_value_bytes(api: &ApiState, key: &Key) -> usize {
    let for_key = api.body_budget.limit_for(key);
    let for_any_key = api.body_budget.largest_value_bytes();
    if for_any_key > for_key && api.node.is_moving_slots() { for_any_key } else { for_key }
}

/// Extends a timeout, but not beyond the longest one that a proposer accepts.
pub(super) fn extend(timeout: Duration, allowance: Duration) -> Duration {
    (timeout + allowance).min(TIMEOUT_MAX.max(timeout))
}
