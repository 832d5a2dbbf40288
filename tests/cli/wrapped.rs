//! `a3 dev -- COMMAND`, and the ways in which an application's tests use its cluster.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use regex::Regex;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tempfile::TempDir;

use super::{a3, code_and_output, run};
use crate::support::machine::{REQUEST_TIMEOUT, reserve_capacity};
use crate::support::transcript;
use crate::support::waiting::{WAIT_TIMEOUT, eventually_ok};

/// A script that runs until its stdin is closed, and then fails.
const WAIT_THEN_FAIL: &str = "ready; read line; exit 7";

/// A shell script that runs under `a3 dev`. It must call `ready` before printing anything.
struct Wrapped {
    process: Child,
    stdout: BufReader<ChildStdout>,
    home: TempDir,
    dir: String,
    hosts: Vec<String>,
}

impl Wrapped {
    fn start(options: &[&str], variables: &[(&str, &str)], script: &str) -> Self {
        reserve_capacity();

        let home = tempfile::tempdir().unwrap();
        let program = Path::new(env!("CARGO_BIN_EXE_a3"));
        let mut command = Command::new(program);
        command.env_clear().env("TMPDIR", home.path()).env("REQUEST_TIMEOUT", REQUEST_TIMEOUT);
        command.env("PATH", format!("{}:/usr/bin:/bin", program.parent().unwrap().display()));
        command.envs(variables.iter().copied()).arg("dev").args(options).args(["--", "sh", "-c"]);
        command.arg(format!("ready() {{ echo $A3_HOST $A3_DEV_DIR; }}; {script}"));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut process = command.process_group(0).spawn().unwrap();

        let mut stdout = BufReader::new(process.stdout.take().unwrap());
        let line = (&mut stdout).lines().next().unwrap().unwrap();
        let (hosts, dir) = line.split_once(' ').unwrap();
        let hosts = hosts.split(',').map(|url| url.split_once("://").unwrap().1.into()).collect();
        Self { process, stdout, home, dir: dir.into(), hosts }
    }

    /// Runs a command that must succeed without a warning.
    fn a3(&self, line: &str) -> String {
        let mut command = a3(&line.split(' ').collect::<Vec<_>>());
        let (code, stdout, stderr) =
            code_and_output(command.env("A3_DEV_DIR", &self.dir).output().unwrap());
        assert_eq!((code, &*without_progress_notes(&stderr)), (0, ""), "{line}");
        stdout
    }

    fn faults(&self) -> String {
        self.a3("dev ls").split_once("faults: ").unwrap_or_default().1.trim().to_owned()
    }

    /// Sends a request, and returns the raw response.
    fn send(&self, node: usize, line: &str, headers: &str, body: &str) -> String {
        let host = &self.hosts[node - 1];
        let length = body.len();
        let mut stream = TcpStream::connect(host).unwrap();
        let mut response = String::new();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let head = format!("Host: {host}\r\nConnection: close\r\nContent-Length: {length}");
        stream
            .write_all(format!("{line} HTTP/1.1\r\n{head}\r\n{headers}\r\n{body}").as_bytes())
            .unwrap();
        stream.read_to_string(&mut response).unwrap();

        transcript::record(line, response.as_bytes());
        response
    }

    /// Returns the exit code, the rest of stdout, and stderr. Checks that no file is left.
    fn finish(mut self) -> (i32, String, String) {
        let (code, mut stdout, stderr) = code_and_output(self.process.wait_with_output().unwrap());
        self.stdout.read_to_string(&mut stdout).unwrap();
        assert_eq!(self.home.path().read_dir().unwrap().count(), 0, "{stderr}");
        (code, stdout, without_progress_notes(&stderr))
    }
}

/// Removes the notes in which `a3 dev` explains a slow start, along with their indented details.
fn without_progress_notes(stderr: &str) -> String {
    let note = Regex::new(r"(?m)^still waiting for n\d+: .*\n(  .*\n)*").unwrap();
    note.replace_all(stderr, "").into_owned()
}

