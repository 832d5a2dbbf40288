//! Tests of the membership without a driver: its packets, and the rules that it adds to `foca`.

use a3_types::NodeNum;
use foca::Identity;
use proptest::prelude::*;
use uuid::Uuid;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn id(node: u16, generation: u64) -> GossipId {
    GossipId {
        node: NodeNum(node),
        instance: InstanceId(Uuid::from_u128(u128::from(node))),
        generation,
        renewal: 0,
        address: format!("n{node}:50050").into(),
    }
}

fn machine(node: u16) -> Membership {
    Membership::new(id(node, 1), SECOND, 3, u64::from(node))
}

/// Delivers packets until none is left. Returns the timers, changes and news of the first member.
fn deliver_all(machines: &mut [&mut Membership], mut packets: Vec<(Arc<str>, Bytes)>) -> Effects {
    let mut first_effects = Effects::default();
    while let Some((to, packet)) = packets.pop() {
        for (i, machine) in machines.iter_mut().enumerate().filter(|(_, m)| m.me().address == to) {
            let effects = machine.on_packet(&packet);
            assert_eq!(effects.rejected, None);
            packets.extend(effects.packets);
            if i == 0 {
                first_effects.timers.extend(effects.timers);
                first_effects.changes.extend(effects.changes);
                first_effects.news.extend(effects.news);
            }
        }
    }
    first_effects
}

#[test]
fn announcement_needs_only_an_address() {
    let mut a = machine(1);
    let mut b = machine(2);
    b.set_info_version(17);

    let packets = a.announce("n2:50050").packets;
    let effects = deliver_all(&mut [&mut a, &mut b], packets);

    assert_eq!(effects.changes, [(id(2, 1), State::Alive)]);
    assert_eq!(
        effects.news.last().map(|s| (s.node, s.info)),
        Some((NodeNum(2), 17)),
        "the packet has the info's number"
    );
    assert_eq!(b.members().collect::<Vec<_>>(), [&(id(1, 1), State::Alive)]);
}

#[test]
fn feed_of_the_largest_cluster_fits_into_one_packet() {
    let mut seed = machine(1);
    for node in 2..=256 {
        let mut other = machine(node);
        let packets = other.announce("n1:50050").packets;
        deliver_all(&mut [&mut seed, &mut other], packets);
    }

    let mut late = machine(300);
    let packets = late.announce("n1:50050").packets;
    let effects = deliver_all(&mut [&mut late, &mut seed], packets);
    assert_eq!(effects.changes.len(), 256);
}

#[test]
fn higher_generation_supersedes_a_lower_one() {
    let mut a = machine(1);
    let mut b = machine(2);
    let packets = a.announce("n2:50050").packets;
    deliver_all(&mut [&mut a, &mut b], packets);

    let moved = GossipId { address: "elsewhere:1".into(), ..id(2, 2) };
    let mut restarted = Membership::new(moved.clone(), SECOND, 3, 9);
    let packets = restarted.announce("n1:50050").packets;
    deliver_all(&mut [&mut a, &mut restarted], packets);
    assert_eq!(a.members().collect::<Vec<_>>(), [&(moved, State::Alive)]);

    let packets = b.announce("n1:50050").packets;
    deliver_all(&mut [&mut a, &mut b], packets);
    assert_eq!(
        a.members().map(|(id, _)| id.generation).collect::<Vec<_>>(),
        [2],
        "the old generation brings no news"
    );
    assert!(
        id(2, 2).win_addr_conflict(&id(2, 1).renew().unwrap()),
        "a restart supersedes every earlier renewal"
    );
}

