//! The simulated network. One function, [`Network::travel`], decides whether and when a message
//! arrives.
//!
//! Messages are delayed, lost, cut off in one or both directions, or held back while a node hangs.
//! A request of the hot path may arrive twice, unless the node rejected it. A message arrives even
//! if its sender has died or stopped waiting. Headers are built and checked as in the mesh, in both
//! directions.
//!
//! Messages overtake each other more freely than on the mesh's two streams.

pub(crate) mod peers;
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

use crate::machine::{Life, Seeded, Trace};
use crate::weather::Weather;
use socket::Socket;

/// The delay after which an old request arrives a second time, in milliseconds.
const HAUNTS_AFTER_MS: Range<u64> = 1_000..60_000;

/// A running node on the network.
struct Host {
    handler: Arc<dyn PeerHandler>,
    life: Arc<Life>,
}

#[derive(Default)]
struct State {
    hosts: BTreeMap<Socket, Host>,
    /// When a node left the network. Peers notice it a moment later.
    gone: BTreeMap<Socket, Instant>,
    faults: NetworkFaults<Socket>,
    /// Nodes whose messages are held back, and until when.
    hung: BTreeMap<Socket, Instant>,
    /// The node behind a firewall: it calls others, and cannot be called.
    walled: Option<Socket>,
    weather: Weather,
}

pub(crate) struct Network {
    state: Mutex<State>,
    began: Instant,
    random: Arc<Seeded>,
    trace: Arc<Trace>,
    /// Owns the messages in flight, so that they survive their sender.
    wire: Arc<Life>,
}

/// Both ends of a message, and the instance that it is for.
#[derive(Clone, Copy)]
struct Way {
    from: Socket,
    to: Socket,
    instance: Option<InstanceId>,
}

impl Network {
    pub(crate) fn new(random: Arc<Seeded>, trace: Arc<Trace>) -> Arc<Self> {
        let began = Instant::now();
        Arc::new(Self { state: Mutex::default(), began, random, trace, wire: Life::new() })
    }

    pub(crate) fn plug(&self, at: Socket, handler: Arc<dyn PeerHandler>, life: Arc<Life>) {
        let mut state = self.state.lock();
        state.gone.remove(&at);
        state.hosts.insert(at, Host { handler, life });
    }

    pub(crate) fn unplug(&self, at: Socket) {
        let mut state = self.state.lock();
        state.hosts.remove(&at);
        state.gone.insert(at, Instant::now());
    }

    pub(crate) fn set_weather(&self, weather: Weather) {
        self.state.lock().weather = weather;
    }

    pub(crate) fn cut(&self, links: &BTreeSet<(Socket, Socket)>) {
        let mut state = self.state.lock();
        links.iter().for_each(|(from, to)| state.faults.cut(*from, *to, self.began.elapsed()));
    }

    pub(crate) fn heal(&self, links: &BTreeSet<(Socket, Socket)>) {
        let mut state = self.state.lock();
        links.iter().for_each(|(from, to)| state.faults.heal(*from, *to));
    }

    pub(crate) fn hang(&self, at: Socket, until: Instant) {
        self.state.lock().hung.insert(at, until);
    }

    pub(crate) fn slow(&self, at: Socket, by: Duration) {
        self.state.lock().faults.set_delay(at, by);
    }

    pub(crate) fn set_firewall(&self, at: Option<Socket>) {
        self.state.lock().walled = at;
    }

    /// Like [`Self::travel`], for a request.
    async fn reaches(&self, way: Way) -> bool {
        self.travel(way.from, way.to).await && self.state.lock().walled != Some(way.to)
    }

    /// Drops all messages in flight, and removes all nodes.
    pub(crate) fn close(&self) {
        self.wire.end();
        self.state.lock().hosts.clear();
    }

    fn host(&self, at: Socket) -> Option<(Arc<dyn PeerHandler>, Arc<Life>)> {
        let state = self.state.lock();
        let host = state.hosts.get(&at).filter(|host| host.life.is_alive())?;
        Some((host.handler.clone(), host.life.clone()))
    }

    /// Waits until the message arrives. Returns false if it is lost.
    async fn travel(&self, from: Socket, to: Socket) -> bool {
        let (delay, lost) = {
            let state = self.state.lock();
            let late = self.random.per_mille(state.weather.late);
            let late_ms = if late { self.random.below(state.weather.late_ms) } else { 0 };
            let lost = self.random.per_mille(state.weather.lost);
            let delay = Duration::from_millis(1 + self.random.below(3) + late_ms);
            match state.faults.fate(from, to) {
                MessageFate::Lost => (delay, true),
                MessageFate::Late(more) => (delay + more, lost),
            }
        };
        sleep(delay).await;
        loop {
            let held = {
                let state = self.state.lock();
                let until = |at: Socket| state.hung.get(&at).copied();
                until(from).max(until(to)).filter(|until| *until > Instant::now())
            };
            match held {
                Some(until) => sleep_until(until).await,
                None => {
                    return !lost && self.state.lock().faults.fate(from, to) != MessageFate::Lost;
                }
            }
        }
    }