#[test]
fn command_gets_a_ready_cluster_that_others_do_not_find() {
    let inherited = [
        ("A3_TOKEN", "x"),
        ("A3_CA_FILE", "x"),
        ("CLUSTER_CA", "x"),
        ("A3_DEV_DIR", "x"),
        ("DEFAULT_TTL", "k=1h"),
    ];
    let dev = Wrapped::start(&[], &inherited, "ready; cat; echo .$A3_TOKEN$A3_CA_FILE$CLUSTER_CA");

    for node in 1..=3 {
        let response = dev.send(node, "PATCH /kv/k?add=1", "", "");
        assert!(response.contains("a3-expires-at"), "{response}");
    }

    let outsider = a3(&["dev", "kill", "2"]).env("TMPDIR", dev.home.path()).output().unwrap();
    assert_eq!(outsider.status.code(), Some(69));

    dev.a3("health --ready");
    dev.a3("dev kill 1");
    assert_eq!(dev.a3("add k"), "4\n");
    dev.a3("dev heal");
    assert!(dev.send(1, "GET /kv/k", "", "").ends_with('4'), "n1 has its port again");

    let dir = dev.dir.clone();
    assert_eq!(dev.finish(), (0, ".\n".into(), String::new()));
    let (code, _, stderr) =
        code_and_output(a3(&["get", "k"]).env("A3_DEV_DIR", dir).output().unwrap());
    assert_eq!(code, 69, "{stderr}");
    assert!(stderr.contains("unset A3_DEV_DIR"), "{stderr}");
}

#[test]
fn secured_cluster_gives_the_command_its_token_and_certificate() {
    let script = "ready; a3 add k && unset CLUSTER_CA && a3 add k";
    let dev = Wrapped::start(&["--nodes=1", "--secure"], &[("A3_TOKEN", "x")], script);
    assert_eq!(dev.finish(), (0, "1\n2\n".into(), String::new()));
}

#[test]
fn exit_codes_are_those_of_a_shell() {
    for (words, wanted, text) in [
        (&["--", "/nowhere"][..], 127, "cannot run /nowhere: command not found"),
        (&["--", "/"], 126, "cannot run /: Permission denied"),
        (&["--", "/bin/sh", "-c", "kill -9 $$"], 137, "/bin/sh was killed by signal 9"),
        (&["--rf=2", "--", "/bin/sh"], 2, "--rf 2 needs at least 2 nodes"),
    ] {
        let (code, _, stderr) = run(&[&["dev", "--nodes=1"], words].concat());
        assert_eq!(code, wanted, "{code} {stderr}");
        assert!(stderr.contains(text), "{code} {stderr}");
    }

    assert!(run(&["dev", "pytest"]).2.contains("a3 dev -- pytest"));
    assert!(run(&["dev", "restart"]).2.contains("a3 dev stop NODE"));
}

#[test]
fn signal_reaches_the_command_once_while_the_cluster_serves() {
    // A duplicate signal would arrive during the sleep and increment the key again.
    let script = "trap 'a3 add k' INT TERM; ready; read line; sleep 1; exit 3";
    for send in [kill_process, kill_process_group] {
        for signal in [Signal::INT, Signal::TERM] {
            let mut dev = Wrapped::start(&["--nodes=1"], &[], script);
            // This also gives the shell time to reach `read`.
            dev.a3("put k 0");
            send(Pid::from_child(&dev.process), signal).unwrap();
            dev.stdout.fill_buf().unwrap();
            assert_eq!(dev.finish(), (3, "1\n".into(), String::new()));
        }
    }
}

#[test]
fn killed_dev_leaves_no_command_no_node_and_no_file() {
    for send in [kill_process, kill_process_group] {
        let mut dev = Wrapped::start(&[], &[("DEBUG_LOG", "true")], "trap '' TERM; ready; read x");
        drop(dev.process.stderr.take());
        dev.a3("dev freeze 2");
        dev.a3("put k v");
        dev.a3("dev pause 1");

        send(Pid::from_child(&dev.process), Signal::KILL).unwrap();
        eventually_ok("the cleanup", || {
            if Path::new(&dev.dir).exists() { Err(dev.dir.clone()) } else { Ok(()) }
        });
        assert_eq!(dev.stdout.read(&mut [0]).unwrap(), 0, "the command has ended");
        assert!(dev.hosts.iter().all(|host| TcpStream::connect(host).is_err()));
        dev.process.wait().unwrap();
    }
}

