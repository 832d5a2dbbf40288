//! The parts of a node that its drivers share.

use std::sync::Arc;
use std::time::Duration;

use a3_ports::{
    Clock, Destination, Entropy, PeerError, PeerReply, PeerRequest, Peers, Spawn, Store, StoreError,
};
use a3_types::{Hlc, NodeNum, SlotSet, Topology};
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::clock::NodeClock;
use super::options::Options;
use super::shared::directory::MemberDirectory;
use super::shared::event_log::EventLog;
use super::shared::health::PeerHealthTable;
use super::shared::missed_slots::MissedSlots;
use super::shared::routing::Routing;
use super::shared::throttle::ClientRequestCount;
use super::shared::topology_events::TopologyEvents;
use super::shared::warnings::RaisedWarnings;

/// The interfaces through which a node calls its peers, accesses its disk, reads the clock, draws
/// random numbers and spawns tasks.
pub struct Ports {
    pub peers: Arc<dyn Peers>,
    pub store: Arc<dyn Store>,
    pub clock: Arc<dyn Clock>,
    pub entropy: Arc<dyn Entropy>,
    pub spawn: Arc<dyn Spawn>,
}

/// The options and ports of a node, and the state that all its drivers share.
#[derive(Clone)]
pub struct NodeParts {
    pub me: NodeNum,
    pub options: Arc<Options>,
    pub peers: Arc<dyn Peers>,
    pub store: Arc<dyn Store>,
    pub entropy: Arc<dyn Entropy>,
    pub spawn: Arc<dyn Spawn>,
    pub routing: Arc<Routing>,
    /// The slots in which this replica has missed a purge.
    pub missed: Arc<MissedSlots>,
    pub clock: Arc<NodeClock>,
    pub health: Arc<PeerHealthTable>,
    pub directory: Arc<MemberDirectory>,
    pub events: Arc<EventLog>,
    pub warnings: Arc<RaisedWarnings>,
    /// Counts the client requests that this replica has served.
    pub served: Arc<ClientRequestCount>,
}

impl NodeParts {
    /// Creates the shared state. `reserved` is the highest timestamp that is reserved on disk; see
    /// [`NodeClock::with_routing`].
    pub fn new(options: Options, ports: Ports, reserved: Hlc) -> Self {
        let Ports { peers, store, clock: wall, entropy, spawn } = ports;
        let me = store.identity().node;
        let events = EventLog::new(Arc::clone(&wall));
        let topology_events = TopologyEvents { me, log: Arc::clone(&events) };
        let routing = Arc::new(Routing::with_events(topology_events));

        Self {
            me,
            clock: NodeClock::with_routing(
                Arc::clone(&routing),
                wall,
                options.clock_skew_max,
                reserved,
            ),
            health: PeerHealthTable::new(Arc::clone(&peers), me, Arc::clone(&events)),
            options: Arc::new(options),
            peers,
            store,
            entropy,
            spawn,
            routing,
            missed: Arc::default(),
            directory: Arc::default(),
            events,
            warnings: Arc::default(),
            served: Arc::default(),
        }
    }

    /// Returns the slots in which this replica has missed a purge. These slots may still contain
    /// deleted values, so they must not be served.
    pub(crate) fn slots_with_missed_purge(&self, topology: &Topology) -> SlotSet {
        self.missed.slots(topology, &*self.store)
    }

    /// Returns all addresses that the seeds resolve to.
    pub(crate) fn seed_addresses(&self) -> Vec<String> {
        self.options.seeds.iter().flat_map(|seed| self.peers.addresses_of(seed)).collect()
    }

    /// Returns `interval` with up to 20% of random jitter in either direction.
    pub(crate) fn with_jitter(&self, interval: Duration) -> Duration {
        let random_ms = self.entropy.below(interval.as_millis() as u64 * 2 / 5);
        interval * 4 / 5 + Duration::from_millis(random_ms)
    }

    /// Sends a request to a member, and waits up to `timeout` for its reply.
    pub(crate) fn call_member(
        &self,
        node: NodeNum,
        request: PeerRequest,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<PeerReply, PeerError>> {
        self.peers.call(Destination::Member(node), request, Instant::now() + timeout)
    }

    /// Like [`Self::call_member`], but calls whichever node is listening at `address`.
    pub(crate) fn call_address(
        &self,
        address: &str,
        request: PeerRequest,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<PeerReply, PeerError>> {
        self.peers.call(Destination::Address(address.to_owned()), request, Instant::now() + timeout)
    }

    /// Adopts a newer topology: see [`Routing::adopt`].
    ///
    /// # Errors
    /// Fails if the topology could not be saved; the previous one stays current.
    pub(crate) async fn adopt(&self, topology: Arc<Topology>) -> Result<(), StoreError> {
        self.routing.adopt(&*self.store, &*self.peers, topology).await
    }
}