/// The suspect refutes the suspicion just in time, so the expiring timer must not send it anything.
#[test]
fn refuted_suspicion_sends_no_down_message() {
    let mut a = machine(1);
    let mut b = machine(2);
    let packets = a.announce("n2:50050").packets;

    // Drop all packets until a probe fails.
    let mut pending_timers = deliver_all(&mut [&mut a, &mut b], packets).timers;
    let suspicion_timer = loop {
        pending_timers.sort_by_key(|(due, _)| std::cmp::Reverse(*due));
        let (now, timer) = pending_timers.pop().expect("there is always a timer");
        let timers = a.on_timer(timer).timers;
        if let Some((_, timer)) = timers.iter().find(|(after, _)| *after == SECOND * 3) {
            break timer.clone();
        }
        pending_timers.extend(timers.into_iter().map(|(after, timer)| (now + after, timer)));
    };
    assert_eq!(a.members().map(|(_, state)| *state).collect::<Vec<_>>(), [State::Suspect]);

    // B learns of the suspicion from a periodic gossip packet, and its refutation reaches A.
    let gossip = pending_timers
        .iter()
        .position(|(_, t)| matches!(t.0, GossipTimerKind::Foca(foca::Timer::PeriodicGossip(_))))
        .expect("there is a gossip timer");
    let packets = a.on_timer(pending_timers.swap_remove(gossip).1).packets;
    assert!(!packets.is_empty());
    deliver_all(&mut [&mut a, &mut b], packets);
    assert_eq!(a.members().map(|(_, state)| *state).collect::<Vec<_>>(), [State::Alive]);

    let effects = a.on_timer(suspicion_timer);
    assert!(effects.packets.is_empty(), "{effects:?}");
    deliver_all(&mut [&mut a, &mut b], effects.packets);
    assert_eq!(b.me().renewal, 0);
}

/// Member 1 tells member 2 that it suspects member 3, and then stops. `suspect_knows` says whether
/// member 3 hears of it too. Returns members 2 and 3, and the timers that member 2 has set.
fn after_the_accuser_stopped(suspect_knows: bool) -> (Membership, Membership, Vec<Timer>) {
    let mut a = machine(1);
    let mut b = machine(2);
    let mut c = machine(3);
    for address in ["n2:50050", "n3:50050"] {
        let packets = a.announce(address).packets;
        deliver_all(&mut [&mut a, &mut b, &mut c], packets);
    }

    let suspect = Member::new(id(3, 1), 0, State::Suspect);
    a.step(|foca, out| foca.apply_many([suspect].into_iter(), true, out));
    let packets = a.step(|foca, out| foca.gossip(out)).packets;
    let timers = deliver_all(&mut [&mut b], packets.clone()).timers;
    assert_eq!(state_of_third(&b), State::Suspect);

    if suspect_knows {
        deliver_all(&mut [&mut c], packets);
        let packets = c.announce("n2:50050").packets;
        deliver_all(&mut [&mut b, &mut c], packets);
    }
    (b, c, timers.into_iter().map(|(_, timer)| timer).collect())
}

/// Fires the timers of a suspicion, and returns the next timer that is due.
fn repeat_suspicion(machine: &mut Membership, timers: Vec<Timer>) -> Timer {
    let next_timers = timers.into_iter().flat_map(|timer| machine.on_timer(timer).timers);
    next_timers.min_by_key(|(delay, _)| *delay).unwrap().1
}

fn state_of_third(machine: &Membership) -> State {
    machine.members().find(|(id, _)| id.node == NodeNum(3)).unwrap().1
}

#[test]
fn suspicion_is_resolved_even_if_its_accuser_has_stopped() {
    let (mut b, mut c, timers) = after_the_accuser_stopped(false);
    let deadline = repeat_suspicion(&mut b, timers);
    let packets = b.on_timer(deadline).packets;
    assert_eq!(state_of_third(&b), State::Down);

    deliver_all(&mut [&mut b, &mut c], packets);
    assert_eq!(state_of_third(&b), State::Alive);
}

