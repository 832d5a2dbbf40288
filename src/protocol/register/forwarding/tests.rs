//! Explores every sequence of replies, with every ranking of the replicas before each attempt.

use super::*;

const REPLICAS: [NodeNum; 3] = [NodeNum(1), NodeNum(2), NodeNum(3)];
const TIMES_LEFT: [Duration; 3] = [Duration::ZERO, ATTEMPT_TIME_MIN, Duration::from_secs(1)];

/// The only verdict of the model that is stored under an `Idempotency-Key`.
fn stored() -> Verdict {
    Verdict::ConditionFailed { current: None }
}

fn unavailable(error: PeerError) -> Verdict {
    let failed = vec![(REPLICAS[0], ReplyError::Peer(error))];
    Verdict::Unavailable { required: 2, acked: Vec::new(), failed }
}

fn verdicts() -> [Verdict; 4] {
    let unknown = Verdict::Unknown { required: 2, acked: Vec::new(), failed: Vec::new() };
    [stored(), unknown, unavailable(PeerError::Unreachable), unavailable(PeerError::Overloaded)]
}

fn forward_results() -> impl Iterator<Item = ForwardResult> {
    let without_verdict =
        [ForwardResult::NotExecuted, ForwardResult::OutcomeUnknown(PeerError::TimedOut)];
    verdicts().into_iter().map(ForwardResult::Verdict).chain(without_verdict)
}

/// Returns every order of every subset of the replicas.
fn rankings() -> Vec<Vec<NodeNum>> {
    let mut rankings: Vec<Vec<NodeNum>> = vec![Vec::new()];
    let mut next = 0;
    while let Some(ranking) = rankings.get(next).cloned() {
        let missing = REPLICAS.iter().filter(|node| !ranking.contains(node));
        rankings.extend(missing.map(|node| [&ranking[..], &[*node]].concat()));
        next += 1;
    }
    rankings
}

/// What has really happened so far, recorded independently of the machine.
#[derive(Clone, Debug)]
struct History {
    may_retry: bool,
    results: Vec<(NodeNum, ForwardResult)>,
}

impl History {
    /// Counts the attempts that may have been executed without the client learning their result.
    fn open_attempts(&self) -> usize {
        let is_open = |result: &ForwardResult| {
            matches!(
                result,
                ForwardResult::OutcomeUnknown(_) | ForwardResult::Verdict(Verdict::Unknown { .. })
            )
        };
        self.results.iter().filter(|(_, result)| is_open(result)).count()
    }

    /// Checks the client's result, given the last proposer's answer. An error is a refusal.
    fn check_result(&self, reported: &Result<Verdict, ()>, last: Option<&Result<Verdict, ()>>) {
        if self.open_attempts() == 0 || last == Some(&Ok(stored())) {
            assert_eq!(Some(reported), last, "a definite result was changed: {self:?}");
        } else {
            let is_unknown = matches!(reported, Ok(Verdict::Unknown { .. }));
            assert!(is_unknown, "{reported:?} is reported after a lost attempt: {self:?}");
        }
    }
}

/// Returns the number of results that it has checked.
fn explore(machine: &ForwardingMachine, history: &History) -> usize {
    let mut checked = 0;
    let mut explored = Vec::new();

    for ranking in rankings() {
        let mut machine = machine.clone();
        let attempt = machine.next_attempt(&ranking);
        assert!(history.open_attempts() <= usize::from(history.may_retry), "{history:?}");
        if explored.contains(&attempt) {
            continue;
        }

        explored.push(attempt);
        checked += match attempt {
            Attempt::Local => explore_local(&machine, history),
            Attempt::Forward { to, may_abandon } => {
                assert!(history.results.iter().all(|(node, _)| *node != to), "{history:?}");
                assert_eq!(may_abandon, history.may_retry && history.open_attempts() == 0);
                explore_forward(&machine, history, to)
            }
        };
    }
    checked
}

fn explore_local(machine: &ForwardingMachine, history: &History) -> usize {
    let results = verdicts().into_iter().map(Ok).chain([Err(())]);
    let check = |result: &Result<Verdict, ()>| {
        history.check_result(&machine.on_local_result(result.clone()), Some(result));
    };
    results.inspect(check).count()
}

fn explore_forward(machine: &ForwardingMachine, history: &History, to: NodeNum) -> usize {
    let mut checked = 0;
    for result in forward_results() {
        let mut history = history.clone();
        history.results.push((to, result.clone()));
        let last = match &result {
            ForwardResult::Verdict(verdict) => Some(Ok(verdict.clone())),
            _ => None,
        };

        for time_left in TIMES_LEFT {
            for is_reachable in [false, true] {
                let mut machine = machine.clone();
                match machine.on_forward_result(to, result.clone(), time_left, |_| is_reachable) {
                    Some(verdict) => {
                        history.check_result(&Ok(verdict), last.as_ref());
                        checked += 1;
                    }
                    None => checked += explore(&machine, &history),
                }
            }
        }
    }
    checked
}

#[test]
fn only_a_stored_result_is_definite_after_a_lost_attempt() {
    // n4 is not a replica.
    for me in [NodeNum(1), NodeNum(4)] {
        for may_retry in [false, true] {
            let machine = ForwardingMachine::new(me, 2, may_retry);
            let checked = explore(&machine, &History { may_retry, results: Vec::new() });
            assert!(checked > 500, "{checked}");
        }
    }
}

#[test]
fn next_proposer_takes_over_from_one_that_is_lost_or_cut_off() {
    let lost = ForwardResult::OutcomeUnknown(PeerError::TimedOut);
    let cut_off = ForwardResult::Verdict(unavailable(PeerError::Unreachable));

    for (result, may_abandon) in [(lost, false), (cut_off, true)] {
        let mut machine = ForwardingMachine::new(NodeNum(3), 2, true);
        machine.next_attempt(&REPLICAS);

        assert_eq!(machine.on_forward_result(NodeNum(1), result, TIMES_LEFT[2], |_| true), None);
        assert_eq!(
            machine.next_attempt(&REPLICAS),
            Attempt::Forward { to: NodeNum(2), may_abandon }
        );
    }
}
