//! Injects network, clock and disk faults into a node that `a3 dev` started. The network and the
//! clock are wrapped here, whereas the store simulates disk faults itself.
//!
//! The network wrapper intercepts each outgoing request and its reply. Every node in the cluster
//! has such a wrapper, so both directions of a link are covered.
//!
//! `a3 dev` writes the complete fault state to each node's stdin as a line of JSON, without
//! blocking on paused nodes. A node reads the first line before it starts, so faults survive a
//! restart.
//!
//! Invariants:
//! - A node that was not started by `a3 dev` uses the real network and clock directly.
//! - Each request gets exactly one result. A lost message causes a timeout at the deadline, or
//!   `Lost` if its link heals before then.
//! - As on the real network, `Unreachable` means that the request was never sent.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use a3_ports::{
    Clock, Deliveries, Delivery, Destination, Inbox, PeerError, PeerReply, PeerRequest, Peers,
    ReplicaCall, ReplicaResult, ReplyTo, Spawn,
};
use a3_protocol::faults::{FaultSet, MessageFate, NetworkFaults};
use a3_storage::SqliteStore;
use a3_types::{DiskFault, InstanceId, NodeNum};
use futures_util::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::system::SystemClock;

/// How long a lost request takes to time out if it has no deadline. Matches the mesh's default.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The faults that currently affect one node.
#[derive(Debug)]
pub struct InjectedFaults {
    me: NodeNum,
    started_at: Instant,
    network: RwLock<NetworkFaults<NodeNum>>,
    network_changed: Notify,
    /// Maps mesh addresses to nodes, because gossip identifies its recipient only by address.
    nodes_by_address: RwLock<BTreeMap<String, NodeNum>>,
    clock_offset_ms: AtomicI64,
    disk: Mutex<FaultyDisk>,
}

#[derive(Debug, Default)]
struct FaultyDisk {
    fault: Option<DiskFault>,
    store: Weak<SqliteStore>,
}

impl InjectedFaults {
    pub fn new(me: NodeNum) -> Self {
        Self {
            me,
            started_at: Instant::now(),
            network: RwLock::default(),
            network_changed: Notify::new(),
            nodes_by_address: RwLock::default(),
            clock_offset_ms: AtomicI64::new(0),
            disk: Mutex::default(),
        }
    }

    /// Replaces the active faults and the map from mesh addresses to nodes.
    pub fn set(&self, faults: &FaultSet, addresses: BTreeMap<String, NodeNum>) {
        *self.nodes_by_address.write() = addresses;
        self.network.write().set_faults(faults, self.started_at.elapsed());
        self.network_changed.notify_waiters();
        self.clock_offset_ms.store(faults.clock_offset_ms(self.me), Ordering::Relaxed);

        // Update the store only if the disk fault has changed. A node that is shutting down clears
        // its own disk fault, and we must not inject it again.
        let mut disk = self.disk.lock();
        let fault = faults.disk(self.me);
        if disk.fault != fault {
            disk.fault = fault;
            if let Some(store) = disk.store.upgrade() {
                store.set_fault(fault);
            }
        }
    }

    pub(super) fn set_store(&self, store: &Arc<SqliteStore>) {
        let mut disk = self.disk.lock();
        disk.store = Arc::downgrade(store);
        store.set_fault(disk.fault);
    }

    /// Returns whether a message to or from `peer` is lost or delayed. Link faults are symmetric.
    fn message_fate(&self, peer: NodeNum) -> MessageFate {
        self.network.read().fate(self.me, peer)
    }

    fn is_disconnected(&self, peer: NodeNum) -> bool {
        self.network.read().is_disconnected(self.me, peer, self.started_at.elapsed())
    }

    /// Simulates the trip of a message that is sent to or from `peer` now.
    ///
    /// If a fault drops the message, the error comes once the link has healed, as it would for a
    /// broken connection. Otherwise a request would keep waiting for a node that answers probes.
    fn wait_for_delivery(
        self: &Arc<Self>,
        peer: NodeNum,
    ) -> impl Future<Output = Result<(), PeerError>> + use<> {
        let faults = Arc::clone(self);
        let fate = self.message_fate(peer);

        async move {
            if let MessageFate::Late(delay) = fate {
                if !delay.is_zero() {
                    sleep(delay).await;
                }
                if faults.message_fate(peer) != MessageFate::Lost {
                    return Ok(());
                }
            }

            faults.wait_until_healed(peer).await;
            Err(PeerError::Lost)
        }
    }