/// Member 1 suspects member 3 without having told anyone, and can only reach member 2.
#[test]
fn stale_suspicion_is_refuted_through_a_third_member() {
    let mut a = machine(1);
    let mut b = machine(2);
    let mut c = machine(3);
    for address in ["n2:50050", "n3:50050"] {
        let packets = a.announce(address).packets;
        deliver_all(&mut [&mut a, &mut b, &mut c], packets);
    }
    let suspect = Member::new(id(3, 1), 0, State::Suspect);
    let suspected = a.step(|foca, out| {
        out.has_notifications = true;
        foca.apply_many([suspect].into_iter(), false, out)
    });
    let timers = suspected.timers.into_iter().map(|(_, timer)| timer).collect();
    let gossip = |machine: &mut Membership| machine.step(|foca, out| foca.gossip(out)).packets;

    let deadline = repeat_suspicion(&mut a, timers);
    deliver_all(&mut [&mut b], gossip(&mut a));
    assert_eq!(state_of_third(&b), State::Suspect, "the others hear of no verdict");

    deliver_all(&mut [&mut c], gossip(&mut b));
    deliver_all(&mut [&mut b], gossip(&mut c));
    deliver_all(&mut [&mut a], gossip(&mut b));
    a.on_timer(deadline);
    assert_eq!(state_of_third(&a), State::Alive);
}

#[test]
fn deadline_of_a_refuted_suspicion_has_no_effect() {
    let (mut b, _, timers) = after_the_accuser_stopped(true);
    assert!(!timers.is_empty());

    for timer in timers {
        b.on_timer(timer);
    }
    assert_eq!(state_of_third(&b), State::Alive);
}

#[test]
fn restarted_member_that_was_down_renews_itself_immediately() {
    let mut a = machine(1);
    let mut b = machine(2);
    let packets = a.announce("n2:50050").packets;
    deliver_all(&mut [&mut a, &mut b], packets);

    // B leaves, so A considers it down. Then B restarts with the same identity.
    let goodbye = b.leave().packets;
    deliver_all(&mut [&mut a], goodbye);
    assert_eq!(a.members().map(|(_, state)| *state).collect::<Vec<_>>(), [State::Down]);

    let mut b = machine(2);
    let packets = b.announce("n1:50050").packets;
    deliver_all(&mut [&mut a, &mut b], packets);
    assert_eq!(b.me().renewal, 1);
    assert_eq!(a.members().collect::<Vec<_>>(), [&(b.me().clone(), State::Alive)]);
}

#[test]
fn info_versions_separate_changes_from_counters() {
    let stamp = |generation, info| InfoVersion {
        node: NodeNum(1),
        instance: InstanceId(Uuid::from_u128(1)),
        generation,
        info,
    };
    let base = stamp(1, InfoVersion::STATE_CHANGE_INCREMENT + 5);

    assert!(stamp(1, InfoVersion::STATE_CHANGE_INCREMENT + 6).newer_than(&base));
    assert!(!stamp(1, InfoVersion::STATE_CHANGE_INCREMENT + 6).state_changed_since(&base));
    assert!(stamp(1, 2 * InfoVersion::STATE_CHANGE_INCREMENT).state_changed_since(&base));
    assert!(stamp(2, 0).state_changed_since(&base));
    assert!(!base.newer_than(&base));
}

proptest! {
    /// Any bytes are accepted or rejected, and have no other effect.
    #[test]
    fn damaged_packets_never_panic(
        noise in prop::collection::vec(any::<u8>(), 0..200),
        at in any::<prop::sample::Index>(),
        cut in any::<prop::sample::Index>(),
    ) {
        let mut a = machine(1);
        let mut b = machine(2);
        let mut c = machine(3);
        let packets = b.announce("n1:50050").packets;
        deliver_all(&mut [&mut a, &mut b], packets);

        a.on_packet(&noise);
        let real = c.announce("n1:50050").packets.remove(0).1;
        let feed = a.on_packet(&real).packets.remove(0).1;
        for packet in [real, feed] {
            let mut corrupted = packet.to_vec();
            let position = at.index(corrupted.len());
            corrupted[position] ^= noise.first().copied().unwrap_or(1) | 1;
            a.on_packet(&corrupted);
            c.on_packet(&corrupted);
            corrupted.truncate(cut.index(corrupted.len()));
            a.on_packet(&corrupted);
            c.on_packet(&corrupted);
        }
    }
}
