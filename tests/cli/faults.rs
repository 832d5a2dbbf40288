//! The faults of `a3 dev` on real nodes, the way of the console to them, and the load under them.
//!
//! `A3_FAULT_MINUTES=10` runs the load for ten minutes under each fault, on clusters side by side.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::Duration;

use a3_types::Version;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::time::Instant;

use super::dev::Dev;
use super::{a3, code_and_output};
use crate::waiting::{PATIENCE, eventually_ok, free_ports};

const THREE_NODES: [&str; 4] = ["--nodes", "3", "--rf", "3"];
const ONE_NODE: [&str; 4] = ["--nodes", "1", "--rf", "1"];
/// Each fault as its commands, which take turns. `N` is a node, and `M` the next one.
const FAULTS: [&[&str]; 6] = [
    &["kill N"],
    &["pause N"],
    &["cut N"],
    &["cut N M"],
    &["slow N 200ms", "slow N 700ms"],
    &["clock N +90s", "clock N -90s"],
];

struct Cluster {
    dev: Dev,
    dir: TempDir,
    port: u16,
}

impl Cluster {
    fn start(options: &[&str]) -> Self {
        let (dir, port) = (tempfile::tempdir().unwrap(), free_ports());
        Self { dev: Dev::start_exactly(dir.path(), port, options), dir, port }
    }

    /// Runs a command line for this cluster.
    fn run(&self, line: &str) -> (i32, String, String) {
        let mut command = a3(&line.split(' ').collect::<Vec<_>>());
        code_and_output(command.env("A3_DEV_DIR", self.dir.path()).output().unwrap())
    }

    fn must(&self, line: &str) -> String {
        let (code, stdout, stderr) = self.run(line);
        assert_eq!(code, 0, "{line}: {stderr}");
        stdout.trim_end().to_owned()
    }

    /// Repeats a command until it succeeds. A node that stands still makes it fail at times.
    fn until(&self, line: &str) -> String {
        eventually_ok(line, || match self.run(line) {
            (0, stdout, _) => Ok(stdout),
            (_, _, stderr) => Err(stderr),
        })
    }

    /// Returns the figures of the five ways, after it has checked their promises.
    fn ways(&self) -> [Value; 5] {
        let mut report: Value = serde_json::from_str(&self.must("dev load -o json")).unwrap();
        let ways: [Value; 5] = serde_json::from_value(report["ways"].take()).unwrap();
        let [_, quorum, linearizable, conditional, add] = &ways;
        let zeros =
            [&quorum["old"], &linearizable["old"], &conditional["old"], &conditional["lost"]];
        let are_zero = zeros.iter().all(|zero| **zero == 0) && add["lost"] == 0;
        assert!(are_zero, "{}", self.must("dev load --cases"));
        ways
    }

    fn wait_for_figures(&self, what: &str, is_true: impl Fn(&[Value; 5]) -> bool) {
        eventually_ok(what, || match is_true(&self.ways()) {
            true => Ok(()),
            false => Err(self.must("dev load --cases")),
        });
    }

    /// Checks the promises for some time, and until the conditional counter has grown.
    fn count_for(&self, time: Duration, must_grow: bool) {
        let (end, before) = (Instant::now() + time, number(&self.ways()[3]["acknowledged"]));
        self.wait_for_figures("the clients count", |ways| {
            Instant::now() >= end && (!must_grow || number(&ways[3]["acknowledged"]) > before)
        });
    }

    /// Runs the load under one turn of a fault, and heals it.
    fn suffer(&self, fault: &[&str], turn: usize, time: Duration) {
        let [node, next] = [turn + 2, turn].map(|number| (number % 3 + 1).to_string());
        let command = fault[turn % fault.len()].replace('N', &node).replace('M', &next);
        self.must(&format!("dev {command}"));
        self.count_for(time, false);
        if command == "cut 3" {
            self.wait_for_figures("the cut shows", |[one, others @ ..]| {
                let is_at_n3 = |pair: &Value| pair[0] == 3;
                let refuses =
                    |way: &Value| way["refused_at"].as_array().unwrap().iter().any(is_at_n3);
                number(&one["old"]) > 0 && others.iter().all(refuses)
            });
        }
        self.must("dev heal");
        self.count_for(time / 2, true);
    }

