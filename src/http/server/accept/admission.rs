//! Limits the number of open connections, and shares the limit among client addresses.
//!
//! At the limit, a new connection evicts an idle one, preferably one that has never presented a
//! valid access token.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::metrics::Gauge;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::http::request::shares::{Requester, Share, SharedLimit};
use crate::http::server::guard::ConnectionActivity;

/// How long a connection must be idle before it can be evicted. One that was used more recently may
/// be about to send another request.
const IDLE_TIME_BEFORE_EVICTION: Duration = Duration::from_secs(1);

pub(super) struct ConnectionAdmission {
    limit: Arc<SharedLimit>,
    open_connections: Mutex<OpenConnections>,
    connections_gauge: Gauge,
}

#[derive(Default)]
struct OpenConnections {
    /// The connections that have not been evicted, oldest first.
    by_number: BTreeMap<u64, (Arc<ConnectionActivity>, CancellationToken)>,
    next_number: u64,
}

impl ConnectionAdmission {
    pub(super) fn new(connections_max: usize, connections_gauge: Gauge) -> Arc<Self> {
        Arc::new(Self {
            limit: SharedLimit::new(connections_max),
            open_connections: Mutex::default(),
            connections_gauge,
        })
    }

    /// Returns a permit for a new connection, or `None` if it must be rejected. If the connection
    /// is evicted later, `close` is canceled.
    pub(super) fn admit(
        self: &Arc<Self>,
        address: IpAddr,
        close: CancellationToken,
    ) -> Option<ConnectionPermit> {
        let client = Requester::from_address(address);
        let mut open = self.open_connections.lock();
        let share = match self.limit.try_take(&client, 1) {
            Some(share) => share,
            None if self.limit.has_headroom() && open.evict_idle() => {
                self.limit.force_take(&client, 1)
            }
            None => return None,
        };

        let connection_number = open.next_number;
        let traffic = Arc::<ConnectionActivity>::default();
        open.next_number += 1;
        open.by_number.insert(connection_number, (Arc::clone(&traffic), close.clone()));
        self.connections_gauge.increment(1.0);

        Some(ConnectionPermit {
            activity: traffic,
            close_signal: close,
            admission: Arc::clone(self),
            connection_number,
            _share: share,
        })
    }
}

impl OpenConnections {
    /// Asks one idle connection to close. Returns false if there is none.
    fn evict_idle(&mut self) -> bool {
        let now = tokio::time::Instant::now();
        let mut idle = self
            .by_number
            .iter()
            .filter(|(_, (traffic, _))| traffic.idle_time(now) >= IDLE_TIME_BEFORE_EVICTION);
        let anonymous = idle.clone().find(|(_, (traffic, _))| !traffic.was_authenticated());
        let Some((&number, (_, close))) = anonymous.or_else(|| idle.next()) else { return false };

        close.cancel();
        self.by_number.remove(&number);
        true
    }
}

/// A guard that counts one connection toward the connection limit.
pub(super) struct ConnectionPermit {
    pub(super) activity: Arc<ConnectionActivity>,
    /// Canceled to tell the connection to close, for example when it is evicted.
    pub(super) close_signal: CancellationToken,
    admission: Arc<ConnectionAdmission>,
    connection_number: u64,
    _share: Share,
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.admission.open_connections.lock().by_number.remove(&self.connection_number);
        self.admission.connections_gauge.decrement(1.0);
    }
}
