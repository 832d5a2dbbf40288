//! Gossip and failure detection with SWIM: nodes learn who is alive without a central monitor.
//!
//! In each interval, a node pings one other member. Suppose that n1 pings n2 and gets no reply.
//! Since only their link may be broken, n1 asks up to three other members to ping n2 as well. If
//! that fails too, n2 becomes a *suspect*, and has three intervals to refute the suspicion before
//! it is declared *down*. Each node passes such news on to a few others, so it reaches the whole
//! cluster in a logarithmic number of steps.
//!
//! The `foca` crate implements the protocol as a state machine. [`Membership`] feeds it packets and
//! timers, and returns the [`Effects`] that the driver must carry out.
//!
//! Sources: Das, Gupta, Motivala, "SWIM" (DSN 2002), with infection-style spreading and suspicion.
//!
//! A member is identified by its instance. Each start raises its generation, and each time that it
//! was wrongly reported as down raises its renewal. The identity with the higher numbers supersedes
//! the other, so members may change their addresses and even swap them.
//!
//! This module adds some rules to `foca`:
//! - A packet may have 64 KiB. Packets travel over the mesh, and one packet can then describe a
//!   whole cluster.
//! - An announcement can go to an address without knowing which node listens there (see `codec`).
//! - A member that is considered alive gets no message "you are down". `foca` sends one to a
//!   suspect that has just refuted the suspicion, and the member would renew its identity for
//!   nothing.
//! - Every suspicion is resolved. `foca` sets a timer only on the node whose probe failed. If that
//!   node stops before the suspect has received the suspicion, the others would keep it forever.
//! - Nodes pull other information about a member. Packets carry only the number of that
//!   information, and outside the identity of `foca`: within it, each change would look like a
//!   restart.
//!
//! Caveat: "alive" and "down" are opinions here. They never change the ring.

mod codec;
mod id;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::num::{NonZeroU8, NonZeroUsize};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use foca::{
    Config, Foca, Member, NoCustomBroadcast, Notification, OwnedNotification, PeriodicParams,
};
use rand::rngs::SmallRng;
use rand::{RngCore, SeedableRng};

pub use foca::State;
pub use id::GossipId;

use a3_types::limits::GOSSIP_PACKET_BYTES_MAX;
use a3_types::{InfoVersion, InstanceId};

use self::codec::GossipCodec;

/// Number of members that get a gossip packet at once. As many are asked for an indirect ping.
const FANOUT: NonZeroUsize = NonZeroUsize::new(3).unwrap();
const PACKET_BYTES_MAX: NonZeroUsize = NonZeroUsize::new(GOSSIP_PACKET_BYTES_MAX).unwrap();
/// How long a member that is down is remembered, so that stale news about it is recognized.
const DOWN_REMEMBERED_FOR: Duration = Duration::from_secs(24 * 3600);
/// After so many probe intervals, a suspect is down by the timer of the node whose probe failed.
const SUSPICION_INTERVALS: u32 = 3;
/// After so many, a suspect is down for any node. The timer above has fired by then.
const SUSPICION_INTERVALS_MAX: u32 = 2 * SUSPICION_INTERVALS;

/// A timer that the driver sets. It does nothing if its reason has gone.
#[derive(Clone, Debug)]
pub struct Timer(GossipTimerKind);

#[derive(Clone, Debug)]
enum GossipTimerKind {
    Foca(foca::Timer<GossipId>),
    SuspicionLimit(Member<GossipId>),
}

/// The results of a step, which the driver must carry out.
#[derive(Debug, Default)]
pub struct Effects {
    /// The packets to send, each with its address.
    pub packets: Vec<(Arc<str>, Bytes)>,
    /// The timers to set, each with its delay.
    pub timers: Vec<(Duration, Timer)>,
    /// Members with a new state or a new address.
    pub changes: Vec<(GossipId, State)>,
    /// Info numbers that are newer than all received before.
    pub news: Vec<InfoVersion>,
    /// Whether this node renewed its identity, because others reported it as down.
    pub renewed: bool,
    /// Why a packet was rejected. The part before the fault may have had effects.
    pub rejected: Option<String>,
}

