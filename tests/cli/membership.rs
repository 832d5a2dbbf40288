//! Topology changes on the command line: the requests, their order, and the exit codes.

use super::fake::{FakeNode, NO_CHANGE, Stub};
use super::{a3, code_and_output, run};

const PLAN: &str = r#"{"text":"n2 leaves","epoch":3,"rf":2,"rf_before":2,"slots":170,"copies":170,"copies_ideal":170,
    "members":[{"node":"n1","weight":1,"slots_before":170,"slots":256,"slots_by_weight":256,"gained":86}],"warnings":[]}"#;
const CHANGE_STARTED: &str = r#"{"text":"n2 leaves","since":4,"epoch":4,"slots":170,"members":[]}"#;
const CHANGE_RUNNING: &str =
    r#"{"text":"n2 leaves","since":4,"epoch":4,"slots":170,"done":90,"total":170,"members":[]}"#;
const VIEW_BEFORE: &str =
    r#"{"epoch":4,"rf":2,"members":[{"id":"n1","weight":1},{"id":"n2","weight":1}]}"#;
const VIEW_AFTER_LEAVE: &str = r#"{"epoch":5,"rf":2,"members":[{"id":"n1","weight":1}]}"#;
const VIEW_AFTER_ABORT: &str =
    r#"{"epoch":5,"rf":2,"members":[{"id":"n1","weight":1},{"id":"n2","weight":1}]}"#;