    /// Carries a request of the hot path to its node, and the reply back. Returns `None` if either
    /// was lost.
    async fn carry(
        self: &Arc<Self>,
        from: Header,
        way: Way,
        call: ReplicaCall,
    ) -> Option<ReplicaResult> {
        let doubled = self.random.per_mille(self.state.lock().weather.doubled);
        let (refused, executed) =
            (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
        if doubled {
            let (network, call) = (self.clone(), call.clone());
            let (refused, executed) = (refused.clone(), executed.clone());
            let again = async move {
                let asked = Instant::now();
                // The mesh sends a request once. A copy of a rejected request must therefore not be
                // executed later.
                if network.arrives(way, &call).await && !refused.load(Ordering::SeqCst) {
                    drop(network.answered(from, way, call, asked, &executed).await);
                }
            };
            self.wire.spawn(again.boxed());
        }
        let Weather { haunting, spares_hints, .. } = self.state.lock().weather;
        let is_spared = spares_hints && matches!(call.request, ReplicaRequest::Hint { .. });
        let haunts =
            (haunting > 0 && self.random.per_mille(haunting) && !is_spared).then(|| call.clone());
        let answer = self.once(from, way, call).await;
        if was_refused(answer.as_ref()) {
            refused.store(true, Ordering::SeqCst);
            // Nor may a request be rejected whose copy was executed: that reply is lost instead.
            if executed.load(Ordering::SeqCst) {
                return None;
            }
        }
        if let Some(call) =
            haunts.filter(|_| matches!(answer, Some(Ok(_))) && !was_refused(answer.as_ref()))
        {
            let (network, after) =
                (self.clone(), self.random.between(HAUNTS_AFTER_MS.start, HAUNTS_AFTER_MS.end));
            let again = async move {
                sleep(Duration::from_millis(after)).await;
                network.trace.note(format_args!(
                    "once more: {:?} from {} to {}",
                    call.request.key(),
                    way.from,
                    way.to
                ));
                drop(network.once(from, way, call).await);
            };
            self.wire.spawn(again.boxed());
        }
        answer
    }

    async fn once(
        self: &Arc<Self>,
        from: Header,
        way: Way,
        call: ReplicaCall,
    ) -> Option<ReplicaResult> {
        let asked = Instant::now();
        let executed = AtomicBool::new(false);
        if self.arrives(way, &call).await {
            self.answered(from, way, call, asked, &executed).await
        } else {
            None
        }
    }

    /// Whether the request arrives.
    async fn arrives(&self, way: Way, call: &ReplicaCall) -> bool {
        let arrives = self.reaches(way).await;
        if !arrives {
            let key = call.request.key();
            self.trace
                .note(format_args!("lost: a request of {key:?} from {} to {}", way.from, way.to));
        }
        arrives
    }

    /// Executes the request on its node, and carries the reply back. `executed` is set if the node
    /// did not reject the request.
    async fn answered(
        self: &Arc<Self>,
        from: Header,
        way: Way,
        call: ReplicaCall,
        asked: Instant,
        executed: &AtomicBool,
    ) -> Option<ReplicaResult> {
        let key = call.request.key().clone();
        let Some((handler, life)) = self.host(way.to) else { return Some(Err(PeerError::Lost)) };
        if let Err(error) = handler.admit(&from, way.instance) {
            return Some(Err(error));
        }
        let (inbox, answer) = OneAnswer::new();
        let call = ReplicaCall { deadline: None, ..call };
        handler.deliver(
            from.node,
            Some(from.instance),
            Deliveries::from_iter([Delivery { call, reply_to: ReplyTo::new(inbox, 0) }]),
        );
        let answer = answer.await.unwrap_or(Err(PeerError::Lost));
        executed.fetch_or(!was_refused(Some(&answer)), Ordering::SeqCst);
        if !life.is_alive() {
            return Some(Err(PeerError::Lost));
        }
        let header = handler.header(Some(from.instance));
        if !self.travel(way.to, way.from).await {
            self.trace.note(format_args!(
                "lost: an answer about {key:?} from {} to {}",
                way.to, way.from
            ));
            return None;
        }
        let (caller, _) = self.host(way.from)?;
        Some(admit_reply(&*caller, &header, from, asked).and(answer))
    }

    async fn carry_rare(
        self: Arc<Self>,
        from: Header,
        way: Way,
        request: PeerRequest,
    ) -> Option<Result<PeerReply, PeerError>> {
        let asked = Instant::now();
        if !self.reaches(way).await {
            return None;
        }
        let Some((handler, life)) = self.host(way.to) else {
            return Some(Err(PeerError::Unreachable));
        };
        let reply = match handler.admit(&from, way.instance) {
            Ok(()) => {
                let (tell, reply) = oneshot::channel();
                let handler = handler.clone();
                life.spawn(
                    async move { drop(tell.send(handler.handle(from, request).await)) }.boxed(),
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
        if !self.travel(way.to, way.from).await {
            return None;
        }
        let (caller, _) = self.host(way.from)?;
        Some(admit_reply(&*caller, &header, from, asked).and(reply))
    }
}

/// Checks the header of a reply as the mesh does.
fn admit_reply(
    caller: &dyn PeerHandler,
    header: &Header,
    to: Header,
    asked: Instant,
) -> Result<(), PeerError> {
    caller.admit(header, Some(to.instance))?;
    caller.hear_clock(header, asked);
    Ok(())
}

fn was_refused(answer: Option<&ReplicaResult>) -> bool {
    matches!(answer, Some(Ok(ReplicaReply::Refused(_) | ReplicaReply::WrongEpoch { .. })))
}

/// Receives the reply to one delivery.
struct OneAnswer(Mutex<Option<oneshot::Sender<ReplicaResult>>>);

impl OneAnswer {
    fn new() -> (Arc<Self>, oneshot::Receiver<ReplicaResult>) {
        let (tell, answer) = oneshot::channel();
        (Arc::new(Self(Mutex::new(Some(tell)))), answer)
    }
}

impl Inbox for OneAnswer {
    fn deliver(&self, _: u64, answer: ReplicaResult) {
        if let Some(tell) = self.0.lock().take() {
            // The receiver is gone if its node died.
            let _ = tell.send(answer);
        }
    }
}