/// The state of all peers, as this node knows it from gossip.
pub struct Membership {
    foca: Foca<GossipId, GossipCodec, FocaRng, NoCustomBroadcast>,
    wire: GossipCodec,
    interval: Duration,
    reported: BTreeMap<InstanceId, (GossipId, State)>,
    /// The suspects in `reported`. A suspect refutes a suspicion with a higher incarnation.
    suspects: Vec<Member<GossipId>>,
}

impl Membership {
    /// `interval` is the time between two probes, and `members` is the expected number of members.
    /// All randomness comes from `seed`.
    pub fn new(me: GossipId, interval: Duration, members: usize, seed: u64) -> Self {
        let wire = GossipCodec::new(me.clone());
        let random = FocaRng(SmallRng::seed_from_u64(seed));
        let foca = Foca::new(me, config(interval, members), random, wire.clone());
        Self { foca, wire, interval, reported: BTreeMap::new(), suspects: Vec::new() }
    }

    pub fn me(&self) -> &GossipId {
        self.foca.identity()
    }

    /// Returns the known members with their states, in order and without this node.
    pub fn members(&self) -> impl Iterator<Item = &(GossipId, State)> {
        self.reported.values()
    }

    /// Sets the expected number of members. News is repeated more often if there are more members.
    pub fn expect_members(&mut self, members: usize) {
        // Only settings that may change at any time differ, so `foca` accepts them.
        self.foca.set_config(config(self.interval, members)).ok();
    }

    /// Sets the number of this node's own info. All later packets carry it.
    pub fn set_info(&mut self, info: u64) {
        self.wire.set_own_info(info);
    }

    /// Handles a packet from a peer, such as a ping, and the news that it carries.
    pub fn on_packet(&mut self, packet: &[u8]) -> Effects {
        let wire = self.wire.clone();
        self.step(|foca, out| {
            foca.handle_data(packet, &mut *out)?;
            // The node that reported this one as down gets the new identity at once, and not with
            // the next announcement. Two sides of a partition thus merge at first contact.
            match wire.sender().filter(|_| out.renewed) {
                Some(sender) => foca.announce(GossipId::unknown_at(sender), out),
                None => Ok(()),
            }
        })
    }

    /// Returns the address that the last packet came from.
    pub fn last_sender(&self) -> Option<Arc<str>> {
        self.wire.sender()
    }

    /// Handles a timer: it is time to probe or gossip, or a probe or suspicion has expired.
    pub fn on_timer(&mut self, timer: Timer) -> Effects {
        match timer.0 {
            GossipTimerKind::Foca(timer) => self.step(|foca, out| {
                // A failed probe makes a member a suspect without a notification.
                out.notified = true;
                foca.handle_timer(timer, out)
            }),
            // This node may only have missed the refutation, so it tells no other node. A suspect
            // that is alive replies to the announcement, gets "you are down", and renews itself.
            GossipTimerKind::SuspicionLimit(suspect) if self.suspects.contains(&suspect) => self
                .step(|foca, out| {
                    let down = Member::down(suspect.id().clone());
                    foca.apply_many([down].into_iter(), false, &mut *out)?;
                    foca.announce(suspect.id().clone(), out)
                }),
            GossipTimerKind::SuspicionLimit(_) => Effects::default(),
        }
    }

    /// Announces this node to the node at an address, which replies with the members that it knows.
    pub fn announce(&mut self, address: &str) -> Effects {
        self.step(|foca, out| foca.announce(GossipId::unknown_at(address.into()), out))
    }

    /// Announces that this node leaves. The membership cannot be used afterwards.
    pub fn leave(&mut self) -> Effects {
        self.step(|foca, out| foca.leave_cluster(out))
    }

