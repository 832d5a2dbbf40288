//! Decides the timeout of a request that does not specify one. The test below checks the table in
//! `docs/limits.md`.

use std::time::Duration;

use a3_protocol::peers::patience::{Timeout, patience_for};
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
    /// The extra time for the distance between the nodes.
    distance: Duration,
}

pub(in crate::http) fn default_timeout(api: &ApiState, scope: Scope<'_>) -> Timeout {
    let patience = patience_for(api.request_timeout);
    let for_key = |key, level, bytes| {
        (api.body_budget.limit_for(key), api.node.distance_allowance(key, level, bytes, patience))
    };
    let (key_bytes_max, distance) = match scope {
        Scope::Read { key, level } => for_key(key, level, 0),
        Scope::Write { key, level, bytes } => for_key(key, level, bytes),
        Scope::Lookup | Scope::Batch { .. } => (0, api.node.site_allowance()),
    };

    let circumstances = Circumstances {
        request_timeout: api.request_timeout,
        key_bytes_max,
        any_key_bytes_max: api.body_budget.largest_value_bytes(),
        distance,
    };
    compute_timeout(scope, circumstances)
}

/// Adds up a base, the time to transfer the bytes ahead of the request, and the distance.
fn compute_timeout(scope: Scope<'_>, circumstances: Circumstances) -> Timeout {
    let Circumstances { request_timeout, key_bytes_max, any_key_bytes_max, distance } =
        circumstances;
    let (base, patience) = match scope {
        Scope::Batch { .. } => (request_timeout * BATCH_MULTIPLIER, Duration::ZERO),
        _ => (request_timeout, patience_for(request_timeout)),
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
    let transfer = transfer_time(value_bytes.saturating_sub(DEFAULT_VALUE_BYTES_MAX));

    // A proposer rejects a longer timeout.
    Timeout { duration: (base + transfer + distance).min(TIMEOUT_MAX), patience }
}

#[cfg(test)]
mod tests {
    use a3_protocol::peers::health_view::ClusterHealthView;
    use a3_types::NodeNum;

    use super::*;

    const MANUAL: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/limits.md");
    const MIB: usize = 1 << 20;
    const DEFAULTS: Circumstances = Circumstances {
        request_timeout: Duration::from_secs(1),
        key_bytes_max: MIB,
        any_key_bytes_max: MIB,
        distance: Duration::ZERO,
    };

    fn configured(ms: u64) -> Circumstances {
        Circumstances { request_timeout: Duration::from_millis(ms), ..DEFAULTS }
    }

    fn between_sites(round_trip_ms: u32) -> Circumstances {
        let mut view = ClusterHealthView::new(NodeNum(1));
        view.note_distance(round_trip_ms);
        Circumstances { distance: view.site_allowance(), ..DEFAULTS }
    }

    fn table_cell(Timeout { duration, patience }: Timeout) -> String {
        let seconds = (duration.as_secs_f64() * 10.0).round() / 10.0;
        match patience.as_secs() {
            0 => seconds.to_string(),
            patience => format!("{seconds} + {patience}"),
        }
    }

    #[test]
    fn manual_shows_the_timeout_of_every_kind_of_request() {
        let key = &Key::new("k").unwrap();
        let columns = [
            Scope::Read { key, level: Level::Quorum },
            Scope::Write { key, level: Level::Linearizable, bytes: 1 },
            Scope::Write { key, level: Level::Quorum, bytes: 1 },
            Scope::Lookup,
            Scope::Batch { bytes: 1 },
        ];
        let other_prefix = Circumstances { any_key_bytes_max: 64 * MIB, ..DEFAULTS };
        let own_prefix = Circumstances { key_bytes_max: 64 * MIB, ..other_prefix };

        let mut table = String::new();
        for (name, circumstances) in [
            ("the defaults", DEFAULTS),
            ("`REQUEST_TIMEOUT=2s`", configured(2_000)),
            ("`REQUEST_TIMEOUT=60s`", configured(60_000)),
            ("`REQUEST_TIMEOUT=500ms`", configured(500)),
            ("the key's size limit is 64 MiB", own_prefix),
            ("another prefix's limit is 64 MiB", other_prefix),
            ("sites 55 ms apart", between_sites(55)),
            ("sites 300 ms apart", between_sites(300)),
        ] {
            let cells = columns.map(|scope| table_cell(compute_timeout(scope, circumstances)));
            table += &format!("| {name} | {} |\n", cells.join(" | "));
        }

        let manual = std::fs::read_to_string(MANUAL).unwrap();
        assert!(manual.contains(&table), "{MANUAL} must have these rows:\n{table}");
    }
}
