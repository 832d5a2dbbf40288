//! What `a3 backup` saves and keeps, and what `a3 restore` chooses.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::{Value, json};

use super::fake::{FakeNode, Request, response};

/// A start time in the year 2100, and the name of a backup that began then.
const FUTURE: (u64, &str) = (4_102_444_800_000, "21000101T000000000Z");

/// A cluster with the keys `a` and `b`, each of which fills one part of a backup.
#[derive(Default)]
struct ClusterState {
    id: &'static str,
    epoch: u64,
    value: &'static str,
    /// Whether requests for the second part fail, both to export and to import it.
    refuses_second_part: bool,
    /// The cluster that takes over the address after the first part.
    successor: Option<&'static str>,
    imported: Vec<String>,
}

impl ClusterState {
    fn respond(&mut self, request: &Request) -> (u16, String) {
        let path = request.line().split([' ', '?']).nth(1).unwrap();
        let record: Value = serde_json::from_slice(&request.body).unwrap_or_default();
        let is_second_part = request.line().contains("cursor=") || record["key"] == "b";

        if request.header("a3-cluster").is_some_and(|id| id != self.id) {
            return (421, json!({"title": "Wrong cluster"}).to_string());
        }
        if is_second_part && self.refuses_second_part {
            return (403, json!({"title": "Interrupted"}).to_string());
        }

        match path {
            "/export" => {
                self.id = self.successor.take().unwrap_or(self.id);
                let (key, next) = if is_second_part { ("b", None) } else { ("a", Some("b")) };
                let end = json!({"end": {"keys": 1, "strict": true, "next": next}});
                (200, format!("{}\n{end}\n", json!({"key": key, "value": self.value})))
            }
            "/import" => {
                self.imported.push(record["value"].as_str().unwrap().to_owned());
                (200, json!({"lines": 1, "stored": 1}).to_string())
            }
            _ => (200, json!({"cluster_id": self.id, "epoch": self.epoch}).to_string()),
        }
    }
}

struct Fixture {
    node: FakeNode,
    state: Arc<Mutex<ClusterState>>,
    dir: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Self {
        let state = Arc::new(Mutex::new(ClusterState { id: "c", ..ClusterState::default() }));
        let shared = Arc::clone(&state);
        let node = FakeNode::responding(move |request| {
            let (status, body) = shared.lock().respond(request);
            response(status, "", body.as_bytes())
        });
        Self { node, state, dir: tempfile::tempdir().unwrap() }
    }

    fn try_backup(&self, value: &'static str, options: &[&str]) -> (i32, String, String) {
        self.state.lock().value = value;
        let dir = self.dir.path().to_str().unwrap();
        self.node.run(&[&["backup", "--cluster", dir], options].concat())
    }

    /// Backs up the cluster after setting both keys to `value`. Returns the backup's directory.
    fn backup(&self, value: &'static str, options: &[&str]) -> PathBuf {
        let (code, stdout, stderr) = self.try_backup(value, options);
        assert_eq!(code, 0, "{stderr}");
        stdout.lines().next().unwrap().into()
    }

    /// Returns the values that a restore sends to the cluster, or its error message.
    fn restore(&self, path: &Path) -> Result<Vec<String>, String> {
        let (code, _, stderr) = self.node.run(&["restore", path.to_str().unwrap()]);
        let imported = std::mem::take(&mut self.state.lock().imported);
        if code == 0 { Ok(imported) } else { Err(stderr) }
    }

    fn restore_latest(&self) -> Result<Vec<String>, String> {
        self.restore(self.dir.path())
    }
}

/// Makes a backup look as if the clock had been far ahead. Returns its new directory.
fn date_in_future(backup: &Path) -> PathBuf {
    let file = backup.join("manifest.json");
    let mut manifest: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    manifest["started_ms"] = FUTURE.0.into();
    fs::write(file, manifest.to_string()).unwrap();

    let moved = backup.with_file_name(FUTURE.1);
    fs::rename(backup, &moved).unwrap();
    moved
}