    async fn wait_until_healed(&self, peer: NodeNum) {
        loop {
            // Subscribe before checking, so that a change right after the check is not missed.
            let changed = self.network_changed.notified();
            if self.message_fate(peer) != MessageFate::Lost {
                return;
            }
            changed.await;
        }
    }
}

/// Returns the system clock. If `faults` is given, the clock applies any injected offset.
pub(super) fn faulty_clock(faults: Option<&Arc<InjectedFaults>>) -> Arc<dyn Clock> {
    match faults {
        Some(faults) => Arc::new(FaultyClock(Arc::clone(faults))),
        None => Arc::new(SystemClock),
    }
}

/// Wraps `real` so that it applies injected network faults. Without `faults`, returns it unchanged.
pub(super) fn faulty_peers(
    faults: Option<&Arc<InjectedFaults>>,
    real: Arc<dyn Peers>,
    spawn: &Arc<dyn Spawn>,
) -> Arc<dyn Peers> {
    let Some(faults) = faults else { return real };
    Arc::new(FaultyPeers { inner: real, faults: Arc::clone(faults), spawn: Arc::clone(spawn) })
}

struct FaultyClock(Arc<InjectedFaults>);

impl Clock for FaultyClock {
    fn wall_ms(&self) -> u64 {
        SystemClock.wall_ms().saturating_add_signed(self.0.clock_offset_ms.load(Ordering::Relaxed))
    }
}

struct FaultyPeers {
    inner: Arc<dyn Peers>,
    faults: Arc<InjectedFaults>,
    spawn: Arc<dyn Spawn>,
}

impl Peers for FaultyPeers {
    fn send(&self, to: NodeNum, call: ReplicaCall, reply_to: ReplyTo) {
        if to == self.faults.me {
            return self.inner.send(to, call, reply_to);
        }

        let fate = self.faults.message_fate(to);
        if fate != MessageFate::ON_TIME && !self.is_connected(to) {
            return reply_to.send(Err(PeerError::Unreachable));
        }

        let deadline = call.deadline.unwrap_or_else(|| Instant::now() + CALL_TIMEOUT);
        let pending = Arc::new(PendingReply {
            from: to,
            deadline,
            reply_to: Mutex::new(Some(reply_to)),
            faults: Arc::clone(&self.faults),
            spawn: Arc::clone(&self.spawn),
        });
        if fate == MessageFate::ON_TIME {
            return self.inner.send(to, call, ReplyTo::new(pending, 0));
        }

        // Extend the deadline, so that a delayed request is delivered even if its sender has
        // stopped waiting.
        let extended_deadline = match fate {
            MessageFate::Late(delay) => deadline + delay,
            MessageFate::Lost => deadline,
        };
        let trip = self.faults.wait_for_delivery(to);
        let real = Arc::clone(&self.inner);
        self.spawn.spawn(Box::pin(async move {
            let delivery = async {
                match timeout_at(extended_deadline, trip).await {
                    Ok(Ok(())) => {
                        let call = ReplicaCall { deadline: Some(extended_deadline), ..call };
                        real.send(to, call, ReplyTo::new(pending.clone(), 0));
                    }
                    Ok(Err(lost)) => pending.deliver(0, Err(lost)),
                    Err(_) => {}
                }
            };
            let timeout = async {
                sleep_until(deadline).await;
                pending.deliver(0, Err(PeerError::TimedOut));
            };
            tokio::join!(delivery, timeout);
        }));
    }

    fn send_many(&self, to: NodeNum, deliveries: Deliveries) {
        if to == self.faults.me {
            return self.inner.send_many(to, deliveries);
        }
        for Delivery { call, reply_to } in deliveries {
            self.send(to, call, reply_to);
        }
    }

