//! The network as the nodes see it: their port to the peers.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::{
    Deliveries, Delivery, Destination, Header, PeerError, PeerReply, PeerRequest, Peers,
    ReplicaCall, ReplyTo, Spawn,
};
use a3_types::{InstanceId, NodeNum, PurgeStep};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::socket::Socket;
use super::{Network, Way};
use crate::machine::Life;

/// The timeout of a request without a deadline. The mesh waits longer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The network as one life of a node sees it.
pub(crate) struct SimPeers {
    network: Arc<Network>,
    me: NodeNum,
    at: Socket,
    life: Arc<Life>,
    introduced: Mutex<BTreeMap<NodeNum, (InstanceId, Socket)>>,
}

impl SimPeers {
    pub(crate) fn new(
        network: &Arc<Network>,
        (me, at): (NodeNum, Socket),
        life: &Arc<Life>,
    ) -> Arc<Self> {
        Arc::new(Self {
            network: network.clone(),
            me,
            at,
            life: life.clone(),
            introduced: Mutex::default(),
        })
    }

    /// Returns the way to the peer that was set for this number.
    fn way(&self, to: NodeNum) -> Option<Way> {
        let introduced = self.introduced.lock();
        introduced.get(&to).map(|(instance, at)| Way {
            from: self.at,
            to: *at,
            instance: Some(*instance),
        })
    }

    fn header(&self, to: Option<InstanceId>) -> Option<Header> {
        self.network.host(self.at).map(|(handler, _)| handler.header(to))
    }

    /// Handles a request that a node sends to itself. As on the mesh, it bypasses the network.
    fn call_locally(
        &self,
        request: PeerRequest,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<PeerReply, PeerError>> {
        let host = self.network.host(self.at).filter(|_| self.life.is_alive());
        async move {
            let (handler, _) = host.ok_or(PeerError::Unreachable)?;
            let from = handler.header(None);
            let reply = timeout_at(deadline, handler.handle(from, request)).await;
            reply.unwrap_or(Err(PeerError::TimedOut))
        }
        .boxed()
    }
}

impl Peers for SimPeers {
    fn send(&self, to: NodeNum, call: ReplicaCall, reply_to: ReplyTo) {
        if !self.life.is_alive() {
            return;
        }
        if to == self.me {
            match self.network.host(self.at) {
                Some((handler, _)) => {
                    handler.deliver(to, None, Deliveries::from_iter([Delivery { call, reply_to }]))
                }
                None => reply_to.send(Err(PeerError::Unreachable)),
            }
            return;
        }
        let way = self.way(to).filter(|_| self.is_connected(to));
        let Some((way, from)) = way.and_then(|way| Some((way, self.header(way.instance)?))) else {
            return reply_to.send(Err(PeerError::Unreachable));
        };
        let network = self.network.clone();
        let deadline = call.deadline.unwrap_or_else(|| Instant::now() + REQUEST_TIMEOUT);
        let task = async move {
            let mut carried = Box::pin(network.carry(from, way, call));
            match timeout_at(deadline, &mut carried).await {
                Ok(Some(answer)) => reply_to.send(answer),
                Ok(None) => {
                    sleep_until(deadline).await;
                    reply_to.send(Err(PeerError::TimedOut));
                }
                Err(_) => {
                    reply_to.send(Err(PeerError::TimedOut));
                    carried.await;
                }
            }
        };
        self.network.wire.spawn(task.boxed());
    }

