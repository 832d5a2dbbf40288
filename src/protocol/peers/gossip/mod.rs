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
//! A member is identified by its instance. It increments its `generation` counter on every start,
//! and its `renewal` counter whenever it is wrongly declared down. The identity with the higher
//! counters wins, so members may change their addresses and even swap them.
//!
//! This module adds some rules to `foca`:
//! - Packets may be up to 64 KiB, because they travel over the mesh. A single packet can therefore
//!   describe the whole cluster.
//! - An announcement can go to an address without knowing which node listens there (see `codec`).
//! - A member that is considered alive is never told that it is down. `foca` would send that
//!   message to a suspect that has just refuted the suspicion, causing a needless renewal.
//! - Every suspicion is resolved. `foca` sets a timer only on the node whose probe failed. If that
//!   node stops before the suspect has received the suspicion, the others would keep it forever.
//!   So would a node that was cut off while the suspicion or its refutation spread.
//! - Any other information about a member is fetched on demand, and packets carry only its version.
//!   That version is not part of the identity, or `foca` would mistake every update for a restart.
//!
//! Caveat: "alive" and "down" reflect only this node's view, and never change the ring.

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

/// How many members receive each round of gossip, and how many are asked for an indirect ping.
const FANOUT: NonZeroUsize = NonZeroUsize::new(3).unwrap();
const PACKET_BYTES_MAX: NonZeroUsize = NonZeroUsize::new(GOSSIP_PACKET_BYTES_MAX).unwrap();
/// How long a member that is down is remembered, so that stale news about it is recognized.
const DOWN_MEMBER_RETENTION: Duration = Duration::from_secs(24 * 3600);
/// After a failed probe, the probing node waits this many intervals before declaring the suspect
/// down.
const SUSPICION_INTERVALS: u32 = 3;
/// A node that has held a suspicion for this many intervals spreads it again. By then, the node that
/// raised it should have declared the suspect down.
const SUSPICION_REPEAT_INTERVALS: u32 = SUSPICION_INTERVALS + 1;
/// A suspect has this many intervals to refute a repeated suspicion.
const LAST_CHANCE_INTERVALS: u32 = 2;

/// A timer for the driver to set. It never needs canceling, because a stale timer has no effect.
#[derive(Clone, Debug)]
pub struct Timer(GossipTimerKind);

#[derive(Clone, Debug)]
enum GossipTimerKind {
    Foca(foca::Timer<GossipId>),
    RepeatSuspicion(Member<GossipId>),
    SuspicionDeadline(Member<GossipId>),
}

/// What the driver must do after [`Membership`] has handled an event.
#[derive(Debug, Default)]
pub struct Effects {
    /// The packets to send, each with its address.
    pub packets: Vec<(Arc<str>, Bytes)>,
    /// The timers to set, each with its delay.
    pub timers: Vec<(Duration, Timer)>,
    /// Members with a new state or a new address.
    pub changes: Vec<(GossipId, State)>,
    /// The new version of each member's status report that has changed.
    pub news: Vec<InfoVersion>,
    /// Whether this node renewed its identity, because others reported it as down.
    pub renewed: bool,
    /// Why a packet was rejected. Anything decoded before the error may still have taken effect.
    pub rejected: Option<String>,
}

/// The state of all peers, as this node knows it from gossip.
pub struct Membership {
    foca: Foca<GossipId, GossipCodec, FocaRng, NoCustomBroadcast>,
    codec: GossipCodec,
    interval: Duration,
    member_states: BTreeMap<InstanceId, (GossipId, State)>,
    /// The members that are currently suspected. Each can refute the suspicion by raising its
    /// incarnation number.
    suspects: Vec<Member<GossipId>>,
}

impl Membership {
    /// `interval` is the time between two probes, and `members` is the expected number of members.
    /// All randomness comes from `seed`.
    pub fn new(me: GossipId, interval: Duration, members: usize, seed: u64) -> Self {
        let codec = GossipCodec::new(me.clone());
        let random = FocaRng(SmallRng::seed_from_u64(seed));
        let foca = Foca::new(me, foca_config(interval, members), random, codec.clone());
        Self { foca, codec, interval, member_states: BTreeMap::new(), suspects: Vec::new() }
    }