    /// Passes one event to `foca`, and collects its effects.
    fn step(
        &mut self,
        act: impl FnOnce(
            &mut Foca<GossipId, GossipCodec, FocaRng, NoCustomBroadcast>,
            &mut CollectedEffects,
        ) -> Result<(), foca::Error>,
    ) -> Effects {
        let mut out = CollectedEffects::default();
        let rejected = act(&mut self.foca, &mut out).err().map(|error| error.to_string());
        self.wire.set_own(self.foca.identity());
        let mut effects =
            Effects { timers: out.timers, renewed: out.renewed, rejected, ..Effects::default() };
        let read = self.wire.take_read();
        effects.news = read.news;

        // Look for members whose state has changed. Most packets bring no news, and skip this.
        if out.notified || read.members || !self.suspects.is_empty() {
            self.compare(&mut effects);
        }

        // Never send "you are down" to a member that we consider alive.
        let alive = |id: &GossipId| {
            self.reported.get(&id.instance).is_some_and(|(_, state)| *state != State::Down)
        };
        let sent = out
            .packets
            .into_iter()
            .filter(|(to, packet)| !(codec::is_turn_undead(packet) && alive(to)));
        effects.packets = sent.map(|(to, packet)| (to.address, packet)).collect();
        effects
    }

    /// Adds the changed members to `effects`. `foca` reports members that go up or down but no
    /// suspicions, so this method compares its state with the state reported last.
    fn compare(&mut self, effects: &mut Effects) {
        let me = self.foca.identity().instance;
        let earlier_suspects = std::mem::take(&mut self.suspects);
        for member in self.foca.iter_membership_state().filter(|m| m.id().instance != me) {
            let id = member.id();
            let state = member.state();
            let reported = self.reported.get(&id.instance);
            if reported.is_none_or(|(reported_id, reported_state)| {
                reported_id != id || *reported_state != state
            }) {
                self.reported.insert(id.instance, (id.clone(), state));
                effects.changes.push((id.clone(), state));
            }
            if state == State::Suspect {
                self.suspects.push(member.clone());
            }
        }

        // Give each new suspicion a deadline, in case the node that raised it stops.
        for suspect in self.suspects.iter().filter(|suspect| !earlier_suspects.contains(suspect)) {
            let timer = Timer(GossipTimerKind::SuspicionLimit(suspect.clone()));
            effects.timers.push((self.interval * SUSPICION_INTERVALS_MAX, timer));
        }
    }
}

/// Returns the configuration of `foca`. After a failed probe, a suspicion lasts three intervals
/// before the member is down, and a member that is alive can refute it. The first probe of a
/// crashed member takes one interval on average, whatever the number of members. In one of a
/// hundred crashes it takes five.
fn config(interval: Duration, members: usize) -> Config {
    let doublings = usize::BITS - members.max(2).leading_zeros();
    Config {
        probe_period: interval,
        probe_rtt: interval * 2 / 5,
        num_indirect_probes: FANOUT,
        max_transmissions: NonZeroU8::MIN.saturating_add(3 + 2 * doublings as u8),
        suspect_to_down_after: interval * SUSPICION_INTERVALS,
        remove_down_after: Some(DOWN_REMEMBERED_FOR),
        max_packet_size: PACKET_BYTES_MAX,
        notify_down_members: true,
        // The driver announces this node, even if no other member is left. `foca` would not.
        periodic_announce: None,
        periodic_announce_to_down_members: None,
        periodic_gossip: Some(PeriodicParams { frequency: interval / 5, num_members: FANOUT }),
    }
}

/// The effects that `foca` asked for during a step.
#[derive(Default)]
struct CollectedEffects {
    packets: Vec<(GossipId, Bytes)>,
    timers: Vec<(Duration, Timer)>,
    notified: bool,
    renewed: bool,
}

impl foca::Runtime<GossipId> for CollectedEffects {
    fn notify(&mut self, notification: Notification<'_, GossipId>) {
        self.notified = true;
        self.renewed |= matches!(notification.to_owned(), OwnedNotification::Rejoin(_));
    }

    fn send_to(&mut self, to: GossipId, data: &[u8]) {
        self.packets.push((to, Bytes::copy_from_slice(data)));
    }

    fn submit_after(&mut self, event: foca::Timer<GossipId>, after: Duration) {
        self.timers.push((after, Timer(GossipTimerKind::Foca(event))));
    }
}

/// The random number generator, with the trait that `foca` needs.
struct FocaRng(SmallRng);

impl foca_rand::TryRng for FocaRng {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok(self.0.next_u32())
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(self.0.next_u64())
    }

    fn try_fill_bytes(&mut self, dst: &mut [u8]) -> Result<(), Infallible> {
        self.0.fill_bytes(dst);
        Ok(())
    }
}