    fn call(
        &self,
        to: Destination,
        request: PeerRequest,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<PeerReply, PeerError>> {
        let way = match &to {
            Destination::Address(address) => {
                Socket::at(address).map(|to| Way { from: self.at, to, instance: None })
            }
            Destination::Member(node) if *node == self.me => {
                return self.call_locally(request, deadline);
            }
            Destination::Member(node) => self.way(*node),
        };
        let Some((way, from)) = way.and_then(|way| Some((way, self.header(way.instance)?))) else {
            return async { Err(PeerError::Unreachable) }.boxed();
        };
        if !matches!(
            request,
            PeerRequest::Gossip(_) | PeerRequest::NodeInfo { .. } | PeerRequest::Changes { .. }
        ) {
            self.network.trace.note(format_args!(
                "{} asks {} for {}",
                way.from,
                way.to,
                Named(&request)
            ));
        }
        let (network, (tell, reply)) = (self.network.clone(), oneshot::channel());
        let carried = network.clone().carry_rare(from, way, request);
        network.wire.spawn(
            async move {
                if let Some(reply) = carried.await {
                    drop(tell.send(reply));
                } else {
                    sleep_until(deadline).await;
                    drop(tell.send(Err(PeerError::TimedOut)));
                }
            }
            .boxed(),
        );
        async move {
            let reply = timeout_at(deadline, reply).await;
            reply.map_or(Err(PeerError::TimedOut), |reply| reply.unwrap_or(Err(PeerError::Lost)))
        }
        .boxed()
    }

    fn set_peer(&self, node: NodeNum, instance: InstanceId, mesh_address: &str) {
        if let Some(at) = Socket::at(mesh_address) {
            self.introduced.lock().insert(node, (instance, at));
        }
    }

    fn is_connected(&self, to: NodeNum) -> bool {
        if to == self.me {
            return true;
        }
        let Some(Way { from, to, .. }) = self.way(to) else { return false };
        let state = self.network.state.lock();
        let noticed = Duration::from_millis(50);
        let up = state.gone.get(&to).is_none_or(|since| since.elapsed() < noticed);
        up && state.walled != Some(to)
            && !state.faults.is_disconnected(from, to, self.network.began.elapsed())
    }
}

/// The name of a request in the trace.
struct Named<'a>(&'a PeerRequest);

impl fmt::Display for Named<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self.0 {
            PeerRequest::Gossip(_) => "gossip",
            PeerRequest::NodeInfo { .. } => "its facts",
            PeerRequest::Topology => "its topology",
            PeerRequest::DiskReport(_) => "its marks and floors",
            PeerRequest::Announce(_) => "its announcement",
            PeerRequest::Access { .. } => "its access tokens",
            PeerRequest::CatchUp { .. } => "how far it is",
            PeerRequest::Found { .. } => "its acceptance",
            PeerRequest::Founded { .. } => "its commit",
            PeerRequest::Replace { .. } => "replace",
            PeerRequest::Vote { epoch, ballot, proposal } => {
                let what = proposal.as_ref().map_or("a promise", |_| "an acceptance");
                return write!(f, "{what} of epoch {epoch} under {ballot:?}");
            }
            PeerRequest::GetChunkHash { .. } => "get-chunk-hash",
            PeerRequest::FetchRange(_) => "fetch-range",
            PeerRequest::Purge { step, .. } => {
                return write!(f, "a step of purging: {}", step_name(step));
            }
            PeerRequest::Converge { .. } => "converge",
            PeerRequest::CompareSlot { .. } => "compare-slot",
            PeerRequest::FetchSlot { .. } => "fetch-slot",
            PeerRequest::FetchResults { .. } => "fetch-results",
            PeerRequest::Scan { .. } => "a scan",
            PeerRequest::Changes { .. } => "its changes",
            PeerRequest::Propose { proposal, .. } => {
                return write!(f, "a verdict on {:?}: {}", proposal.key, proposal.op);
            }
        };
        f.write_str(name)
    }
}

fn step_name(step: &PurgeStep) -> &'static str {
    match step {
        PurgeStep::Survey { .. } => "survey",
        PurgeStep::Seal { .. } => "seal",
        PurgeStep::Hints { .. } => "hints",
        PurgeStep::Raise { .. } => "raise",
        PurgeStep::Drop { .. } => "drop",
        PurgeStep::Status => "status",
    }
}
