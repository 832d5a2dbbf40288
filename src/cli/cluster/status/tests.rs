//! The output and the exit code of `a3 status`.

use super::*;

fn report(cluster: Value, facts: Vec<NodeReport>) -> StatusReport {
    StatusReport {
        cluster: serde_json::from_value(cluster).unwrap(),
        health: HealthBody { status: HealthStatus::Healthy, ..HealthBody::default() },
        is_dev_fault: false,
        convergence: None,
        tombstones: None,
        operations: None,
        change: None,
        facts,
    }
}

#[test]
fn members_with_missing_fields_are_shown() {
    let report = report(
        json!({"node": "n1", "members": [{"id": "n1", "liveness": "alive", "reachable": true, "state": "serving"}]}),
        vec![NodeReport::default()],
    );
    assert_eq!(state(&report.cluster.members[0]), "alive");
    let shown = render(&report, false);
    assert!(shown.lines().any(|row| row.starts_with("n1 ") && row.contains('?')), "{shown}");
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
    let (some, silent) = (Some("serving"), || NodeReport {
        not_asked: Some("cannot connect".into()),
        ..NodeReport::default()
    });
    let ready = || NodeReport { ready: Some(true), ..NodeReport::default() };
    let members = json!({"node": "n1", "members": [
        member("n1", "alive", true, some), member("n2", "down", false, some),
        member("n3", "alive", true, some), member("n4", "alive", false, some),
        member("n5", "suspect", true, some), member("n6", "alive", true, Some("draining")),
    ]});
    let waits_for = vec!["storage: full".into()];
    let waits = NodeReport {
        ready: Some(false),
        waits_for,
        damaged_rows: Some(2.0),
        ..NodeReport::default()
    };
    let report = report(members, vec![ready(), silent(), waits, ready(), silent(), silent()]);
    let wanted = [
        "n2 is down",
        "n3 is not ready: storage: full",
        "n4 is unreachable from n1",
        "n6 is not ready: draining",
    ];
    assert_eq!(failures(&report), wanted);
    assert_eq!(damaged(&report), "\nn3 found 2 damaged rows since it started");
    let shown = render(&report, false);
    assert!(!shown.contains("healthy"), "{shown}");
    assert!(shown.contains("\n\nnot ready:\nn3: storage: full\n\n"), "{shown}");
    assert!(
        shown.ends_with(
            "could not be queried:\nn2: cannot connect\nn5: cannot connect\nn6: cannot connect"
        ),
        "{shown}"
    );
    let row = shown.lines().find(|line| line.starts_with("n3  ")).unwrap();
    assert!(!row.contains("storage"), "the reason is not in the table: {row}");
    assert!(row.contains("alive, not ready"), "{row}");
    let header = |is_wide| {
        let text = render(&report, is_wide);
        let line = text.lines().find(|line| line.starts_with("NODE")).unwrap().to_owned();
        line.split_whitespace().count()
    };
    assert_eq!((header(false), header(true)), (5, 18), "HINTS WAITING are two words");
}

#[test]
fn copies_tombstones_and_operations_take_one_line_each() {
    let mut report = report(json!({}), Vec::new());
    assert_eq!(copies(&report), "copies: no response");
    let pairs = json!([{"nodes": ["n1", "n2"], "status": "equal"}, {"nodes": ["n1", "n3"], "status": "differs"}]);
    report.convergence = read(Some(&json!({"status": "differs", "pairs": pairs})));
    report.tombstones = read(Some(
        &json!({"tombstones": 3, "waiting_for": [{"node": "n2", "reason": "unreachable"}]}),
    ));
    report.operations = read(Some(
        &json!({"operations": [{"kind": "repair", "state": "running", "done": 3, "total": 16}]}),
    ));
    assert_eq!(copies(&report), "copies: differs (n1-n3 differs)");
    assert_eq!(tombstones(&report), "tombstones: 3, waiting for n2 (unreachable)");
    assert_eq!(running(&report), "\nrepair in progress: 3 of 16 done");
    report.change = read(Some(
        &json!({"text": "n4 joins", "since": 2, "slots": 128, "done": 60, "total": 128}),
    ));
    let change = "\nn4 joins: in progress since epoch 2, moving 128 slots, 60 of 128 transferred";
    assert_eq!(running(&report), format!("{change}\nrepair in progress: 3 of 16 done"));
}

#[test]
fn ages_and_clock_skews_are_abbreviated() {
    assert_eq!([5.9, 61.0, 7260.0, 180_000.0].map(age), ["5s", "1m1s", "2h1m", "2d2h"]);
    assert_eq!([0.0004, -0.25, 2.04].map(skew), ["+0ms", "-250ms", "+2.0s"]);
}
