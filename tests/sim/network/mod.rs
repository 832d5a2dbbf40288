//! The simulated network. One function, [`Network::transmit`], decides whether and when a message
//! arrives.
//!
//! Messages can be delayed, lost, blocked in one or both directions, or held back while a node
//! hangs. A replica request may be delivered twice, unless the node rejected it. A message arrives
//! even if its sender has died or stopped waiting. The headers of requests and replies are built
//! and checked just as on the real mesh.
//!
//! Messages are reordered more freely than they can be on the mesh's two streams.
//!
//! The nodes rely on a rejection being final, which holds on the mesh because it sends each request
//! only once. In runs with purges, duplicates arrive up to a minute late, although the store only
//! promises to tolerate `GC_GRACE`, at most 15 s there. However, `operator` runs have no late
//! duplicates of hints: a node that takes over a slot during a recovery has no purge floor for it
//! yet, so a late hint could resurrect a deleted value.

pub(crate) mod peers;
pub(crate) mod script;
pub(crate) mod socket;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use a3_ports::{
    Deliveries, Delivery, Entropy, Header, Inbox, PeerError, PeerHandler, PeerReply, PeerRequest,
    ReplicaCall, ReplicaReply, ReplicaRequest, ReplicaResult, ReplyTo, Spawn,
};
use a3_protocol::faults::{MessageFate, NetworkFaults};
use a3_types::InstanceId;
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until};

use crate::network_profile::NetworkProfile;
use crate::runtime::{Process, SimRng};
use crate::trace::Trace;
use script::{Message, NetworkScript, Topic};
use socket::Socket;

/// The delay after which an old request arrives a second time, in milliseconds.
const REPLAY_DELAY_MS: Range<u64> = 1_000..60_000;

/// A running node on the network.
struct Host {
    handler: Arc<dyn PeerHandler>,
    process: Arc<Process>,
}

#[derive(Default)]
struct State {
    hosts: BTreeMap<Socket, Host>,
    /// When a node left the network. Peers notice it a moment later.
    gone: BTreeMap<Socket, Instant>,
    faults: NetworkFaults<Socket>,
    /// Nodes whose messages are held back, and until when.
    hung: BTreeMap<Socket, Instant>,
    /// A node behind a firewall, which can call its peers but cannot be called.
    firewalled: Option<Socket>,
    /// Whether the messages of hinted handoff are lost, while all others pass.
    holds_handoff: bool,
    profile: NetworkProfile,
    /// If set, the script decides the fate of every message, and nothing is left to chance.
    script: Option<NetworkScript>,
}

pub(crate) struct Network {
    state: Mutex<State>,
    started_at: Instant,
    random: Arc<SimRng>,
    trace: Arc<Trace>,
    /// Owns the messages in flight, so that they survive their sender.
    wire: Arc<Process>,
}

/// A message's sender and recipient, and the instance it is addressed to.
#[derive(Clone, Copy)]
struct Route {
    from: Socket,
    to: Socket,
    instance: Option<InstanceId>,
}

impl Route {
    fn request(self, topic: Topic) -> Message {
        Message { from: self.from, to: self.to, topic, is_reply: false }
    }

    fn reply(self, topic: Topic) -> Message {
        Message { from: self.to, to: self.from, topic, is_reply: true }
    }
}

impl Network {
    pub(crate) fn new(random: Arc<SimRng>, trace: Arc<Trace>) -> Arc<Self> {
        let started_at = Instant::now();
        Arc::new(Self { state: Mutex::default(), started_at, random, trace, wire: Process::new() })
    }

    pub(crate) fn connect(
        &self,
        socket: Socket,
        handler: Arc<dyn PeerHandler>,
        process: Arc<Process>,
    ) {
        let mut state = self.state.lock();
        state.gone.remove(&socket);
        state.hosts.insert(socket, Host { handler, process });
    }

    pub(crate) fn disconnect(&self, socket: Socket) {
        let mut state = self.state.lock();
        state.hosts.remove(&socket);
        state.gone.insert(socket, Instant::now());
    }

    pub(crate) fn set_profile(&self, profile: NetworkProfile) {
        self.state.lock().profile = profile;
    }

    pub(crate) fn set_script(&self, script: NetworkScript) {
        self.state.lock().script = Some(script);
    }

    pub(crate) fn cut(&self, links: &BTreeSet<(Socket, Socket)>) {
        let mut state = self.state.lock();
        for (from, to) in links {
            state.faults.cut(*from, *to, self.started_at.elapsed());
        }
    }

    pub(crate) fn heal(&self, links: &BTreeSet<(Socket, Socket)>) {
        let mut state = self.state.lock();
        for (from, to) in links {
            state.faults.heal(*from, *to);
        }
    }

    pub(crate) fn hang(&self, socket: Socket, until: Instant) {
        self.state.lock().hung.insert(socket, until);
    }

    pub(crate) fn slow(&self, socket: Socket, delay: Duration) {
        self.state.lock().faults.set_delay(socket, delay);
    }

