//! Tests shrinking and reporting, which a search on correct code never reaches.

use a3_types::{Level, NodeNum};

use super::counterexample::try_plan;
use super::plan::{Fault, Plan, PlannedRequest, Round, THREE_REPLICAS, Verb};
use super::{report, shrink};

/// The workloads cut at most one link, and the availability check relies on that. Cutting two
/// therefore produces a violation without any bug.
pub(crate) fn shrink_and_report_an_isolated_node() {
    let [n1, n2, n3] = [1, 2, 3].map(NodeNum);
    let round = |verb, faults| Round {
        requests: vec![PlannedRequest { node: n1, delay_ms: 0, verb, level: Level::Quorum }],
        faults,
    };
    let cuts = vec![Fault::Cut(n1, n2), Fault::Cut(n1, n3)];
    let irrelevant = Fault::Clock { node: n2, offset_ms: 5_000 };
    let plan = Plan {
        cluster: THREE_REPLICAS,
        rounds: vec![
            round(Verb::Put, vec![irrelevant]),
            round(Verb::Get, vec![cuts[0], irrelevant, cuts[1]]),
            round(Verb::Delete, Vec::new()),
        ],
    };

    let found = shrink::shrink(try_plan(plan).expect("the isolated node cannot reach a quorum"));

    assert_eq!(found.plan.rounds, [round(Verb::Get, cuts)]);
    assert!(report::picture(&found).contains("BUG: availability violated"));

    let story = report::story(&found);
    let marked: Vec<_> = story.lines().filter(|line| line.starts_with("=>")).collect();
    assert!(story.contains("n1 is cut off from n3"), "{story}");
    assert!(matches!(marked[..], [line] if line.contains("n1 responds 50")), "{story}");
}
