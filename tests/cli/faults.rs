//! Fault injection in `a3 dev`: from the CLI, from the console, and under load.
//!
//! `A3_FAULT_MINUTES=10` runs the load for ten minutes per fault, on parallel clusters.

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
use crate::support::transcript;
use crate::support::waiting::{WAIT_TIMEOUT, eventually_ok, free_ports};

const THREE_NODES: [&str; 4] = ["--nodes", "3", "--rf", "3"];
const ONE_NODE: [&str; 4] = ["--nodes", "1", "--rf", "1"];
/// The commands that inject each fault, used in rotation. `N` is a node, and `M` the next one.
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
        let dir = tempfile::tempdir().unwrap();
        let port = free_ports();
        Self { dev: Dev::start_exactly(dir.path(), port, options), dir, port }
    }

    /// Runs a command line for this cluster.
    fn run(&self, line: &str) -> (i32, String, String) {
        let mut command = a3(&line.split(' ').collect::<Vec<_>>());
        code_and_output(command.env("A3_DEV_DIR", self.dir.path()).output().unwrap())
    }

    fn run_ok(&self, line: &str) -> String {
        let (code, stdout, stderr) = self.run(line);
        assert_eq!(code, 0, "{line}: {stderr}");
        stdout.trim_end().to_owned()
    }

    /// Retries a command until it succeeds, since a stalled node can make it fail temporarily.
    fn run_until_ok(&self, line: &str) -> String {
        eventually_ok(line, || match self.run(line) {
            (0, stdout, _) => Ok(stdout),
            (_, _, stderr) => Err(stderr),
        })
    }

    /// Returns the statistics of the five increment strategies, after checking their guarantees.
    fn strategies(&self) -> [Value; 5] {
        let mut report: Value = serde_json::from_str(&self.run_ok("dev load -o json")).unwrap();
        let strategies: [Value; 5] = serde_json::from_value(report["ways"].take()).unwrap();

        let [_, quorum, linearizable, conditional, add] = &strategies;
        let zeros =
            [&quorum["old"], &linearizable["old"], &conditional["old"], &conditional["lost"]];
        let are_zero = zeros.iter().all(|zero| **zero == 0) && add["lost"] == 0;
        assert!(are_zero, "{}", self.run_ok("dev load --cases"));
        strategies
    }

    fn wait_for_stats(&self, what: &str, is_true: impl Fn(&[Value; 5]) -> bool) {
        eventually_ok(what, || match is_true(&self.strategies()) {
            true => Ok(()),
            false => Err(self.run_ok("dev load --cases")),
        });
    }

    /// Keeps checking the guarantees for `time`, and optionally until the conditional counter
    /// grows.
    fn count_for(&self, time: Duration, must_grow: bool) {
        let end = Instant::now() + time;
        let before = number(&self.strategies()[3]["acknowledged"]);
        self.wait_for_stats("the clients count", |strategies| {
            Instant::now() >= end && (!must_grow || number(&strategies[3]["acknowledged"]) > before)
        });
    }

    /// Injects a fault, runs the load for `time`, and heals the fault.
    fn run_under_fault(&self, fault: &[&str], round: usize, time: Duration) {
        let [node, next] = [round + 2, round].map(|number| (number % 3 + 1).to_string());
        let command = fault[round % fault.len()].replace('N', &node).replace('M', &next);
        self.run_ok(&format!("dev {command}"));
        self.count_for(time, false);

        if command == "cut 3" {
            self.wait_for_stats("the cut shows", |[one, others @ ..]| {
                let is_at_n3 = |pair: &Value| pair[0] == 3;
                let refuses = |strategy: &Value| {
                    strategy["refused_at"].as_array().unwrap().iter().any(is_at_n3)
                };
                number(&one["old"]) > 0 && others.iter().all(refuses)
            });
        }

        self.run_ok("dev heal");
        self.count_for(time / 2, true);
    }

    /// Checks that unconditional increments were lost, and that the load's tallies match the store.
    fn finish_load(&self) {
        self.wait_for_stats("additions are lost", |[plain @ .., _, _]| {
            let has_case = |strategy: &Value| strategy["last_lost"].as_array().unwrap().len() == 4;
            plain.iter().all(|strategy| number(&strategy["lost"]) > 0 && has_case(strategy))
        });

        self.run_ok("dev load off");
        for index in [3, 4] {
            eventually_ok("the counter has each acknowledged addition, and no refused one", || {
                let strategy = &self.strategies()[index];
                let key = strategy["key"].as_str().unwrap();
                let value =
                    self.run_until_ok(&format!("get {key} --host n1 --consistency linearizable"));
                let count: u64 = value.split(' ').next().unwrap().parse().unwrap();
                let acknowledged = number(&strategy["acknowledged"]);
                assert!(count >= acknowledged, "{value}: {strategy}");
                // The last writes may still be in progress.
                (count <= acknowledged + number(&strategy["unknown"])).then_some(()).ok_or(value)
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
    stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    let host = if headers.contains("Host:") { "" } else { "Host: localhost\r\n" };
    let head = format!("{line} HTTP/1.1\r\n{host}{headers}Connection: close\r\n");
    stream.write_all(format!("{head}Content-Length: {}\r\n\r\n{body}", body.len()).as_bytes())?;
    Ok(stream)
}

/// Returns the status and the body of the response to `POST /dev`.
fn post(port: u16, headers: &str, body: &str) -> (u16, Value) {
    let mut response = String::new();
    open(port, "POST /dev", headers, body).unwrap().read_to_string(&mut response).unwrap();
    transcript::record(&format!("POST /dev {body}"), response.as_bytes());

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
fn each_fault_takes_effect_and_can_be_healed() {
    let cluster = Cluster::start(&THREE_NODES);
    let version = |line: &str| {
        let receipt: Value = serde_json::from_str(&cluster.run_until_ok(line)).unwrap();
        receipt["version"].as_str().unwrap().parse::<Version>().unwrap()
    };
    let blue = version("put color blue --host n1 --consistency all -o json");

    assert_eq!(cluster.run_ok("dev cut 3"), "n3 is cut off from all other nodes");
    cluster.run_until_ok("put color green --host n1");
    assert_eq!(cluster.run_until_ok("get color --host n3 --consistency one"), "blue");
    eventually_ok("n3 refuses", || match cluster.run("put color red --host n3 --timeout 1s") {
        (69, _, stderr) if stderr.contains("nothing was written") => Ok(()),
        (69, _, stderr) => Err(stderr),
        other => panic!("{other:?}"),
    });

    // A partition survives the node's restart.
    assert_eq!(cluster.run_ok("dev kill n3"), "n3 was killed");
    cluster.run_ok("dev start 3");
    assert_eq!(cluster.run("get color --host n3 --timeout 1s").0, 69);

    assert_eq!(cluster.run_ok("dev heal 3 1"), "n3 can reach n1 again");
    assert!(cluster.run_ok("dev ls").ends_with("faults: cut n2 n3"));
    cluster.run_until_ok("get color --host n3 --timeout 1s");

    assert_eq!(cluster.run_ok("dev heal"), "all faults are healed");
    cluster.run_ok("dev slow 2 300ms");
    let started_at = Instant::now();
    cluster.run_until_ok("put shape round --host n1 --consistency all --timeout 20s");
    assert!(started_at.elapsed() >= Duration::from_millis(600));

    assert_eq!(cluster.run_ok("dev clock 1 +4min"), "the clock of n1 is 4min ahead");
    assert!(version("put shape flat --host n1 -o json").hlc.ms() >= blue.hlc.ms() + 240_000);

    assert_eq!(cluster.run_ok("dev pause 2"), "n2 is paused");
    assert_eq!(cluster.run("get color --host n2 --consistency one --timeout 100ms").0, 69);
    assert_eq!(cluster.run_ok("dev start 2"), "n2 is running again");
    cluster.run_until_ok("get color --host n2 --consistency one");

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
        assert_eq!(found, code, "{line}: {found} {stderr}");
        assert!(stderr.contains(text), "{line}: {found} {stderr}");
    }

    assert!(cluster.run_ok("dev ls").ends_with("faults: slow n2 300ms; clock n1 +4min"));
    cluster.run_ok("dev pause 3");
    assert_eq!(cluster.dev.interrupt(), 0);
}

#[test]
fn dev_endpoint_accepts_only_known_commands_from_the_same_origin() {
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
    assert!(line.is_string(), "{report}");
    assert!(report["result"]["commands"][0]["line"] == *line, "{report}");
}

#[test]
fn console_runs_a_custom_lesson_and_checks_a_challenge_after_a_partition() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "# Mine\n\n    $ N=$((N + 1)); echo $((N / 3))\n    ~ 1\n").unwrap();
    let own = ["--lesson", file.path().to_str().unwrap()];
    let cluster = Cluster::start(&[&THREE_NODES[..], &own].concat());

    let run = |lesson: u8, step: u8| {
        let run = &post(cluster.port, "", r#"{"do":"ls"}"#).1["lesson_run"];
        let request = json!({"do": "step", "lesson": lesson, "step": step, "run": run});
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
    let (status, _) = post(cluster.port, "", r#"{"do":"step","lesson":20,"step":1}"#);
    assert_eq!(status, 400, "the challenge has not begun");
    assert!(run(20, 0)["since_ms"].is_u64());

    for wrong in ["1,2 2,3", "1,9 3", "1,2,3"] {
        assert_ne!(cluster.run(&format!("dev cut {wrong}")).0, 0);
    }
    assert!(!cluster.run_ok("dev ls").contains("faults"));

    cluster.run_ok("dev cut 1,2");
    cluster.run_until_ok("put color red --host n3 --consistency one");
    assert_eq!(run(20, 1)["result"]["passed"], false);
    cluster.run_until_ok("get color --host n1");
    assert_eq!(run(20, 1)["result"]["passed"], true);

    cluster.run_ok("dev heal");
    run(20, 0);
    assert_eq!(run(20, 1)["result"]["passed"], false, "an earlier attempt does not count");
}

#[test]
fn new_run_cancels_the_running_step_and_refuses_steps_of_the_old_run() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "# Mine\n\n    $ true\n\nNext.\n\n    $ echo no\n    ~ never\n").unwrap();
    let own = ["--lesson", file.path().to_str().unwrap()];
    let cluster = Cluster::start(&[&THREE_NODES[..], &own].concat());
    let ask = |request: Value| post(cluster.port, "", &request.to_string());
    let begin = || {
        let (status, state) = ask(json!({"do": "step", "lesson": 21, "step": 0}));
        assert_eq!(status, 200, "{state}");
        eventually_ok("the first step passes", || {
            let (_, report) = ask(json!({"do": "step-result"}));
            (report["result"]["passed"] == true).then_some(()).ok_or(report.to_string())
        });
        state["step"]["run"].clone()
    };
    let second_step = |run| ask(json!({"do": "step", "lesson": 21, "step": 1, "run": run})).0;

    let old = begin();
    assert_eq!(second_step(&old), 200);
    assert_eq!(second_step(&old), 400, "the step is already running");

    let new = begin();
    assert_eq!(second_step(&old), 400);
    assert_eq!(ask(json!({"do": "end-lesson", "run": old})).0, 400);
    assert_eq!(second_step(&new), 200);
    assert_eq!(ask(json!({"do": "step-result"})).1["earlier"][0]["result"]["passed"], true);
}

#[test]
fn secured_console_needs_the_token_of_an_administrator() {
    let cluster = Cluster::start(&[&ONE_NODE[..], &["--secure"]].concat());
    let admin = std::fs::read_to_string(cluster.dir.path().join("admin.token")).unwrap();
    let writer = cluster.run_until_ok("token create writer --write * --host n1");
    let status = |token: &str| {
        post(cluster.port, &format!("Authorization: Bearer {}\r\n", token.trim()), r#"{"do":"ls"}"#)
            .0
    };

    assert_eq!(post(cluster.port, "", r#"{"do":"ls"}"#).0, 401);
    assert_eq!((status(&writer), status(&admin)), (403, 200));
    cluster.run_ok("dev clock 1 +1s");
}

#[test]
fn dev_endpoint_is_absent_unless_a3_dev_started_the_node() {
    let dir = tempfile::tempdir().unwrap();
    let port = free_ports();
    let mut command = Command::new(env!("CARGO_BIN_EXE_a3"));
    // The pipe is only there to make the node exit along with this test.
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
fn promised_zeros_hold_under_every_fault() {
    let start = |interval: &str| {
        let cluster = Cluster::start(&["--load"]);
        assert!(cluster.run_ok("dev load").contains("quorum with a condition"));
        // With the default timeout, no conditional write succeeds on an overloaded machine.
        cluster.run_ok(&format!("dev load on --interval {interval} --timeout 5s"));
        cluster
    };

    let Ok(minutes) = std::env::var("A3_FAULT_MINUTES") else {
        let cluster = start("200ms");
        cluster.count_for(Duration::ZERO, true);
        for fault in FAULTS {
            cluster.run_under_fault(fault, 0, Duration::from_secs(2));
        }
        return cluster.finish_load();
    };

    let time = Duration::from_secs(60) * minutes.parse::<u32>().unwrap();
    std::thread::scope(|threads| {
        for fault in FAULTS {
            threads.spawn(move || {
                // Six clusters at the default rate would need more than two cores.
                let cluster = start("600ms");
                let mut rounds = 0;
                let end = Instant::now() + time;
                while Instant::now() < end {
                    // Short faults end before gossip reports them, and long ones after.
                    cluster.run_under_fault(
                        fault,
                        rounds,
                        Duration::from_secs([2, 6, 20, 4, 12][rounds % 5]),
                    );
                    rounds += 1;
                }
                cluster.finish_load();
                println!("{fault:?}, {rounds} times: {}\n", cluster.run_ok("dev load"));
            });
        }
    });
}