    /// Checks that additions without a condition were lost, and the judge against the store.
    fn finish_load(&self) {
        self.wait_for_figures("additions are lost", |[plain @ .., _, _]| {
            let has_case = |way: &Value| way["last_lost"].as_array().unwrap().len() == 4;
            plain.iter().all(|way| number(&way["lost"]) > 0 && has_case(way))
        });
        self.must("dev load off");
        for index in [3, 4] {
            eventually_ok("the counter has each acknowledged addition, and no refused one", || {
                let way = &self.ways()[index];
                let key = way["key"].as_str().unwrap();
                let value = self.until(&format!("get {key} --host n1 --consistency linearizable"));
                let count: u64 = value.split(' ').next().unwrap().parse().unwrap();
                let acknowledged = number(&way["acknowledged"]);
                assert!(count >= acknowledged, "{value}: {way}");
                // The last writes may still be in progress.
                (count <= acknowledged + number(&way["unknown"])).then_some(()).ok_or(value)
            });
        }
    }
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap()
}

/// Sends a request to a node, and returns the connection.
fn open(port: u16, line: &str, headers: &str, body: &str) -> std::io::Result<TcpStream> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(PATIENCE))?;
    let host = if headers.contains("Host:") { "" } else { "Host: localhost\r\n" };
    let head = format!("{line} HTTP/1.1\r\n{host}{headers}Connection: close\r\n");
    stream.write_all(format!("{head}Content-Length: {}\r\n\r\n{body}", body.len()).as_bytes())?;
    Ok(stream)
}

/// Returns the status and the body of the response to `POST /dev`.
fn post(port: u16, headers: &str, body: &str) -> (u16, Value) {
    let mut response = String::new();
    open(port, "POST /dev", headers, body).unwrap().read_to_string(&mut response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head[9..12].parse().unwrap(), serde_json::from_str(body).unwrap())
}

/// Returns the first snapshot of a node's stream of events.
fn snapshot(port: u16) -> Result<Value, String> {
    let stream = open(port, "GET /cluster/events", "Accept: text/event-stream\r\n", "");
    let mut lines =
        BufReader::new(stream.map_err(|e| e.to_string())?).lines().map_while(Result::ok);
    let data = lines.find_map(|line| serde_json::from_str(line.strip_prefix("data: ")?).ok());
    data.ok_or_else(|| "no snapshot".to_owned())
}

#[test]
fn each_fault_shows_and_ends() {
    let cluster = Cluster::start(&THREE_NODES);
    let version = |line: &str| {
        let receipt: Value = serde_json::from_str(&cluster.until(line)).unwrap();
        receipt["version"].as_str().unwrap().parse::<Version>().unwrap()
    };
    let blue = version("put color blue --host n1 --consistency all -o json");

    assert_eq!(cluster.must("dev cut 3"), "n3 is cut off from all other nodes");
    cluster.until("put color green --host n1");
    assert_eq!(cluster.until("get color --host n3 --consistency one"), "blue");
    eventually_ok("n3 refuses", || match cluster.run("put color red --host n3 --timeout 1s") {
        (69, _, stderr) if stderr.contains("nothing was written") => Ok(()),
        (69, _, stderr) => Err(stderr),
        other => panic!("{other:?}"),
    });
    // A node that starts behind a cut stays behind it.
    assert_eq!(cluster.must("dev kill n3"), "n3 was killed");
    cluster.must("dev start 3");
    assert_eq!(cluster.run("get color --host n3 --timeout 1s").0, 69);
    assert_eq!(cluster.must("dev heal 3 1"), "n3 can reach n1 again");
    assert!(cluster.must("dev ls").ends_with("faults: cut n2 n3"));
    cluster.until("get color --host n3 --timeout 1s");

    assert_eq!(cluster.must("dev heal"), "all faults are healed");
    cluster.must("dev slow 2 300ms");
    let began = Instant::now();
    cluster.until("put shape round --host n1 --consistency all --timeout 20s");
    assert!(began.elapsed() >= Duration::from_millis(600));

    assert_eq!(cluster.must("dev clock 1 +4min"), "the clock of n1 is 4min ahead");
    assert!(version("put shape flat --host n1 -o json").hlc.ms() >= blue.hlc.ms() + 240_000);

    assert_eq!(cluster.must("dev pause 2"), "n2 is paused");
    assert_eq!(cluster.run("get color --host n2 --consistency one --timeout 100ms").0, 69);
    assert_eq!(cluster.must("dev start 2"), "n2 is running again");
    cluster.until("get color --host n2 --consistency one");

    for (line, code, text) in [
        ("dev cut 9", 3, "there is no node n9"),
        ("dev cut 1 2,9", 3, "there is no node n9"),
        ("dev cut 1 1", 1, "no link to itself"),
        ("dev slow 1 11s", 1, "at most 10s"),
        ("dev clock 1 -2h", 1, "at most 1h"),
        ("dev clock 1 90", 2, "with a unit"),
        ("dev load on --interval 0s", 1, "between 200ms and 10s"),
        ("dev load", 3, "a3 dev load on"),
    ] {
        let (found, _, stderr) = cluster.run(line);
        assert!(found == code && stderr.contains(text), "{line}: {found} {stderr}");
    }
    assert!(cluster.must("dev ls").ends_with("faults: slow n2 300ms; clock n1 +4min"));
    cluster.must("dev pause 3");
    assert_eq!(cluster.dev.interrupt(), 0);
}