    pub(crate) fn set_firewall(&self, socket: Option<Socket>) {
        self.state.lock().firewalled = socket;
    }

    pub(crate) fn hold_handoff(&self, holds: bool) {
        self.trace.log(if holds {
            "hinted handoff is held back"
        } else {
            "hinted handoff resumes"
        });
        self.state.lock().holds_handoff = holds;
    }

    /// Like [`Self::transmit`], but also applies the firewall, which only blocks requests.
    async fn transmit_request(&self, route: Route, topic: Topic) -> bool {
        self.transmit(route.request(topic)).await && self.state.lock().firewalled != Some(route.to)
    }

    /// Drops all messages in flight, and removes all nodes.
    pub(crate) fn close(&self) {
        self.wire.kill();
        self.state.lock().hosts.clear();
    }

    fn host(&self, socket: Socket) -> Option<(Arc<dyn PeerHandler>, Arc<Process>)> {
        let state = self.state.lock();
        let host = state.hosts.get(&socket).filter(|host| host.process.is_alive())?;
        Some((host.handler.clone(), host.process.clone()))
    }

    /// Waits until the message arrives. Returns false if it is lost.
    async fn transmit(&self, message: Message) -> bool {
        let scripted = self.state.lock().script.as_ref().map(|script| script.fate(message));
        match scripted {
            Some(MessageFate::Lost) => false,
            Some(MessageFate::Late(delay)) => {
                sleep(script::LATENCY + delay).await;
                true
            }
            None => self.transmit_at_random(message.from, message.to).await,
        }
    }

    async fn transmit_at_random(&self, from: Socket, to: Socket) -> bool {
        let (delay, lost) = {
            let state = self.state.lock();
            let late = self.random.per_mille(state.profile.delay_rate);
            let late_ms = if late { self.random.below(state.profile.delay_max_ms) } else { 0 };
            let lost = self.random.per_mille(state.profile.loss_rate);
            let distance_ms = state.profile.sites.map_or(0, |sites| sites.latency_ms(from, to));
            let delay = Duration::from_millis(1 + self.random.below(3) + late_ms + distance_ms);
            match state.faults.fate(from, to) {
                MessageFate::Lost => (delay, true),
                MessageFate::Late(more) => (delay + more, lost),
            }
        };
        sleep(delay).await;

        loop {
            let held_until = {
                let state = self.state.lock();
                let until = |socket: Socket| state.hung.get(&socket).copied();
                until(from).max(until(to)).filter(|until| *until > Instant::now())
            };
            match held_until {
                Some(until) => sleep_until(until).await,
                None => {
                    return !lost && self.state.lock().faults.fate(from, to) != MessageFate::Lost;
                }
            }
        }
    }

    /// Delivers a replica request, possibly more than once, and returns the reply. Returns `None`
    /// if the request or the reply was lost.
    async fn deliver_replica_call(
        self: &Arc<Self>,
        from: Header,
        route: Route,
        call: ReplicaCall,
    ) -> Option<ReplicaResult> {
        let duplicated = self.random.per_mille(self.state.lock().profile.duplicate_rate);
        let refused = Arc::new(AtomicBool::new(false));
        let executed = Arc::new(AtomicBool::new(false));
        if duplicated {
            let network = self.clone();
            let call = call.clone();
            let refused = refused.clone();
            let executed = executed.clone();
            let duplicate = async move {
                let sent_at = Instant::now();
                // The real mesh sends each request once, so nodes rely on a rejection being final.
                if network.arrives(route, &call).await && !refused.load(Ordering::SeqCst) {
                    drop(network.execute_and_reply(from, route, call, sent_at, &executed).await);
                }
            };
            self.wire.spawn(duplicate.boxed());
        }

        let NetworkProfile { replay_rate, exempts_hints, .. } = self.state.lock().profile;
        let is_exempt = exempts_hints && matches!(call.request, ReplicaRequest::Hint { .. });
        let replay = (replay_rate > 0 && self.random.per_mille(replay_rate) && !is_exempt)
            .then(|| call.clone());

        let reply = self.round_trip(from, route, call).await;
        if was_refused(reply.as_ref()) {
            refused.store(true, Ordering::SeqCst);
            // If the duplicate was executed, the rejection would be a lie, so drop the reply.
            if executed.load(Ordering::SeqCst) {
                return None;
            }
        }

        let succeeded = matches!(reply, Some(Ok(_))) && !was_refused(reply.as_ref());
        if succeeded && let Some(call) = replay {
            self.schedule_replay(from, route, call);
        }
        reply
    }

    /// Delivers a request again, up to a minute after it was executed.
    fn schedule_replay(self: &Arc<Self>, from: Header, route: Route, call: ReplicaCall) {
        let network = self.clone();
        let delay_ms = self.random.between(REPLAY_DELAY_MS.start, REPLAY_DELAY_MS.end);

        let duplicate = async move {
            sleep(Duration::from_millis(delay_ms)).await;
            network.trace.log(format_args!(
                "late duplicate: {:?} from {} to {}",
                call.request.key(),
                route.from,
                route.to
            ));
            drop(network.round_trip(from, route, call).await);
        };
        self.wire.spawn(duplicate.boxed());
    }

