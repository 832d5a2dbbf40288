//! Admits connections up to their limit, which addresses share. At the limit, an idle connection
//! makes way for a new one: first one that never had a valid access token.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::metrics::Gauge;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::http::request::shares::{Requester, Share, SharedLimit};
use crate::http::server::guard::Traffic;

/// A connection that had a request more recently may be about to send the next one.
const IDLE_MIN: Duration = Duration::from_secs(1);

pub(super) struct Admission {
    limit: Arc<SharedLimit>,
    open: Mutex<OpenConnections>,
    gauge: Gauge,
}

#[derive(Default)]
struct OpenConnections {
    /// Those that were not asked to close, the oldest first.
    by_number: BTreeMap<u64, (Arc<Traffic>, CancellationToken)>,
    next_number: u64,
}

impl Admission {
    pub(super) fn new(connections_max: usize, gauge: Gauge) -> Arc<Self> {
        Arc::new(Self { limit: SharedLimit::new(connections_max), open: Mutex::default(), gauge })
    }

    /// `close` asks the new connection to close after its responses.
    pub(super) fn admit(
        self: &Arc<Self>,
        address: IpAddr,
        close: CancellationToken,
    ) -> Option<ConnectionPermit> {
        let (client, mut open) = (Requester::at(address), self.open.lock());
        let share = self.limit.try_take(&client, 1).or_else(|| {
            let has_made_way = self.limit.has_headroom() && open.close_an_idle_one();
            has_made_way.then(|| self.limit.force(&client, 1))
        })?;
        let (number, traffic) = (open.next_number, Arc::<Traffic>::default());
        open.next_number += 1;
        open.by_number.insert(number, (Arc::clone(&traffic), close.clone()));
        self.gauge.increment(1.0);
        Some(ConnectionPermit {
            traffic,
            close,
            admission: Arc::clone(self),
            number,
            _share: share,
        })
    }
}

impl OpenConnections {
    fn close_an_idle_one(&mut self) -> bool {
        let now = tokio::time::Instant::now();
        let mut idle =
            self.by_number.iter().filter(|(_, (traffic, _))| traffic.idle_time(now) >= IDLE_MIN);
        let stranger = idle.clone().find(|(_, (traffic, _))| !traffic.had_token());
        let number = stranger.or_else(|| idle.next()).map(|(number, _)| *number);
        let closed = number.and_then(|number| self.by_number.remove(&number));
        closed.inspect(|(_, close)| close.cancel()).is_some()
    }
}

/// The permit of one connection, returned when it is dropped.
pub(super) struct ConnectionPermit {
    pub(super) traffic: Arc<Traffic>,
    pub(super) close: CancellationToken,
    admission: Arc<Admission>,
    number: u64,
    _share: Share,
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.admission.open.lock().by_number.remove(&self.number);
        self.admission.gauge.decrement(1.0);
    }
}
