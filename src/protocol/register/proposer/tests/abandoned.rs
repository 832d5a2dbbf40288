//! Operations whose client has left.

use super::*;

#[test]
fn abandoned_operation_is_skipped_only_if_the_key_was_written_since_its_batch_began() {
    for (is_abandoned, row, expected) in [
        (true, None, "applied 2 created true"),
        (true, Some(v(5, 0)), "applied 2 created false"),
        (true, Some(v(6, 0)), "conflict"),
        (false, Some(v(6, 0)), "applied 2 created false"),
    ] {
        let mut machine = machine(1, Condition::default());
        if is_abandoned {
            machine.abandon_operation(0);
        }

        let step = Replicas::holding([row; 3]).run(&mut machine, b(10), EVERYWHERE);

        assert_eq!(outcome(&step), expected, "{row:?}");
    }
}

#[test]
fn abandoned_operation_completes_its_own_accepted_state() {
    let mut replicas = Replicas::new(3);
    let mut machine = machine(1, create());
    replicas.run(&mut machine, b(10), [ALL, &[1], &[]]);

    machine.abandon_operation(0);
    let step = replicas.run(&mut machine, b(20), EVERYWHERE);

    assert_eq!(outcome(&step), "applied 2 created true");
}

#[test]
fn late_operation_is_skipped_only_if_it_is_abandoned_and_the_key_was_written_since_it_was_sent() {
    for (is_abandoned, row, expected) in [
        (true, v(3, 0), "applied 2 created false"),
        (true, v(4, 0), "conflict"),
        (false, v(4, 0), "applied 2 created false"),
    ] {
        let mut machine = machine(1, Condition::default());
        machine.mark_late(0, Hlc(3));
        if is_abandoned {
            machine.abandon_operation(0);
        }

        let step = Replicas::holding([Some(row); 3]).run(&mut machine, b(10), EVERYWHERE);

        assert_eq!(outcome(&step), expected, "{row:?}");
    }
}

#[test]
fn late_operation_does_not_follow_its_successor_in_one_batch() {
    for (first_sent_at, expected) in [
        (None, "applied 2 created true; conflict"),
        (Some(4), "applied 2 created true; conflict"),
        // The writes of one sequence are sent together.
        (Some(3), "applied 2 created true; applied 4 created false"),
    ] {
        let proposals = vec![proposal(1, Condition::default()), proposal(2, Condition::default())];
        let mut machine = ProposerMachine::new(
            placement(&[ALL], &[]),
            key(),
            proposals,
            batch_context(Version::default()),
        );
        if let Some(sent_at) = first_sent_at {
            machine.mark_late(0, Hlc(sent_at));
        }
        machine.mark_late(1, Hlc(3));
        machine.abandon_operation(1);

        let step = Replicas::new(3).run(&mut machine, b(10), EVERYWHERE);

        assert_eq!(outcome(&step), expected, "{first_sent_at:?}");
    }
}