#[test]
fn console_reaches_a3_dev_only_from_its_own_page_and_with_known_words() {
    let Cluster { dev: _dev, dir: _dir, port } = Cluster::start(&ONE_NODE);
    let slow = r#"{"do":"slow","node":1,"ms":5}"#;
    let long = format!("{slow}{}", " ".repeat(9000));
    for (headers, body, status, code) in [
        ("Host: devbox.local\r\n", slow, 421, "unknown-host"),
        ("Origin: http://other.test\r\n", slow, 403, "cross-site"),
        ("Sec-Fetch-Site: same-site\r\n", slow, 403, "cross-site"),
        ("", r#"{"do":"run","line":"true"}"#, 400, "bad-request"),
        ("", r#"{"do":"slow","node":1,"ms":5,"line":"true"}"#, 400, "bad-request"),
        ("", r#"{"do":"add","zone":""}"#, 400, "bad-request"),
        ("", r#"{"do":"kill","node":7}"#, 400, "bad-request"),
        ("", r#"{"do":"step","lesson":99,"step":0}"#, 400, "bad-request"),
        ("", r#"{"do":"step","lesson":1,"step":0,"line":"true"}"#, 400, "bad-request"),
        ("", &long, 413, "body-too-large"),
    ] {
        let (found, problem) = post(port, headers, body);
        assert_eq!((found, &problem["code"]), (status, &json!(code)), "{headers}{body}");
    }
    assert_eq!(snapshot(port).unwrap()["dev"]["faults"]["slow_ms"], json!([]));
    let (status, state) = post(port, "Origin: http://localhost\r\n", slow);
    assert_eq!((status, &state["faults"]["slow_ms"]), (200, &json!([[1, 5]])), "{state}");
    eventually_ok("the snapshot has the fault", || {
        let now = snapshot(port)?;
        (now["dev"]["faults"] == state["faults"]).then_some(()).ok_or(now.to_string())
    });
}

#[test]
fn console_lists_lessons_and_gets_the_result_of_a_step_at_another_node() {
    let Cluster { dev: _dev, dir: _dir, port } = Cluster::start(&THREE_NODES);
    let lessons = post(port, "", r#"{"do":"lessons"}"#).1;
    assert!(post(port, "", r#"{"do":"words"}"#).1[0]["word"].is_string());
    let (status, state) = post(port, "", r#"{"do":"step","lesson":1,"step":0}"#);
    assert_eq!((status, &state["step"]["running"]), (200, &json!(true)), "{state}");
    let report = eventually_ok("the step ends", || {
        let (_, report) = post(port + 1, "", r#"{"do":"step-result"}"#);
        if report["running"] == false { Ok(report) } else { Err(report.to_string()) }
    });
    let line = &lessons[0]["steps"][0]["commands"][0]["line"];
    assert!(line.is_string() && report["result"]["commands"][0]["line"] == *line, "{report}");
}

#[test]
fn console_runs_an_own_lesson_and_checks_a_challenge_after_a_cut_of_groups() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "# Mine\n\n    $ N=$((N + 1)); echo $((N / 3))\n    ~ 1\n").unwrap();
    let own = ["--lesson", file.path().to_str().unwrap()];
    let cluster = Cluster::start(&[&THREE_NODES[..], &own].concat());
    let run = |lesson: u8, step: u8| {
        let request = json!({"do": "step", "lesson": lesson, "step": step});
        assert_eq!(post(cluster.port, "", &request.to_string()).0, 200);
        eventually_ok("the step ends", || {
            let (_, report) = post(cluster.port, "", r#"{"do":"step-result"}"#);
            if report["running"] == false { Ok(report) } else { Err(report.to_string()) }
        })
    };
    assert_eq!(
        run(21, 0)["result"]["commands"][0]["earlier"],
        json!([{"output": "0", "tries": 2}])
    );
    assert!(run(20, 1)["error"].is_string(), "the challenge has not begun");
    assert!(run(20, 0)["since_ms"].is_u64());
    for wrong in ["1,2 2,3", "1,9 3", "1,2,3"] {
        assert_ne!(cluster.run(&format!("dev cut {wrong}")).0, 0);
    }
    assert!(!cluster.must("dev ls").contains("faults"));
    cluster.must("dev cut 1,2");
    cluster.until("put color red --host n3 --consistency one");
    assert_eq!(run(20, 1)["result"]["passed"], false);
    cluster.until("get color --host n1");
    assert_eq!(run(20, 1)["result"]["passed"], true);
    cluster.must("dev heal");
    run(20, 0);
    assert_eq!(run(20, 1)["result"]["passed"], false, "an earlier attempt does not count");
}

#[test]
fn secured_console_needs_the_token_of_an_administrator() {
    let cluster = Cluster::start(&[&ONE_NODE[..], &["--secure"]].concat());
    let admin = std::fs::read_to_string(cluster.dir.path().join("admin.token")).unwrap();
    let writer = cluster.until("token create writer --write * --host n1");
    let status = |token: &str| {
        post(cluster.port, &format!("Authorization: Bearer {}\r\n", token.trim()), r#"{"do":"ls"}"#)
            .0
    };
    assert_eq!(post(cluster.port, "", r#"{"do":"ls"}"#).0, 401);
    assert_eq!((status(&writer), status(&admin)), (403, 200));
    cluster.must("dev clock 1 +1s");
}

#[test]
fn node_that_a3_dev_did_not_start_has_nothing_of_it() {
    let (dir, port) = (tempfile::tempdir().unwrap(), free_ports());
    let mut command = Command::new(env!("CARGO_BIN_EXE_a3"));
    // The pipe only ends the node with this test.
    command.env_clear().args(["serve", "--parent-pipe", "--node-num", "1", "--data-dir"]);
    command.arg(dir.path()).args(["--http-port", &port.to_string()]);
    command.args(["--grpc-port", &(port + 1).to_string()]);
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    let mut node = command.spawn().unwrap();
    let snapshot = eventually_ok("the node listens", || snapshot(port));
    assert_eq!((&snapshot["node"], snapshot.get("dev")), (&json!("n1"), None));
    let (status, problem) = post(port, "", r#"{"do":"ls"}"#);
    assert_eq!((status, &problem["code"]), (404, &json!("no-such-page")));
    node.wait().unwrap();
}

#[test]
fn promised_zeros_are_zeros_under_every_fault() {
    let start = |interval: &str| {
        let cluster = Cluster::start(&["--load"]);
        assert!(cluster.must("dev load").contains("quorum with a condition"));
        // With the usual timeout, no conditional write succeeds on an overloaded machine.
        cluster.must(&format!("dev load on --interval {interval} --timeout 5s"));
        cluster
    };
    let Ok(minutes) = std::env::var("A3_FAULT_MINUTES") else {
        let cluster = start("200ms");
        cluster.count_for(Duration::ZERO, true);
        FAULTS.iter().for_each(|fault| cluster.suffer(fault, 0, Duration::from_secs(2)));
        return cluster.finish_load();
    };
    let time = Duration::from_secs(60) * minutes.parse::<u32>().unwrap();
    std::thread::scope(|threads| {
        for fault in FAULTS {
            threads.spawn(move || {
                // Six clusters at the usual pace would need more than two cores.
                let (cluster, mut turns) = (start("600ms"), 0);
                let end = Instant::now() + time;
                while Instant::now() < end {
                    // Short faults end before gossip reports them, and long ones after.
                    cluster.suffer(fault, turns, Duration::from_secs([2, 6, 20, 4, 12][turns % 5]));
                    turns += 1;
                }
                cluster.finish_load();
                println!("{fault:?}, {turns} times: {}\n", cluster.must("dev load"));
            });
        }
    });
}