    fn call(
        &self,
        to: Destination,
        request: PeerRequest,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<PeerReply, PeerError>> {
        let peer = match &to {
            Destination::Member(node) => Some(*node),
            Destination::Address(address) => {
                self.faults.nodes_by_address.read().get(address).copied()
            }
        };
        let Some(peer) = peer.filter(|peer| *peer != self.faults.me) else {
            return self.inner.call(to, request, deadline);
        };

        let real = Arc::clone(&self.inner);
        let faults = Arc::clone(&self.faults);
        let exchange = async move {
            if faults.is_disconnected(peer) {
                return Err(PeerError::Unreachable);
            }
            faults.wait_for_delivery(peer).await?;
            let reply = real.call(to, request, deadline).await;
            faults.wait_for_delivery(peer).await?;
            reply
        };

        Box::pin(
            async move { timeout_at(deadline, exchange).await.unwrap_or(Err(PeerError::TimedOut)) },
        )
    }

    fn set_peer(&self, node: NodeNum, instance: InstanceId, mesh_address: &str) {
        self.inner.set_peer(node, instance, mesh_address);
    }

    fn retire_peer(&self, node: NodeNum) {
        self.inner.retire_peer(node);
    }

    fn is_connected(&self, to: NodeNum) -> bool {
        self.inner.is_connected(to) && !self.faults.is_disconnected(to)
    }

    fn addresses_of(&self, seed: &str) -> Vec<String> {
        self.inner.addresses_of(seed)
    }
}

/// Intercepts a reply, because the link may have developed a fault since the request was sent.
struct PendingReply {
    from: NodeNum,
    deadline: Instant,
    /// `None` once a result has been delivered.
    reply_to: Mutex<Option<ReplyTo>>,
    faults: Arc<InjectedFaults>,
    spawn: Arc<dyn Spawn>,
}

impl Inbox for PendingReply {
    fn deliver(&self, _: u64, reply: ReplicaResult) {
        let Some(reply_to) = self.reply_to.lock().take() else { return };

        // Injected faults do not apply to errors, which arise locally and never cross the network.
        if reply.is_err() || self.faults.message_fate(self.from) == MessageFate::ON_TIME {
            return reply_to.send(reply);
        }

        let trip = self.faults.wait_for_delivery(self.from);
        let deadline = self.deadline;
        self.spawn.spawn(Box::pin(async move {
            let arrival = timeout_at(deadline, trip).await.unwrap_or(Err(PeerError::TimedOut));
            reply_to.send(arrival.and(reply));
        }));
    }
}

#[cfg(test)]
mod tests {
    use a3_ports::{CallKind, ReadPart, Refusal, ReplicaReply, ReplicaRequest};
    use a3_types::{Epoch, Key};
    use tokio::sync::mpsc;

    use super::*;
    use crate::system::Tasks;

    const ME: NodeNum = NodeNum(1);
    const PEER: NodeNum = NodeNum(2);
    const ADDRESS: &str = "127.0.0.1:50052";
    const SECOND: Duration = Duration::from_secs(1);

    /// A fake network that records every `send` and rejects every `call`.
    #[derive(Default)]
    struct Arrivals(Mutex<Vec<ReplyTo>>);

    impl Peers for Arrivals {
        fn send(&self, _: NodeNum, _: ReplicaCall, reply_to: ReplyTo) {
            self.0.lock().push(reply_to);
        }

        fn call(
            &self,
            _: Destination,
            _: PeerRequest,
            _: Instant,
        ) -> BoxFuture<'static, Result<PeerReply, PeerError>> {
            Box::pin(async { Err(PeerError::WrongRecipient) })
        }

        fn set_peer(&self, _: NodeNum, _: InstanceId, _: &str) {}

        fn retire_peer(&self, _: NodeNum) {}

        fn addresses_of(&self, seed: &str) -> Vec<String> {
            vec![seed.to_owned()]
        }

        fn is_connected(&self, _: NodeNum) -> bool {
            true
        }
    }

    struct Replies(mpsc::UnboundedSender<ReplicaResult>);

    impl Inbox for Replies {
        fn deliver(&self, _: u64, reply: ReplicaResult) {
            let _ = self.0.send(reply);
        }
    }

    struct Link {
        arrivals: Arc<Arrivals>,
        faults: Arc<InjectedFaults>,
        peers: Arc<dyn Peers>,
    }

    impl Link {
        fn new() -> Self {
            let arrivals = Arc::<Arrivals>::default();
            let faults = InjectedFaults::new(ME).into();
            let spawn: Arc<dyn Spawn> = Arc::new(Tasks::default());
            Self { peers: faulty_peers(Some(&faults), arrivals.clone(), &spawn), arrivals, faults }
        }

        fn set(&self, change: impl FnOnce(&mut FaultSet)) {
            let mut faults = FaultSet::default();
            change(&mut faults);
            self.faults.set(&faults, [(ADDRESS.to_owned(), PEER)].into());
        }