#[test]
fn plan_is_printed_and_starts_nothing() {
    let node = FakeNode::start(&[("POST /cluster/plan", 200, PLAN)]);
    let (code, stdout, stderr) = node.run(&["plan", "leave", "n2"]);
    assert_eq!((code, stderr.as_str()), (0, ""));
    assert!(
        stdout.starts_with("plan: n2 leaves (from epoch 3)\n170 of 256 slots get other replicas\n"),
        "{stdout}"
    );
    assert_eq!(node.requests(), [r#"POST /cluster/plan {"change":"leave","node":"n2"}"#]);

    let (code, stdout, _) = node.run(&["plan", "join", "4", "--zone", "b", "-o", "json"]);
    assert_eq!(
        (code, serde_json::from_str::<serde_json::Value>(&stdout).unwrap()["copies"].as_u64()),
        (0, Some(170))
    );
    let request: serde_json::Value =
        serde_json::from_str(node.requests()[0].split_once("plan ").unwrap().1).unwrap();
    assert_eq!(
        request,
        serde_json::json!({"change": "join", "node": "n4", "weight": 1, "zone": "b"})
    );

    for (arguments, sent) in [
        (&["plan", "rf", "3"][..], r#"{"change":"replication-factor","rf":3}"#),
        (&["plan", "zone", "n1", "--none"], r#"{"change":"zone","node":"n1","zone":null}"#),
        (&["plan", "weight", "n1", "3"], r#"{"change":"weight","node":"n1","weight":3}"#),
    ] {
        assert_eq!(node.run(arguments).0, 0);
        assert_eq!(node.requests(), [format!("POST /cluster/plan {sent}")]);
    }
}

#[test]
fn change_is_planned_started_and_followed_to_its_end() {
    let node_ending_with = |last| {
        FakeNode::start(&[
            ("POST /cluster/plan", 200, PLAN),
            ("POST /cluster/members/n2/leave", 202, CHANGE_STARTED),
            ("GET /cluster/change", 200, CHANGE_RUNNING),
            ("GET /cluster/change", 404, NO_CHANGE),
            ("GET /cluster", 200, VIEW_BEFORE),
            ("GET /cluster", 200, last),
        ])
    };

    let node = node_ending_with(VIEW_AFTER_LEAVE);
    let (code, stdout, stderr) = node.run(&["leave", "n2", "--wait"]);
    assert_eq!((code, stdout.as_str()), (0, "n2 leaves: done, epoch 5\n"), "{stderr}");
    assert!(stderr.starts_with("plan: n2 leaves"), "the plan is printed first: {stderr}");
    assert!(stderr.contains("warning: starting the change without confirmation"), "{stderr}");
    assert!(
        !node_ending_with(VIEW_AFTER_LEAVE).run(&["leave", "n2", "--yes"]).2.contains("warning")
    );
    assert!(run(&["leave", "--help"]).1.contains("Without a terminal"));

    let requests = node.requests();
    assert_eq!(
        requests[1..4],
        ["POST /cluster/members/n2/leave", "GET /cluster/change", "GET /cluster"],
        "{requests:?}"
    );

    let (code, stdout, stderr) = node_ending_with(VIEW_AFTER_ABORT).run(&["leave", "n2", "--wait"]);
    assert_eq!((code, stdout.as_str()), (1, ""), "{stderr}");
    assert!(stderr.ends_with("a3: n2 leaves: the change was aborted\n"), "{stderr}");

    let (code, stdout, stderr) =
        node_ending_with(VIEW_AFTER_LEAVE).run(&["leave", "n2", "-o", "json"]);
    let started: serde_json::Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!((code, started["since"].as_u64(), stderr.as_str()), (0, Some(4), ""));
}

#[test]
fn rejected_plan_starts_nothing_and_sets_the_exit_code() {
    for (status, code, exit) in [
        (404, "no-such-member", 3),
        (409, "change-unfit", 1),
        (409, "change-under-way", 69),
        (503, "not-ready", 69),
    ] {
        let problem: &'static str =
            format!(r#"{{"title":"T","detail":"why","code":"{code}"}}"#).leak();
        let node = FakeNode::start(&[("POST /cluster/plan", status, problem)]);
        let (code, stdout, stderr) = node.run(&["weight", "n2", "3", "--yes"]);
        assert_eq!((code, stdout.as_str(), stderr.lines().next()), (exit, "", Some("a3: why")));
        assert_eq!(node.requests().len(), 1, "only the plan was requested");
    }
}

#[test]
fn running_change_is_shown_and_can_be_aborted() {
    let node = FakeNode::start(&[
        ("GET /cluster/change", 200, CHANGE_RUNNING),
        ("DELETE /cluster/change", 200, CHANGE_STARTED),
    ]);
    let shown = "n2 leaves: in progress since epoch 4, moving 170 slots, 90 of 170 transferred\n";
    assert_eq!(node.run(&["change"]), (0, shown.to_owned(), String::new()));
    assert_eq!(node.run(&["change", "--abort"]), (0, "n2 leaves: aborted\n".into(), String::new()));

    let none = FakeNode::start(&[]);
    let (code, stdout, stderr) = none.run(&["change"]);
    assert_eq!((code, stdout.as_str()), (3, ""));
    assert_eq!(stderr, "a3: No topology change is in progress\n");
}

#[test]
fn replace_rejects_the_directory_of_a_member() {
    let dir = tempfile::tempdir().unwrap();
    let n3_dir = dir.path().join("n3");
    let id = "018f3c5a-1b2c-7000-8000-000000000001";
    std::fs::create_dir(&n3_dir).unwrap();
    let identity = format!(r#"{{"node":3,"instance":"{id}","cluster":"{id}","generation":1}}"#);
    std::fs::write(n3_dir.join("identity"), identity).unwrap();

    let directory = n3_dir.to_str().unwrap();
    let mut command = a3(&["replace", "n3", "--seeds", "127.0.0.1:1", "--data-dir", directory]);
    let (code, stdout, stderr) = code_and_output(command.output().unwrap());
    assert_eq!((code, stdout.as_str()), (78, ""));
    assert!(stderr.contains("is not empty: it belongs to n3"), "{stderr}");
    assert!(stderr.contains("a3 serve"), "{stderr}");
}

const LOST: &str = r#"{"node":"n1","epoch":4,"refused":null,"slots":{"at_risk":256},"members":[
    {"node":"n1","instance":"i1","state":"whole"},{"node":"n2","instance":"i2","state":"lost","reason":"unreachable"}]}"#;

#[test]
fn recovery_needs_confirmation_and_reports_slots_at_risk() {
    let stubs: &[Stub] = &[
        (
            "GET /cluster/recovery",
            200,
            r#"{"epoch":4,"members":[{"node":"n2","instance":"i2","state":"unclear"}]}"#,
        ),
        ("GET /cluster/recovery", 200, LOST),
        ("POST /cluster/recovery", 200, r#"{"epoch":1700000000000,"members":["n1"]}"#),
    ];
    let node = FakeNode::start(stubs);

    let (code, stdout, stderr) = node.run(&["recover"]);
    assert_eq!((code, stdout.as_str()), (2, ""));
    assert!(stderr.contains("256 of 256 slots have too few copies left"), "{stderr}");
    assert!(stderr.contains("needs --yes"), "{stderr}");
    assert_eq!(
        node.requests(),
        ["GET /cluster/recovery"; 2],
        "requests are repeated until the state of each member is known"
    );

    let (code, stdout, _) = node.run(&["recover", "--yes"]);
    assert_eq!(code, 0, "{stdout}");
    assert!(stdout.starts_with("epoch 1700000000000: the cluster continues with n1."), "{stdout}");
    assert_eq!(node.requests()[1], r#"POST /cluster/recovery {"epoch":4,"lost":["i2"]}"#);

    let refused = FakeNode::start(&[(
        "GET /cluster/recovery",
        200,
        r#"{"epoch":4,"refused":"no recovery is needed"}"#,
    )]);
    let (code, _, stderr) = refused.run(&["recover", "--yes"]);
    assert_eq!(code, 1, "{stderr}");
    assert!(stderr.contains("nothing was changed: no recovery is needed"), "{stderr}");
    assert_eq!(refused.requests().len(), 1);
}
