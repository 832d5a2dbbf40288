//! A simulated network for testing bootstrap, gossip and topology changes. It can delay, drop and
//! duplicate messages, and partition hosts. Everything runs in virtual time from a single seed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::{
    Destination, Entropy, Header, PeerError, PeerReply, PeerRequest, Peers, ReplicaCall, ReplyTo,
    Spawn,
};
use a3_types::{Hlc, Identity, InstanceId, NodeNum};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngCore, SeedableRng};
use tokio::time::{Instant, sleep, timeout_at};

use super::fakes::Disk;

pub(crate) struct SeededEntropy(Mutex<StdRng>);

impl SeededEntropy {
    pub(crate) fn new(seed: u64) -> Arc<Self> {
        Arc::new(Self(Mutex::new(StdRng::seed_from_u64(seed))))
    }
}

impl Entropy for SeededEntropy {
    fn u64(&self) -> u64 {
        self.0.lock().next_u64()
    }
}

/// The tasks of a node.
#[derive(Default)]
pub(crate) struct Tasks(Mutex<tokio::task::JoinSet<()>>);

impl Tasks {
    /// Aborts all tasks at their next await. Relying on `Drop` would not work, because the tasks
    /// own their node, which in turn owns this set.
    pub(crate) fn crash(&self) {
        self.0.lock().abort_all();
    }
}

impl Spawn for Tasks {
    fn spawn(&self, task: BoxFuture<'static, ()>) {
        let mut tasks = self.0.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(task);
    }
}

/// A node on the network.
pub(crate) trait Host: Send + Sync {
    fn identity(&self) -> Identity;

    fn answer(
        &self,
        from: Header,
        request: PeerRequest,
    ) -> BoxFuture<'static, Result<PeerReply, PeerError>>;
}

/// Decides from the sender's and recipient's addresses whether a message is dropped.
type DropFilter = Box<dyn Fn(&str, &str, &PeerRequest) -> bool + Send>;

/// Connects the hosts, and decides what happens to their messages.
pub(crate) struct Network {
    entropy: Arc<SeededEntropy>,
    hosts: Mutex<BTreeMap<String, Arc<dyn Host>>>,
    /// How many messages per thousand are lost.
    pub(crate) loss_per_mille: Mutex<u64>,
    /// How many requests per thousand are delivered twice.
    pub(crate) duplicates_per_mille: Mutex<u64>,
    request_filter: Mutex<DropFilter>,
    reply_filter: Mutex<DropFilter>,
}

impl Network {
    pub(crate) fn new(seed: u64) -> Arc<Self> {
        Arc::new(Self {
            entropy: SeededEntropy::new(seed),
            hosts: Mutex::default(),
            loss_per_mille: Mutex::new(0),
            duplicates_per_mille: Mutex::new(0),
            request_filter: Mutex::new(Box::new(|_, _, _| false)),
            reply_filter: Mutex::new(Box::new(|_, _, _| false)),
        })
    }

    pub(crate) fn plug(&self, address: &str, host: Arc<dyn Host>) {
        self.hosts.lock().insert(address.to_owned(), host);
    }

    pub(crate) fn unplug(&self, address: &str) {
        self.hosts.lock().remove(address);
    }

    /// Drops the requests for which `cut(from, to, request)` is true.
    pub(crate) fn cut_requests(
        &self,
        cut: impl Fn(&str, &str, &PeerRequest) -> bool + Send + 'static,
    ) {
        *self.request_filter.lock() = Box::new(cut);
    }

    /// Drops the replies to the requests for which `cut(from, to, request)` is true.
    pub(crate) fn cut_replies(
        &self,
        cut: impl Fn(&str, &str, &PeerRequest) -> bool + Send + 'static,
    ) {
        *self.reply_filter.lock() = Box::new(cut);
    }

    /// Waits for one network hop, or forever if the message is lost.
    async fn travel(&self) {
        sleep(Duration::from_micros(500 + self.entropy.below(1500))).await;
        if self.entropy.below(1000) < *self.loss_per_mille.lock() {
            std::future::pending().await
        }
    }

    async fn round_trip(
        &self,
        from: Header,
        me: &str,
        to: &str,
        instance: Option<InstanceId>,
        request: PeerRequest,
    ) -> Result<PeerReply, PeerError> {
        let drops_reply = (self.reply_filter.lock())(me, to, &request);
        let drops_request = (self.request_filter.lock())(me, to, &request);

        self.travel().await;
        if drops_request {
            std::future::pending().await
        }

        let Some(host) = self.hosts.lock().get(to).cloned() else {
            return Err(PeerError::Unreachable);
        };
        if let Some(mine) = from.cluster
            && let Some(theirs) = host.identity().cluster
            && mine != theirs
        {
            return Err(PeerError::ForeignCluster(theirs));
        }
        if instance.is_some_and(|instance| instance != host.identity().instance) {
            return Err(PeerError::WrongRecipient);
        }

        if self.entropy.below(1000) < *self.duplicates_per_mille.lock() {
            host.answer(from, request.clone()).await.ok();
            self.travel().await;
        }
        let reply = host.answer(from, request).await;

        self.travel().await;
        if drops_reply {
            std::future::pending().await
        }
        reply
    }
}

/// The peers of one node on the network.
pub(crate) struct NetworkPeers {
    pub(crate) network: Arc<Network>,
    pub(crate) address: String,
    pub(crate) disk: Arc<Disk>,
    pub(crate) introduced: Mutex<BTreeMap<NodeNum, (InstanceId, String)>>,
}

impl NetworkPeers {
    pub(crate) fn new(network: &Arc<Network>, address: &str, disk: &Arc<Disk>) -> Arc<Self> {
        Arc::new(Self {
            network: network.clone(),
            address: address.to_owned(),
            disk: disk.clone(),
            introduced: Mutex::default(),
        })
    }
}

impl Peers for NetworkPeers {
    fn send(&self, _: NodeNum, _: ReplicaCall, reply_to: ReplyTo) {
        reply_to.send(Err(PeerError::Unreachable));
    }

    fn call(
        &self,
        to: Destination,
        request: PeerRequest,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<PeerReply, PeerError>> {
        let (to, instance) = match to {
            Destination::Address(address) => (address, None),
            Destination::Member(node) => {
                let known = self.introduced.lock().get(&node).cloned();
                known.map_or_else(Default::default, |(instance, address)| (address, Some(instance)))
            }
        };
        let identity = self.disk.lock().identity.clone();
        let from = Header {
            cluster: identity.cluster,
            node: identity.node,
            instance: identity.instance,
            hlc: Hlc::ZERO,
            wall_ms: 0,
            mark: None,
            known_mark: None,
        };

        let network = self.network.clone();
        let me = self.address.clone();
        Box::pin(async move {
            timeout_at(deadline, network.round_trip(from, &me, &to, instance, request))
                .await
                .unwrap_or(Err(PeerError::TimedOut))
        })
    }

    fn set_peer(&self, node: NodeNum, instance: InstanceId, mesh_address: &str) {
        self.introduced.lock().insert(node, (instance, mesh_address.to_owned()));
    }

    fn retire_peer(&self, _: NodeNum) {}

    fn addresses_of(&self, seed: &str) -> Vec<String> {
        vec![seed.to_owned()]
    }

    fn is_connected(&self, _: NodeNum) -> bool {
        true
    }
}
