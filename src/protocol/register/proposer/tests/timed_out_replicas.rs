//! Rounds in which n1 agrees, n2 has promised a higher ballot, and n3 is silent.

use super::*;

fn reply(machine: &mut ProposerMachine, from: u16, reply: ReplicaReply) -> ProposerStep {
    machine.on_reply(NodeNum(from), Ok(reply), at(0), &|_| Reachability::Reachable)
}

fn preempt(machine: &mut ProposerMachine) -> ProposerStep {
    reply(machine, 2, ReplicaReply::Preempted { promised: b(20) })
}

fn time_out(machine: &mut ProposerMachine) -> ProposerStep {
    machine.on_replica_timeout(&[NodeNum(3)])
}

fn promised_by(voters: &[u16], mut machine: ProposerMachine) -> ProposerMachine {
    let step = machine.prepare(b(10), b(11), &|_| Reachability::Reachable);
    let ProposerStep::Send { request, .. } = step else { panic!("{step:?}") };

    let mut replicas = Replicas::new(3);
    for &voter in voters {
        reply(&mut machine, voter, replicas.handle(voter, &request).unwrap());
    }
    machine
}

fn accepted_by_n1(machine: ProposerMachine) -> ProposerMachine {
    let mut machine = promised_by(&[1, 2], machine);
    reply(&mut machine, 1, ReplicaReply::Accepted);
    machine
}

#[test]
fn round_is_abandoned_after_a_preemption_and_a_timeout_in_either_order() {
    let preparing = promised_by(&[1], machine(1, create()));
    let accepting = accepted_by_n1(keyed(1, create(), 1));

    for round in [preparing, accepting] {
        for [first, second] in [[preempt, time_out], [time_out, preempt]] {
            let mut machine = round.clone();
            assert_eq!(first(&mut machine), ProposerStep::Wait);
            assert_eq!(second(&mut machine), ProposerStep::BackOff { above: b(20).hlc });
        }
    }
}

#[test]
fn accept_without_an_idempotency_key_waits_for_the_silent_replica() {
    let mut machine = accepted_by_n1(machine(1, create()));

    assert_eq!(preempt(&mut machine), ProposerStep::Wait);
    assert_eq!(time_out(&mut machine), ProposerStep::Wait);

    let step = reply(&mut machine, 3, ReplicaReply::Accepted);
    assert!(matches!(step, ProposerStep::Write { .. }), "{step:?}");
}