#[test]
fn drop_loses_the_response_to_one_applied_write() {
    let dev = Wrapped::start(&[], &[], WAIT_THEN_FAIL);
    dev.a3("dev drop");
    dev.a3("dev load on");
    eventually_ok("a write of the load", || {
        Some(dev.a3("ls")).filter(|keys| keys.contains("quorum")).ok_or(String::new())
    });
    dev.a3("dev load off");

    for (line, headers, body, status) in [
        ("GET /kv/k", "", "", 404),
        ("POST /batch", "", r#"{"ops":[{"op":"get","key":"k"}]}"#, 200),
        ("POST /import?dry_run=true", "", r#"{"key":"k","value":"1"}"#, 200),
        ("POST /dev", "", r#"{"do":"ls"}"#, 200),
        ("PUT /kv/k", "If-Match: *\r\n", "1", 412),
    ] {
        let response = dev.send(1, line, headers, body);
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{line}: {response}");
    }
    assert_eq!(dev.faults(), "drop n1; drop n2; drop n3");

    assert_eq!(dev.send(1, "PATCH /kv/k?add=1", "", ""), "");
    assert!(dev.send(1, "PATCH /kv/k?add=1", "", "").contains(r#""value":2"#));
    assert_eq!(dev.send(2, "POST /batch", "", r#"{"ops":[{"op":"delete","key":"j"}]}"#), "");
    assert_eq!(dev.faults(), "drop n3");

    dev.a3("dev heal");
    assert!(dev.send(3, "PATCH /kv/k?add=1", "", "").contains(r#""value":3"#));

    let (code, _, report) = dev.finish();
    let (logs, faults) = report.split_once("sh exited with code 7").unwrap();
    assert_eq!(code, 7, "{report}");
    assert!(logs.contains("\n  n3 2"), "{report}");
    let faults = faults.lines().skip(1).filter_map(|line| line.split_whitespace().nth(1));
    assert_eq!(faults.collect::<Vec<_>>(), ["drop", "n1", "n2", "heal"]);
}

#[test]
fn faults_of_a_node_are_healed_one_by_one() {
    let dev = Wrapped::start(&[], &[], WAIT_THEN_FAIL);
    let faults = ["cut n1 n2,n3", "slow n1 10ms", "clock n1 +1s", "freeze n1", "drop n1"];
    for line in faults.iter().chain(&["pause 1", "heal 1 --only kill", "heal 1 --only fill"]) {
        dev.a3(&format!("dev {line}"));
    }
    assert!(dev.a3("dev ls").contains("paused"));

    dev.a3("dev kill 1");
    dev.a3("dev heal 1 --only pause");
    assert!(dev.a3("dev ls").contains("stopped"));
    dev.a3("dev heal 1 --only kill");
    assert!(!dev.a3("dev ls").contains("stopped"));

    for (at, fault) in faults.iter().enumerate() {
        assert_eq!(dev.faults(), faults[at..].join("; "));
        dev.a3(&format!("dev heal 1 --only {}", fault.split(' ').next().unwrap()));
    }
    assert_eq!(dev.faults(), "");
    dev.finish();
}

#[test]
fn chaos_heals_each_fault_before_the_next() {
    let mut dev = Wrapped::start(&["--chaos", "7"], &[], WAIT_THEN_FAIL);
    let stderr = BufReader::new(dev.process.stderr.as_mut().unwrap());
    // A slow start prints progress notes first.
    let lines = stderr.lines().map(Result::unwrap).skip_while(|line| !line.contains("--chaos"));
    let lines: Vec<String> = lines.take(3).collect();
    let report = dev.finish().2;

    assert!(lines[0].ends_with("--chaos 7"), "{lines:?}");
    assert!(report.ends_with("--chaos 7\n"), "{report}");
    let faults = report.split_once("fault history").unwrap().1.lines().skip(1);
    let faults: Vec<&str> = faults.map(|line| line.trim().split_once(' ').unwrap().1).collect();
    assert!(lines[1].contains(faults[0]), "{lines:?} {report}");
    assert!(lines[2].contains(faults[2]), "{lines:?} {report}");
    assert!(faults[1].starts_with("heal"), "{report}");
}

#[test]
fn logs_and_the_terminal_show_events_and_refused_pages() {
    let settings = [("DEBUG_LOG", "true"), ("CORS_ORIGINS", "http://localhost:1")];
    let mut dev = Wrapped::start(&["--nodes=1"], &settings, "ready; exec a3 dev logs");
    let from = |port: u8| {
        let requested_headers = "Access-Control-Request-Headers: a3-route,idempotency-key";
        dev.send(
            1,
            "OPTIONS /kv/k",
            &format!("Origin: http://localhost:{port}\r\n{requested_headers}\r\n"),
            "",
        )
    };

    let allowed = [1, 2, 2].map(|port| from(port).contains("access-control-allow-origin"));
    assert_eq!(allowed, [true, false, false]);
    assert!(from(1).contains("access-control-allow-headers: a3-route,idempotency-key"));

    dev.a3("put color blue");
    assert!((&mut dev.stdout).lines().any(|line| line.unwrap().contains("key=color")));
    let advice = "CORS_ORIGINS=http://localhost:1,http://localhost:2 a3 dev";
    assert!(dev.a3("dev logs --no-follow").contains(advice));
    assert_eq!(dev.a3("dev logs 1 --lines 2 --no-follow").lines().count(), 2);

    kill_process(Pid::from_child(&dev.process), Signal::TERM).unwrap();
    let (code, _, stderr) = dev.finish();
    assert!(stderr.contains(advice), "{stderr}");
    assert!(stderr.contains("key=color"), "{stderr}");
    assert_eq!((code, stderr.matches("CORS_ORIGINS").count()), (143, 1), "{stderr}");
}