    async fn round_trip(
        self: &Arc<Self>,
        from: Header,
        route: Route,
        call: ReplicaCall,
    ) -> Option<ReplicaResult> {
        let sent_at = Instant::now();
        let executed = AtomicBool::new(false);
        if self.arrives(route, &call).await {
            self.execute_and_reply(from, route, call, sent_at, &executed).await
        } else {
            None
        }
    }

    /// Waits for the request to arrive. If it is lost, logs the loss and returns false.
    async fn arrives(&self, route: Route, call: &ReplicaCall) -> bool {
        let arrives = self.transmit_request(route, Topic::of_replica_request(&call.request)).await;
        if !arrives {
            let key = call.request.key();
            self.trace.log(format_args!(
                "lost: a request for {key:?} from {} to {}",
                route.from, route.to
            ));
        }
        arrives
    }

    /// Executes the request on its node, and carries the reply back. `executed` is set if the node
    /// did not reject the request.
    async fn execute_and_reply(
        self: &Arc<Self>,
        from: Header,
        route: Route,
        call: ReplicaCall,
        sent_at: Instant,
        executed: &AtomicBool,
    ) -> Option<ReplicaResult> {
        let key = call.request.key().clone();
        let topic = Topic::of_replica_request(&call.request);
        let Some((handler, process)) = self.host(route.to) else {
            return Some(Err(PeerError::Lost));
        };
        if let Err(error) = handler.admit(&from, route.instance) {
            return Some(Err(error));
        }

        let (inbox, reply) = OneshotInbox::new();
        let call = ReplicaCall { deadline: None, ..call };
        handler.deliver(
            from.node,
            Some(from.instance),
            Deliveries::from_iter([Delivery { call, reply_to: ReplyTo::new(inbox, 0) }]),
        );
        let reply = reply.await.unwrap_or(Err(PeerError::Lost));
        executed.fetch_or(!was_refused(Some(&reply)), Ordering::SeqCst);
        if !process.is_alive() {
            return Some(Err(PeerError::Lost));
        }

        let header = handler.header(Some(from.instance));
        if !self.transmit(route.reply(topic)).await {
            self.trace
                .log(format_args!("lost: a reply for {key:?} from {} to {}", route.to, route.from));
            return None;
        }
        let (caller, _) = self.host(route.from)?;
        Some(admit_reply(&*caller, &header, from, sent_at).and(reply))
    }

    async fn deliver_peer_request(
        self: Arc<Self>,
        from: Header,
        route: Route,
        request: PeerRequest,
    ) -> Option<Result<PeerReply, PeerError>> {
        let sent_at = Instant::now();
        let topic = Topic::of_peer_request(&request);
        if !self.transmit_request(route, topic).await {
            return None;
        }
        let Some((handler, process)) = self.host(route.to) else {
            return Some(Err(PeerError::Unreachable));
        };

        let reply = match handler.admit(&from, route.instance) {
            Ok(()) => {
                let (sender, reply) = oneshot::channel();
                let handler = handler.clone();
                process.spawn(
                    async move { drop(sender.send(handler.handle(from, request).await)) }.boxed(),
                );
                reply.await.unwrap_or(Err(PeerError::Lost))
            }
            // The caller must see the cluster of the node that it called.
            Err(PeerError::ForeignCluster(theirs)) => {
                Err(PeerError::ForeignCluster(handler.header(None).cluster.unwrap_or(theirs)))
            }
            Err(error) => Err(error),
        };

        let header = handler.header(Some(from.instance));
        if !self.transmit(route.reply(topic)).await {
            return None;
        }
        let (caller, _) = self.host(route.from)?;
        Some(admit_reply(&*caller, &header, from, sent_at).and(reply))
    }
}

/// Checks the header of a reply as the mesh does.
fn admit_reply(
    caller: &dyn PeerHandler,
    header: &Header,
    to: Header,
    sent_at: Instant,
) -> Result<(), PeerError> {
    caller.admit(header, Some(to.instance))?;
    caller.record_peer_clock(header, sent_at);
    Ok(())
}

fn was_refused(reply: Option<&ReplicaResult>) -> bool {
    matches!(reply, Some(Ok(ReplicaReply::Refused(_) | ReplicaReply::WrongEpoch { .. })))
}

/// Receives the reply to one delivery.
struct OneshotInbox(Mutex<Option<oneshot::Sender<ReplicaResult>>>);

impl OneshotInbox {
    fn new() -> (Arc<Self>, oneshot::Receiver<ReplicaResult>) {
        let (sender, reply) = oneshot::channel();
        (Arc::new(Self(Mutex::new(Some(sender)))), reply)
    }
}

impl Inbox for OneshotInbox {
    fn deliver(&self, _: u64, reply: ReplicaResult) {
        if let Some(sender) = self.0.lock().take() {
            // The receiver is gone if its node died.
            let _ = sender.send(reply);
        }
    }
}
