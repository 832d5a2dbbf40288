//! Tests for batches of operations in one ballot, and for results with an expiry time.

use a3_types::limits::{RECENT_RESULTS_MAX, REGISTER_RESULTS_MAX, STORED_RESULTS_MAX};
use a3_types::{Addition, MergePatch, Update};

use super::*;

fn idempotent(name: u128, condition: Condition) -> Proposal {
    let idempotency = Some(IdempotencyId { key: name, request: name });
    Proposal { idempotency, ..proposal(name as u8, condition) }
}

fn batch(proposals: impl IntoIterator<Item = Proposal>) -> ProposerMachine {
    let proposals = proposals.into_iter().collect();
    ProposerMachine::new(
        placement(&[ALL], &[]),
        key(),
        proposals,
        batch_context(Version::default()),
    )
}

#[test]
fn version_after_data_loss_exceeds_both_the_base_version_and_the_stored_one() {
    let base = v(8, 0);
    for (row, next) in [(None, v(8, 2)), (Some(v(5, 2)), v(8, 2)), (Some(v(9, 0)), v(9, 2))] {
        let mut machine = batch([proposal(1, Condition::default())]);
        machine.start_versions_above(base);
        let verdict =
            single_verdict(Replicas::holding([row; 3]).run(&mut machine, b(10), [ALL; 3]));
        assert!(
            matches!(verdict, Verdict::Applied { version, .. } if version == next),
            "{verdict:?}"
        );
    }
}

/// Runs a series of proposers with increasing ballots against the same replicas.
struct History {
    replicas: Replicas,
    ballot: u64,
}

impl History {
    /// Request 1 has created the key.
    fn new() -> Self {
        let mut history = Self { replicas: Replicas::new(3), ballot: 0 };
        assert_eq!(history.create(1, EVERYWHERE), "applied 2 created true");
        history
    }

    fn run(&mut self, proposal: Proposal, heard: [&[u16]; 3]) -> String {
        self.ballot += 10;
        outcome(&self.replicas.run(&mut batch([proposal]), b(self.ballot), heard))
    }

    fn create(&mut self, name: u128, heard: [&[u16]; 3]) -> String {
        self.run(idempotent(name, create()), heard)
    }

    fn in_register(&self) -> usize {
        self.replicas.cells[1].register.accepted.as_ref().unwrap().recent.entries().len()
    }
}

#[test]
fn operations_of_a_ballot_take_effect_in_order() {
    let mut replicas = Replicas::new(3);
    let proposals = [
        proposal(1, replace()),
        idempotent(2, create()),
        proposal(3, create()),
        idempotent(2, create()),
        proposal(5, replace()),
    ];

    assert_eq!(
        outcomes(&mut replicas, &mut batch(proposals), &[(10, EVERYWHERE)]),
        ["failed of None; applied 2 created true; failed of Some(2); applied 2 created true; \
          applied 4 created false"]
    );
    assert_eq!(replicas.transcript.lines().count(), 4, "prepare, accept, write and the verdicts");
}

#[test]
fn only_writes_without_a_result_become_unknown() {
    let mut replicas = Replicas::new(3);
    let proposals = [proposal(1, create()), idempotent(2, replace()), proposal(3, create())];
    let mut mine = batch(proposals);
    outcomes(&mut replicas, &mut mine, &[(10, [ALL, &[1], &[]])]);
    let mut unseen = (replicas.clone(), mine.clone());

    outcomes(&mut replicas, &mut machine(9, replace()), &[(20, EVERYWHERE)]);
    assert_eq!(
        outcomes(&mut replicas, &mut mine, &[(30, EVERYWHERE)]),
        ["unknown; applied 4 created false; failed of Some(6)"]
    );

    outcomes(&mut unseen.0, &mut machine(9, create()), &[(20, [&[2, 3]; 3])]);
    assert_eq!(
        outcomes(&mut unseen.0, &mut unseen.1, &[(30, EVERYWHERE)]),
        ["unknown; applied 4 created false; failed of Some(4)"]
    );
}

#[test]
fn withdrawn_operation_is_never_written() {
    let mut replicas = Replicas::new(3);
    let mut mine = batch([proposal(1, create()), proposal(2, create())]);
    assert!(matches!(mine.withdraw(0), Verdict::Unavailable { .. }));
    let results = outcomes(&mut replicas, &mut mine, &[(10, EVERYWHERE)]);
    assert_eq!(results, ["conflict; applied 2 created true"]);
}

#[test]
fn result_is_kept_until_it_expires_however_many_follow() {
    let mut history = History::new();
    for name in 2..100 {
        history.create(name, EVERYWHERE);
    }

    assert_eq!(history.in_register(), RECENT_RESULTS_MAX + 1);
    assert_eq!(history.create(1, EVERYWHERE), "applied 2 created true");
    assert_eq!(history.create(2, EVERYWHERE), "failed before of Some(2)");

    history.replicas.now = at(RETENTION_MS);
    for cell in &mut history.replicas.cells {
        cell.results.clear();
    }
    assert_eq!(history.create(99, EVERYWHERE), "failed before of Some(2)", "one of the last");
    assert_eq!(history.create(1, EVERYWHERE), "failed of Some(2)");
}

