//! The simulated implementation of the [`Peers`] port.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use a3_ports::{
    CallKind, Deliveries, Delivery, Destination, Header, PeerError, PeerReply, PeerRequest, Peers,
    ReplicaCall, ReplyTo, Spawn,
};
use a3_types::{InstanceId, NodeNum, PurgeStep};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::socket::Socket;
use super::{Network, Route};
use crate::runtime::Process;

/// The timeout of a request without a deadline. The mesh waits longer.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// One process's connection to the simulated network.
pub(crate) struct SimPeers {
    network: Arc<Network>,
    me: NodeNum,
    socket: Socket,
    process: Arc<Process>,
    known_peers: Mutex<BTreeMap<NodeNum, (InstanceId, Socket)>>,
}

impl SimPeers {
    pub(crate) fn new(
        network: &Arc<Network>,
        me: NodeNum,
        socket: Socket,
        process: &Arc<Process>,
    ) -> Arc<Self> {
        Arc::new(Self {
            network: network.clone(),
            me,
            socket,
            process: process.clone(),
            known_peers: Mutex::default(),
        })
    }

    /// Returns the route to a peer, or `None` if its address is not known yet.
    fn route(&self, to: NodeNum) -> Option<Route> {
        let known_peers = self.known_peers.lock();
        known_peers.get(&to).map(|(instance, socket)| Route {
            from: self.socket,
            to: *socket,
            instance: Some(*instance),
        })
    }

    fn header(&self, to: Option<InstanceId>) -> Option<Header> {
        self.network.host(self.socket).map(|(handler, _)| handler.header(to))
    }

    /// Handles a request that a node sends to itself. As on the mesh, it bypasses the network.
    fn call_locally(
        &self,
        request: PeerRequest,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<PeerReply, PeerError>> {
        let host = self.network.host(self.socket).filter(|_| self.process.is_alive());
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
        if !self.process.is_alive() {
            return;
        }

        if call.kind == CallKind::Handoff && self.network.state.lock().holds_handoff {
            return reply_to.send(Err(PeerError::Lost));
        }

        if to == self.me {
            match self.network.host(self.socket) {
                Some((handler, _)) => {
                    handler.deliver(to, None, Deliveries::from_iter([Delivery { call, reply_to }]))
                }
                None => reply_to.send(Err(PeerError::Unreachable)),
            }
            return;
        }

        let route = self.route(to).filter(|_| self.is_connected(to));
        let Some((route, from)) =
            route.and_then(|route| Some((route, self.header(route.instance)?)))
        else {
            return reply_to.send(Err(PeerError::Unreachable));
        };

        let network = self.network.clone();
        let deadline = call.deadline.unwrap_or_else(|| Instant::now() + CALL_TIMEOUT);
        let task = async move {
            let mut delivery = Box::pin(network.deliver_replica_call(from, route, call));
            match timeout_at(deadline, &mut delivery).await {
                Ok(Some(reply)) => reply_to.send(reply),
                Ok(None) => {
                    sleep_until(deadline).await;
                    reply_to.send(Err(PeerError::TimedOut));
                }
                Err(_) => {
                    reply_to.send(Err(PeerError::TimedOut));
                    delivery.await;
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
        let route = match &to {
            Destination::Address(address) => {
                Socket::parse(address).map(|to| Route { from: self.socket, to, instance: None })
            }
            Destination::Member(node) if *node == self.me => {
                return self.call_locally(request, deadline);
            }
            Destination::Member(node) => self.route(*node),
        };
        let Some((route, from)) =
            route.and_then(|route| Some((route, self.header(route.instance)?)))
        else {
            return async { Err(PeerError::Unreachable) }.boxed();
        };

        if !matches!(
            request,
            PeerRequest::Gossip(_) | PeerRequest::NodeInfo { .. } | PeerRequest::Changes { .. }
        ) {
            self.network.trace.log_call(format_args!(
                "{} calls {}: {}",
                route.from,
                route.to,
                RequestLabel(&request)
            ));
        }

        let network = self.network.clone();
        let (sender, reply) = oneshot::channel();
        let delivery = network.clone().deliver_peer_request(from, route, request);
        network.wire.spawn(
            async move {
                if let Some(reply) = delivery.await {
                    drop(sender.send(reply));
                } else {
                    sleep_until(deadline).await;
                    drop(sender.send(Err(PeerError::TimedOut)));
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
        if let Some(socket) = Socket::parse(mesh_address) {
            self.known_peers.lock().insert(node, (instance, socket));
        }
    }

    fn retire_peer(&self, _: NodeNum) {}

    fn addresses_of(&self, seed: &str) -> Vec<String> {
        vec![seed.to_owned()]
    }

    fn is_connected(&self, to: NodeNum) -> bool {
        if to == self.me {
            return true;
        }

        let Some(Route { from, to, .. }) = self.route(to) else { return false };
        let state = self.network.state.lock();
        let detection_delay = Duration::from_millis(50);
        let up = state.gone.get(&to).is_none_or(|since| since.elapsed() < detection_delay);
        let is_cut = state.script.as_ref().is_some_and(|script| script.is_cut(from, to));
        up && !is_cut
            && state.firewalled != Some(to)
            && !state.faults.is_disconnected(from, to, self.network.started_at.elapsed())
    }
}

/// The name of a request in the trace.
struct RequestLabel<'a>(&'a PeerRequest);

impl fmt::Display for RequestLabel<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self.0 {
            PeerRequest::Gossip(_) => "gossip",
            PeerRequest::NodeInfo { .. } => "node-info",
            PeerRequest::Topology => "get-topology",
            PeerRequest::DiskReport(_) => "disk-report",
            PeerRequest::Announce(_) => "announce",
            PeerRequest::Access { .. } => "sync-access-tokens",
            PeerRequest::CatchUp { .. } => "catch-up",
            PeerRequest::Found { .. } => "propose-bootstrap",
            PeerRequest::Founded { .. } => "commit-bootstrap",
            PeerRequest::Replace { .. } => "replace",
            PeerRequest::Vote { epoch, ballot, proposal } => {
                let phase = proposal.as_ref().map_or("prepare", |_| "accept");
                return write!(f, "{phase} epoch {epoch} with {ballot:?}");
            }
            PeerRequest::GetChunkHash { .. } => "get-chunk-hash",
            PeerRequest::FetchRange(_) => "fetch-range",
            PeerRequest::Purge { step, .. } => {
                return write!(f, "purge step {}", step_name(step));
            }
            PeerRequest::Converge { .. } => "converge",
            PeerRequest::CompareSlot { .. } => "compare-slot",
            PeerRequest::FetchSlot { .. } => "fetch-slot",
            PeerRequest::FetchResults { .. } => "fetch-results",
            PeerRequest::Scan { .. } => "scan",
            PeerRequest::Turn { .. } => "wait-for-turn",
            PeerRequest::Changes { .. } => "get-changes",
            PeerRequest::Propose { proposal, .. } => {
                return write!(f, "propose {:?}: {}", proposal.key, proposal.op);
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
