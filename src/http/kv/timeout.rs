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
    Read {
        key: &'a Key,
        level: Level,
    },
    Write {
        key: &'a Key,
        level: Level,
        bytes: usize,
    },
    /// A lookup whose time does not depend on the limit for values, such as one page of a listing.
    Lookup,
    Batch,
}

/// Returns REQUEST_TIMEOUT, extended for the amount of data and the distance between the nodes.
pub(in crate::http) fn default_timeout(api: &ApiState, scope: Scope<'_>) -> Duration {
    match scope {
        Scope::Read { key, level } => {
            let local_timeout = local_timeout(api, api.body_budget.limit_for(key));
            extend(local_timeout, api.node.request_allowance(key, level, 0))
        }
        Scope::Write { key, level, bytes } => {
            let local_timeout = local_timeout(api, awaited_value_bytes(api, key, level));
            extend(local_timeout, api.node.request_allowance(key, level, bytes))
        }
        Scope::Lookup => extend(api.request_timeout, api.node.site_allowance()),
        Scope::Batch => {
            (api.request_timeout * BATCH_MULTIPLIER + api.node.site_allowance()).min(TIMEOUT_MAX)
        }
    }
}

/// Returns the size of the largest value that a write waits for. A replica commits one transaction
/// at a time, and the one before may store or free a value of any prefix.
fn awaited_value_bytes(api: &ApiState, key: &Key, level: Level) -> usize {
    match level {
        // This write may have to wait out its timeout if just one node hangs, and it continues
        // after its client has given up. Other prefixes must not prolong that.
        Level::Linearizable => api.body_budget.limit_for(key),
        _ => api.body_budget.largest_value_bytes(),
    }
}

/// Returns the timeout for nearby nodes that may have to handle a value of `value_bytes`.
fn local_timeout(api: &ApiState, value_bytes: usize) -> Duration {
    api.request_timeout + transfer_time(value_bytes.saturating_sub(DEFAULT_VALUE_BYTES_MAX))
}

/// Extends a timeout, but not beyond the longest one that a proposer accepts.
pub(super) fn extend(timeout: Duration, allowance: Duration) -> Duration {
    (timeout + allowance).min(TIMEOUT_MAX.max(timeout))
}