#[test]
fn result_stays_in_the_register_until_a_majority_has_stored_it() {
    let mut history = History::new();
    for name in 2..20 {
        history.create(name, [ALL, ALL, &[1]]);
    }

    assert_eq!(history.in_register(), 19);
    assert_eq!(history.create(1, [&[2, 3]; 3]), "applied 2 created true");
    history.create(20, [&[2, 3]; 3]);
    assert_eq!(history.in_register(), RECENT_RESULTS_MAX + 1);
}

#[test]
fn new_requests_are_rejected_at_the_limits() {
    let mut history = History::new();
    for name in 2..=REGISTER_RESULTS_MAX as u128 {
        history.create(name, [ALL, ALL, &[]]);
    }

    assert_eq!(history.create(1_000, EVERYWHERE), "unavailable");
    assert_eq!(history.create(1_000, EVERYWHERE), "failed of Some(2)", "the results are stored");

    history.replicas.other_results = STORED_RESULTS_MAX;
    assert_eq!(history.create(1_001, EVERYWHERE), "unavailable");
    assert_eq!(history.create(1, EVERYWHERE), "applied 2 created true");
    assert_eq!(history.run(proposal(1, replace()), EVERYWHERE), "applied 4 created false");
}

// ----------------------------------------------------------------------------------------- updates

const OUT_OF_RANGE: &str = "the counter is 2, and the sum would be out of range";

fn updating(update: Update, proposal: Proposal) -> Proposal {
    Proposal { edit: Edit::Update { update, ttl: None }, ..proposal }
}

/// Returns an addition with an `Idempotency-Key`, whose sum may be 2 at most.
fn add(name: u128, amount: i64) -> Proposal {
    let addition = Addition { max: 2, ..Addition::new(amount) };
    updating(Update::Add(addition), idempotent(name, Condition::default()))
}

/// Runs one ballot that every replica hears.
fn decide(replicas: &mut Replicas, ballot: u64, proposals: &[Proposal]) -> String {
    outcome(&replicas.run(&mut batch(proposals.to_vec()), b(ballot), EVERYWHERE))
}

#[test]
fn each_addition_of_a_ballot_builds_on_the_one_before() {
    let proposals = [add(1, 1), add(2, 1), add(1, 1), add(3, 1), add(4, -5)];
    assert_eq!(
        decide(&mut Replicas::new(3), 10, &proposals),
        format!("made 1 as 2; made 2 as 4; made 1 as 2; {OUT_OF_RANGE}; made -3 as 6")
    );
}

#[test]
fn retried_addition_returns_its_original_sum() {
    let mut replicas = Replicas::new(3);
    assert_eq!(decide(&mut replicas, 10, &[add(1, 1), add(2, -1)]), "made 1 as 2; made 0 as 4");
    assert_eq!(decide(&mut replicas, 20, &[add(3, 2)]), "made 2 as 6");
    assert_eq!(decide(&mut replicas, 30, &[add(2, -1), add(1, 1)]), "made 0 as 4; made 1 as 2");
    assert_eq!(replicas.rows()[0].map(|version| version.rmw), Some(6));
}

#[test]
fn retry_of_a_rejected_update_fails_even_if_it_would_now_succeed() {
    let mut replicas = Replicas::new(3);
    decide(&mut replicas, 10, &[add(1, 2)]);
    assert_eq!(decide(&mut replicas, 20, &[add(2, 1)]), OUT_OF_RANGE);
    assert_eq!(
        decide(&mut replicas, 30, &[add(3, -2), add(2, 1)]),
        format!("made 0 as 4; {OUT_OF_RANGE}")
    );
}

#[test]
fn rejected_update_is_unknown_while_its_result_may_be_chosen() {
    let mut replicas = Replicas::new(3);
    decide(&mut replicas, 10, &[add(1, 2)]);

    let mut mine = batch([add(2, 1), Proposal { idempotency: None, ..add(3, 1) }]);
    replicas.run(&mut mine, b(20), [ALL, &[1], &[]]);
    assert_eq!([mine.may_have_written(0), mine.may_have_written(1)], [true, false]);
}

#[test]
fn addition_with_a_lost_accept_gets_the_sum_of_the_chosen_state() {
    for (promising, expected) in [([1, 2], "made 1 as 2"), ([2, 3], "made 2 as 4")] {
        let mut replicas = Replicas::new(3);
        let mut mine = batch([add(1, 1)]);
        replicas.run(&mut mine, b(10), [ALL, &[1], &[]]);
        replicas.run(&mut batch([add(2, 1)]), b(20), [&promising, ALL, ALL]);
        assert_eq!(outcome(&replicas.run(&mut mine, b(30), EVERYWHERE)), expected);
    }
}

#[test]
fn retried_merge_returns_its_version_without_the_value() {
    let merge = |name, patch: &'static str| {
        let patch = MergePatch::new(patch.into()).unwrap();
        updating(Update::Merge { patch, bytes_max: 99 }, idempotent(name, Condition::default()))
    };
    let proposals = [merge(1, r#"{"a":1}"#), merge(2, r#"{"b":2}"#), merge(1, r#"{"a":1}"#)];

    assert_eq!(
        decide(&mut Replicas::new(3), 10, &proposals),
        r#"made {"a":1} as 2; made {"a":1,"b":2} as 4; applied 2 created true"#
    );
}
