//! Tests which events each step of a topology change causes.

use a3_protocol::topology::change::{TopologyRequest, abort, begin, complete};
use a3_protocol::topology::testing::{initial_topology, newcomer};

use super::*;
use crate::testing::fakes::FakeClock;

const N2: NodeNum = NodeNum(2);

/// Returns what n1 logs when it activates these topologies, without the lines for each epoch.
fn events(topologies: &[&Topology]) -> Vec<String> {
    let events = TopologyEvents { me: NodeNum(1), log: EventLog::new(FakeClock::at(0)) };
    let mut old = None;
    for new in topologies {
        events.record(old, new);
        old = Some(*new);
    }

    let logged = events.log.events_after(0).into_iter();
    let lines = logged.map(|event| format!("{} {}", event.node, event.text));
    lines.filter(|line| !line.contains("switched to")).collect()
}

#[test]
fn each_change_logs_its_start_and_its_end_or_abort() {
    let first = initial_topology(3, 2);
    for (request, node, activity) in [
        (TopologyRequest::Join(newcomer(4, 4)), "n4", "joining"),
        (TopologyRequest::Leave(N2), "n2", "leaving"),
        (TopologyRequest::Weight(N2, 3), "n2", "changing its weight from 1 to 3"),
        (TopologyRequest::Zone(N2, Some("b".into())), "n2", "moving to zone b"),
        (TopologyRequest::ReplicationFactor(3), "n1", "changing the replication factor to 3"),
    ] {
        let during = begin(&first, &request).unwrap();

        let finished = events(&[&first, &during, &complete(&during).unwrap()]);
        let aborted = events(&[&first, &during, &abort(&during).unwrap()]);

        let start = format!("{node} started {activity} in epoch 2");
        assert_eq!(finished.first(), Some(&start));
        assert_eq!(finished.last(), Some(&format!("{node} finished {activity} in epoch 3")));
        let stop = format!("{node} stopped {activity} in epoch 3: the change was aborted");
        assert_eq!(aborted, [start, stop]);
    }
}

#[test]
fn member_that_missed_a_whole_change_logs_who_came_or_went() {
    let first = initial_topology(3, 2);
    let joining = begin(&first, &TopologyRequest::Join(newcomer(4, 4))).unwrap();
    let leaving = begin(&complete(&joining).unwrap(), &TopologyRequest::Leave(N2)).unwrap();

    let logged = events(&[&first, &complete(&leaving).unwrap()]);

    assert_eq!(logged, ["n4 became a member", "n2 has left the cluster"]);
}

#[test]
fn abort_is_logged_although_the_same_change_has_started_again() {
    let request = TopologyRequest::Join(newcomer(4, 4));
    let during = begin(&initial_topology(3, 2), &request).unwrap();
    let again = begin(&abort(&during).unwrap(), &request).unwrap();

    let logged = events(&[&during, &again]);

    let expected = [
        "n4 started joining in epoch 2",
        "n4 stopped joining in epoch 4: the change was aborted",
        "n4 started joining in epoch 4",
    ];
    assert_eq!(logged, expected);
}