#[test]
fn backup_is_refused_unless_its_scope_is_clear() {
    let node = FakeNode::start(&[]);

    for (command, advice) in [
        (&["backup"][..], "--cluster FOLDER"),
        (&["backup", "/dev/null/all.db"], "--node [FILE]"),
        (&["backup", "--node", "n2"], "--host"),
    ] {
        let (code, _, stderr) = node.run(command);

        assert_eq!(code, 2, "{stderr}");
        assert!(stderr.contains(advice), "{stderr}");
    }
    assert!(node.requests().is_empty());
}

#[test]
fn backup_after_an_interrupted_one_has_the_writes_in_between() {
    let fixture = Fixture::new();
    fixture.state.lock().refuses_second_part = true;
    assert_eq!(fixture.try_backup("old", &[]).0, 1);
    fixture.state.lock().refuses_second_part = false;

    fixture.backup("new", &["--keep", "2"]);

    assert_eq!(fixture.restore_latest().unwrap(), ["new", "new"]);
    assert_eq!(fs::read_dir(fixture.dir.path()).unwrap().count(), 1);
}

#[test]
fn interrupted_backups_do_not_pile_up() {
    let fixture = Fixture::new();
    let complete = fixture.backup("old", &[]);
    fixture.state.lock().refuses_second_part = true;

    for _ in 0..3 {
        assert_eq!(fixture.try_backup("new", &[]).0, 1);
    }

    assert!(complete.exists());
    assert_eq!(fs::read_dir(fixture.dir.path()).unwrap().count(), 2);
}

#[test]
fn backup_fails_if_its_address_leads_to_another_cluster_midway() {
    let fixture = Fixture::new();
    fixture.state.lock().successor = Some("other");

    let (code, _, stderr) = fixture.try_backup("mixed", &[]);

    assert_eq!(code, 1, "{stderr}");
    assert!(stderr.contains("Wrong cluster"), "{stderr}");
}

#[test]
fn restore_takes_the_backup_that_followed_one_with_a_future_date() {
    let fixture = Fixture::new();
    date_in_future(&fixture.backup("old", &[]));
    fixture.backup("new", &[]);

    assert_eq!(fixture.restore_latest().unwrap(), ["new", "new"]);
}

#[test]
fn restore_names_the_candidates_if_a_future_date_leaves_the_order_unknown() {
    let fixture = Fixture::new();
    let old = fixture.backup("old", &[]);
    let new = fixture.backup("new", &[]);
    let old = date_in_future(&old);

    let refusal = fixture.restore_latest().unwrap_err();

    assert!(refusal.contains(old.to_str().unwrap()), "{refusal}");
    assert!(refusal.contains(new.to_str().unwrap()), "{refusal}");
    assert_eq!(fixture.restore(&old).unwrap(), ["old", "old"]);
}

#[test]
fn backup_with_a_future_date_displaces_none_and_is_deleted_in_its_turn() {
    let fixture = Fixture::new();
    let first = fixture.backup("1", &[]);
    let second = fixture.backup("2", &[]);
    let first = date_in_future(&first);

    let third = fixture.backup("3", &["--keep", "2"]);
    assert!(second.exists());

    fixture.backup("4", &["--keep", "2"]);
    assert_eq!([first.exists(), second.exists(), third.exists()], [false, false, true]);
}

#[test]
fn interrupted_restore_resumes_only_in_the_same_epoch() {
    for (epoch, parts_sent) in [(0, 1), (1, 2)] {
        let fixture = Fixture::new();
        fixture.backup("value", &[]);
        fixture.state.lock().refuses_second_part = true;
        fixture.restore_latest().unwrap_err();

        fixture.state.lock().refuses_second_part = false;
        fixture.state.lock().epoch = epoch;

        assert_eq!(fixture.restore_latest().unwrap().len(), parts_sent);
    }
}
