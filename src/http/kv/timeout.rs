//! Decides the timeout of a request that does not specify one.

use std::time::Duration;

use a3_types::limits::transfer_time;
use a3_types::{Key, Level};

use crate::http::ApiState;
use crate::http::options::DEFAULT_VALUE_BYTES_MAX;
use crate::http::request::parameter::TIMEOUT_MAX;

/// The default timeout of a batch, as a multiple of REQUEST_TIMEOUT.
const BATCH_MULTIPLIER: u32 = 10;

/// What a request covers. `bytes` is the size of the value or the batch.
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
    Batch {
        bytes: usize,
    },
}

/// What a default timeout depends on, besides the kind of request.
#[derive(Clone, Copy, Debug)]
struct Circumstances {
    request_timeout: Duration,
    /// The size limit for the value of the request's key.
    key_bytes_max: usize,
    /// The highest size limit of any key.
    any_key_bytes_max: usize,
    /// The size of the large writes in progress.
    backlog_bytes: usize,
    /// The extra time for the distance between the nodes.
    distance: Duration,
}

pub(in crate::http) fn default_timeout(api: &ApiState, scope: Scope<'_>) -> Duration {
    let (key_bytes_max, distance) = match scope {
        Scope::Read { key, level } => {
            (api.body_budget.limit_for(key), api.node.request_allowance(key, level, 0))
        }
        Scope::Write { key, level, bytes } => {
            (api.body_budget.limit_for(key), api.node.request_allowance(key, level, bytes))
        }
        Scope::Lookup | Scope::Batch { .. } => (0, api.node.site_allowance()),
    };

    let circumstances = Circumstances {
        request_timeout: api.request_timeout,
        key_bytes_max,
        any_key_bytes_max: api.body_budget.largest_value_bytes(),
        backlog_bytes: api.admission.backlog_bytes(),
        distance,
    };
    compute_timeout(scope, circumstances)
}

/// Adds up a base, the time to transfer the bytes ahead of the request, and the distance.
fn compute_timeout(scope: Scope<'_>, circumstances: Circumstances) -> Duration {
    let Circumstances { request_timeout, key_bytes_max, any_key_bytes_max, .. } = circumstances;
    let base = match scope {
        Scope::Batch { .. } => request_timeout * BATCH_MULTIPLIER,
        _ => request_timeout,
    };

    let value_bytes = match scope {
        // A linearizable write may have to wait out its timeout if just one node hangs, and it
        // continues after its client has given up. Other prefixes must not prolong that.
        Scope::Read { .. } | Scope::Write { level: Level::Linearizable, .. } => key_bytes_max,
        // A replica commits one transaction at a time, and the one before may store or free a value
        // of any prefix.
        Scope::Write { .. } => any_key_bytes_max,
        Scope::Lookup | Scope::Batch { .. } => 0,
    };
    let mut bytes_ahead = value_bytes.saturating_sub(DEFAULT_VALUE_BYTES_MAX);
    if let Scope::Write { .. } | Scope::Batch { .. } = scope {
        bytes_ahead += circumstances.backlog_bytes;
    }

    // A proposer rejects a longer timeout.
    (base + transfer_time(bytes_ahead) + circumstances.distance).min(TIMEOUT_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;
    const DEFAULTS: Circumstances = Circumstances {
        request_timeout: Duration::from_secs(1),
        key_bytes_max: MIB,
        any_key_bytes_max: MIB,
        backlog_bytes: 0,
        distance: Duration::ZERO,
    };

    #[test]
    fn timeout_grows_with_the_bytes_ahead_and_the_distance() {
        let key = &Key::new("k").unwrap();
        let scopes = [
            Scope::Read { key, level: Level::Quorum },
            Scope::Write { key, level: Level::Linearizable, bytes: 1 },
            Scope::Write { key, level: Level::Quorum, bytes: 1 },
            Scope::Lookup,
            Scope::Batch { bytes: 1 },
        ];
        let other_prefix = Circumstances { any_key_bytes_max: 64 * MIB, ..DEFAULTS };

        for (circumstances, seconds) in [
            (DEFAULTS, [1, 1, 1, 1, 10]),
            (other_prefix, [1, 1, 9, 1, 10]),
            (Circumstances { key_bytes_max: 64 * MIB, ..other_prefix }, [9, 9, 9, 1, 10]),
            (Circumstances { backlog_bytes: 16 * MIB, ..DEFAULTS }, [1, 3, 3, 1, 12]),
            (Circumstances { distance: Duration::from_secs(4), ..DEFAULTS }, [5, 5, 5, 5, 14]),
            (Circumstances { request_timeout: TIMEOUT_MAX, ..other_prefix }, [60; 5]),
        ] {
            let timeouts = scopes.map(|scope| compute_timeout(scope, circumstances).as_secs());
            assert_eq!(timeouts, seconds, "{circumstances:?}");
        }
    }
}
