//! The output and the exit code of `a3 status`.

use super::member_table::{format_skew, format_uptime, state_cell};
use super::*;

fn report(cluster: Value, node_reports: Vec<NodeReport>) -> StatusReport {
    StatusReport {
        cluster: serde_json::from_value(cluster).unwrap(),
        health: HealthBody { status: HealthStatus::Healthy, ..HealthBody::default() },
        is_dev_fault: false,
        convergence: None,
        tombstones: None,
        operations: None,
        topology_change: None,
        node_reports,
    }
}

#[test]
fn members_with_missing_fields_are_shown() {
    let member = json!({"id": "n1", "liveness": "alive", "reachable": true, "state": "serving"});
    let report = report(json!({"node": "n1", "members": [member]}), vec![NodeReport::default()]);

    assert_eq!(state_cell(&report.cluster.members[0]), "alive");
    let text = render(&report, false);
    assert!(text.lines().any(|row| row.starts_with("n1 ") && row.contains('?')), "{text}");
    assert_eq!(
        failures(&report),
        [] as [&str; 0],
        "without a response, the state from the queried node counts"
    );
}

#[test]
fn failures_name_each_unhealthy_member() {
    fn member(id: &str, liveness: &str, reachable: bool, state: Option<&str>) -> Value {
        json!({"id": id, "liveness": liveness, "reachable": reachable, "state": state})
    }

    let serving = Some("serving");
    let silent =
        || NodeReport { query_error: Some("cannot connect".into()), ..NodeReport::default() };
    let ready = || NodeReport { ready: Some(true), ..NodeReport::default() };
    let members = json!({"node": "n1", "members": [
        member("n1", "alive", true, serving), member("n2", "down", false, serving),
        member("n3", "alive", true, serving), member("n4", "alive", false, serving),
        member("n5", "suspect", true, serving), member("n6", "alive", true, Some("draining")),
    ]});
    let waits_for = vec!["storage: full".into()];
    let not_ready = NodeReport {
        ready: Some(false),
        failing_checks: waits_for,
        damaged_rows: Some(2.0),
        ..NodeReport::default()
    };
    let report = report(members, vec![ready(), silent(), not_ready, ready(), silent(), silent()]);

    let expected = [
        "n2 is down",
        "n3 is not ready: storage: full",
        "n4 is unreachable from n1",
        "n6 is not ready: draining",
    ];
    assert_eq!(failures(&report), expected);
    assert_eq!(damage_lines(&report), ["n3 found 2 damaged rows since it started"]);

    let text = render(&report, false);
    assert!(!text.contains("healthy"), "{text}");
    assert!(text.contains("\n\nnot ready:\nn3: storage: full\n\n"), "{text}");
    assert!(
        text.ends_with(
            "could not be queried:\nn2: cannot connect\nn5: cannot connect\nn6: cannot connect"
        ),
        "{text}"
    );

    let row = text.lines().find(|line| line.starts_with("n3  ")).unwrap();
    assert!(!row.contains("storage"), "the reason is not in the table: {row}");
    assert!(row.contains("alive, not ready"), "{row}");

    let header = |is_wide| {
        let text = render(&report, is_wide);
        let line = text.lines().find(|line| line.starts_with("NODE")).unwrap().to_owned();
        line.split_whitespace().count()
    };
    assert_eq!((header(false), header(true)), (5, 18), "HINTS WAITING counts as two words");
}

#[test]
fn copies_tombstones_and_operations_take_one_line_each() {
    let mut report = report(json!({}), Vec::new());
    assert_eq!(copies_line(&report), "copies: no response");

    let pairs = json!([
        {"nodes": ["n1", "n2"], "status": "equal"},
        {"nodes": ["n1", "n3"], "status": "differs"},
    ]);
    report.convergence = try_parse(Some(&json!({"status": "differs", "pairs": pairs})));
    report.tombstones = try_parse(Some(
        &json!({"tombstones": 3, "waiting_for": [{"node": "n2", "reason": "unreachable"}]}),
    ));
    report.operations = try_parse(Some(
        &json!({"operations": [{"kind": "repair", "state": "running", "done": 3, "total": 16}]}),
    ));
    assert_eq!(copies_line(&report), "copies: differs (n1-n3 differs)");
    assert_eq!(tombstones_line(&report), "tombstones: 3, waiting for n2 (unreachable)");
    assert_eq!(progress_lines(&report), ["repair in progress: 3 of 16 done"]);

    report.topology_change = try_parse(Some(
        &json!({"text": "n4 joins", "since": 2, "slots": 128, "done": 60, "total": 128}),
    ));
    let change = "n4 joins: in progress since epoch 2, moving 128 slots, 60 of 128 transferred";
    assert_eq!(progress_lines(&report), [change, "repair in progress: 3 of 16 done"]);
}

#[test]
fn ages_and_clock_skews_are_abbreviated() {
    assert_eq!([5.9, 61.0, 7260.0, 180_000.0].map(format_uptime), ["5s", "1m1s", "2h1m", "2d2h"]);
    assert_eq!([0.0004, -0.25, 2.04].map(format_skew), ["+0ms", "-250ms", "+2.0s"]);
}