        /// Sends a request with a timeout of a second.
        fn send(&self) -> mpsc::UnboundedReceiver<ReplicaResult> {
            let (inbox, results) = mpsc::unbounded_channel();
            let key = Key::new("k").unwrap();
            let call = ReplicaCall {
                epoch: Epoch(1),
                request: ReplicaRequest::Read { key, part: ReadPart::Record, hints: false },
                deadline: Some(Instant::now() + SECOND),
                kind: CallKind::Client,
                trace: None,
            };
            self.peers.send(PEER, call, ReplyTo::new(Arc::new(Replies(inbox)), 0));
            results
        }

        /// Replies to the requests that have arrived, and returns their number.
        fn reply(&self) -> usize {
            let arrived = std::mem::take(&mut *self.arrivals.0.lock());
            let reply = || Ok(ReplicaReply::Refused(Refusal::DiskFull));
            arrived.into_iter().map(|reply_to| reply_to.send(reply())).count()
        }

        async fn call(&self) -> (PeerError, u128) {
            let to = Destination::Address(ADDRESS.into());
            let started_at = Instant::now();
            let result = self.peers.call(to, PeerRequest::Topology, started_at + SECOND).await;
            (result.unwrap_err(), started_at.elapsed().as_millis())
        }
    }

    #[test]
    fn node_without_faults_gets_the_real_network_itself() {
        let real: Arc<dyn Peers> = Arc::<Arrivals>::default();
        let spawn: Arc<dyn Spawn> = Arc::new(Tasks::default());
        assert!(Arc::ptr_eq(&faulty_peers(None, real.clone(), &spawn), &real));
    }

    #[tokio::test(start_paused = true)]
    async fn cut_times_requests_out_and_then_rejects_them_unsent() {
        let link = Link::new();
        let mut before = link.send();
        link.set(|faults| faults.cut(ME, PEER));
        let mut after = link.send();
        assert_eq!(link.reply(), 1);

        assert_eq!(link.call().await, (PeerError::TimedOut, 1000));
        assert_eq!(before.recv().await, Some(Err(PeerError::TimedOut)), "its reply is lost");
        assert_eq!(after.recv().await, Some(Err(PeerError::TimedOut)));
        assert!(link.peers.is_connected(PEER));

        sleep(3 * SECOND).await;
        assert!(!link.peers.is_connected(PEER));
        assert_eq!(link.send().try_recv(), Ok(Err(PeerError::Unreachable)));
        assert_eq!((link.call().await, link.reply()), ((PeerError::Unreachable, 0), 0));

        link.set(|_| ());
        let mut healed = link.send();
        assert_eq!(link.reply(), 1);
        assert!(healed.try_recv().unwrap().is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn messages_that_a_cut_dropped_are_reported_as_lost_when_it_heals() {
        let link = Link::new();
        let mut unanswered = link.send();
        link.set(|faults| faults.cut(ME, PEER));
        let mut undelivered = link.send();
        assert_eq!(link.reply(), 1);

        let heal = async {
            sleep(SECOND / 2).await;
            link.set(|_| ());
        };
        let (call, ()) = tokio::join!(link.call(), heal);

        assert_eq!(call, (PeerError::Lost, 500));
        assert_eq!(unanswered.recv().await, Some(Err(PeerError::Lost)));
        assert_eq!(undelivered.recv().await, Some(Err(PeerError::Lost)));
        assert_eq!(link.reply(), 0, "a dropped request never arrives");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_link_delays_both_directions() {
        let link = Link::new();
        let started_at = Instant::now();
        link.set(|faults| faults.set_delay(PEER, 200));

        let mut result = link.send();
        sleep(Duration::from_millis(199)).await;
        assert_eq!(link.reply(), 0);

        sleep(Duration::from_millis(2)).await;
        assert_eq!(link.reply(), 1);
        assert!(result.recv().await.unwrap().is_ok());
        assert_eq!(started_at.elapsed().as_millis(), 401);
        assert_eq!(link.call().await, (PeerError::WrongRecipient, 400));
    }

    #[tokio::test(start_paused = true)]
    async fn slow_request_arrives_after_its_timeout() {
        let link = Link::new();
        link.set(|faults| faults.set_delay(ME, 1500));

        let mut result = link.send();
        assert_eq!((result.recv().await, link.reply()), (Some(Err(PeerError::TimedOut)), 0));

        sleep(SECOND).await;
        assert_eq!((link.reply(), result.recv().await), (1, None));
    }
}