    pub fn me(&self) -> &GossipId {
        self.foca.identity()
    }

    /// Returns the other members and their states, sorted by instance.
    pub fn members(&self) -> impl Iterator<Item = &(GossipId, State)> {
        self.member_states.values()
    }

    /// Sets the expected number of members. News is repeated more often if there are more members.
    pub fn set_expected_member_count(&mut self, members: usize) {
        // This cannot fail, because `foca` allows the affected settings to change at runtime.
        self.foca.set_config(foca_config(self.interval, members)).ok();
    }

    /// Sets the version of this node's status report. All subsequent packets carry that version.
    pub fn set_info_version(&mut self, info: u64) {
        self.codec.set_own_info_version(info);
    }

    /// Handles a packet from a peer, such as a ping, and the news that it carries.
    pub fn on_packet(&mut self, packet: &[u8]) -> Effects {
        let codec = self.codec.clone();
        self.step(|foca, out| {
            foca.handle_data(packet, &mut *out)?;

            // Send our new identity straight to the node that declared us down, so that the two
            // sides of a healed partition merge on first contact.
            if out.identity_renewed
                && let Some(sender) = codec.sender()
            {
                foca.announce(GossipId::wildcard_for(sender), out)?;
            }
            Ok(())
        })
    }

    /// Returns the address that the last packet came from.
    pub fn last_sender(&self) -> Option<Arc<str>> {
        self.codec.sender()
    }

    /// Handles a timer: it is time to probe or gossip, or a probe or suspicion has expired.
    pub fn on_timer(&mut self, timer: Timer) -> Effects {
        match timer.0 {
            GossipTimerKind::Foca(timer) => self.step(|foca, out| {
                // `foca` does not notify us when a failed probe turns a member into a suspect.
                out.has_notifications = true;
                foca.handle_timer(timer, out)
            }),
            GossipTimerKind::RepeatSuspicion(suspect) => self.repeat_suspicion(&suspect),
            GossipTimerKind::SuspicionDeadline(suspect) => self.on_suspicion_deadline(&suspect),
        }
    }

    /// Gives the suspect a last chance, which reaches it through the others if our own link to it is
    /// broken. Only a higher incarnation number makes the suspicion news again.
    fn repeat_suspicion(&mut self, suspect: &Member<GossipId>) -> Effects {
        if !self.suspects.contains(suspect) {
            return Effects::default();
        }

        let incarnation = suspect.incarnation().saturating_add(1);
        let repeated = Member::new(suspect.id().clone(), incarnation, State::Suspect);
        let mut effects =
            self.step(|foca, out| foca.apply_many([repeated.clone()].into_iter(), true, out));

        let deadline = Timer(GossipTimerKind::SuspicionDeadline(repeated));
        effects.timers.push((self.interval * LAST_CHANCE_INTERVALS, deadline));
        effects
    }

    fn on_suspicion_deadline(&mut self, suspect: &Member<GossipId>) -> Effects {
        if !self.suspects.contains(suspect) {
            return Effects::default();
        }

        // If the suspect is alive after all, it rejoins under a new identity once it hears the
        // verdict, either from the others or in our announcement.
        self.step(|foca, out| {
            let down = Member::down(suspect.id().clone());
            foca.apply_many([down].into_iter(), true, &mut *out)?;
            foca.announce(suspect.id().clone(), out)
        })
    }

    /// Announces this node to the node at an address, which replies with the members that it knows.
    pub fn announce(&mut self, address: &str) -> Effects {
        self.step(|foca, out| foca.announce(GossipId::wildcard_for(address.into()), out))
    }

    /// Announces that this node is leaving. The membership must not be used afterwards.
    pub fn leave(&mut self) -> Effects {
        self.step(|foca, out| foca.leave_cluster(out))
    }

    /// Passes one event to `foca`, and collects its effects.
    fn step(
        &mut self,
        handle_event: impl FnOnce(
            &mut Foca<GossipId, GossipCodec, FocaRng, NoCustomBroadcast>,
            &mut CollectedEffects,
        ) -> Result<(), foca::Error>,
    ) -> Effects {
        let mut out = CollectedEffects::default();
        let rejected = handle_event(&mut self.foca, &mut out).err().map(|error| error.to_string());
        self.codec.set_identity(self.foca.identity());

        let mut effects = Effects {
            timers: out.timers,
            renewed: out.identity_renewed,
            rejected,
            ..Effects::default()
        };
        let received = self.codec.take_received();
        effects.news = received.new_versions;

        // Look for members whose state has changed. Most packets carry no membership updates, so
        // this scan is usually skipped.
        if out.has_notifications || received.has_member_updates || !self.suspects.is_empty() {
            self.collect_changes(&mut effects);
        }

        // Never send "you are down" to a member that we consider alive.
        for (to, packet) in out.packets {
            if !(codec::is_declared_down_notice(&packet) && self.is_alive(&to)) {
                effects.packets.push((to.address, packet));
            }
        }
        effects
    }

    fn is_alive(&self, id: &GossipId) -> bool {
        self.member_states.get(&id.instance).is_some_and(|(_, state)| *state != State::Down)
    }

    /// Adds the members that have changed to `effects`. `foca` does not notify us of suspicions, so
    /// we compare its state with the last state that we saw.
    fn collect_changes(&mut self, effects: &mut Effects) {
        let me = self.foca.identity().instance;
        let earlier_suspects = std::mem::take(&mut self.suspects);
        for member in self.foca.iter_membership_state().filter(|m| m.id().instance != me) {
            let id = member.id();
            let state = member.state();
            let has_changed = self
                .member_states
                .get(&id.instance)
                .is_none_or(|(old_id, old_state)| old_id != id || *old_state != state);
            if has_changed {
                self.member_states.insert(id.instance, (id.clone(), state));
                effects.changes.push((id.clone(), state));
            }
            if state == State::Suspect {
                self.suspects.push(member.clone());
            }
        }

        // Set our own timer for each new suspect, in case the node that first suspected it stops
        // before declaring it down.
        for suspect in self.suspects.iter().filter(|suspect| !earlier_suspects.contains(suspect)) {
            let timer = Timer(GossipTimerKind::RepeatSuspicion(suspect.clone()));
            effects.timers.push((self.interval * SUSPICION_REPEAT_INTERVALS, timer));
        }
    }
}

/// Configures `foca`. Regardless of cluster size, a crashed member is first probed after about one
/// interval, and within five in 99% of cases. It is declared down three intervals after that probe
/// fails.
fn foca_config(interval: Duration, members: usize) -> Config {
    let doublings = usize::BITS - members.max(2).leading_zeros();
    Config {
        probe_period: interval,
        probe_rtt: interval * 2 / 5,
        num_indirect_probes: FANOUT,
        max_transmissions: NonZeroU8::MIN.saturating_add(3 + 2 * doublings as u8),
        suspect_to_down_after: interval * SUSPICION_INTERVALS,
        remove_down_after: Some(DOWN_MEMBER_RETENTION),
        max_packet_size: PACKET_BYTES_MAX,
        notify_down_members: true,
        // The driver sends the announcements instead, because `foca` stops sending them when no
        // other member is alive.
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
    has_notifications: bool,
    identity_renewed: bool,
}

impl foca::Runtime<GossipId> for CollectedEffects {
    fn notify(&mut self, notification: Notification<'_, GossipId>) {
        self.has_notifications = true;
        self.identity_renewed |= matches!(notification.to_owned(), OwnedNotification::Rejoin(_));
    }

    fn send_to(&mut self, to: GossipId, data: &[u8]) {
        self.packets.push((to, Bytes::copy_from_slice(data)));
    }

    fn submit_after(&mut self, event: foca::Timer<GossipId>, after: Duration) {
        self.timers.push((after, Timer(GossipTimerKind::Foca(event))));
    }
}

/// Adapts our random number generator to the trait that `foca` expects.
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
