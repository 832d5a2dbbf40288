//! Runs `a3 dev` with a real cluster, and stops, starts and adds nodes.

use std::io::{BufRead as _, BufReader};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use super::{a3, code_and_output, run};
use crate::support::machine::{REQUEST_TIMEOUT, reserve_capacity};
use crate::support::waiting::free_ports;

/// An `a3 dev` process. Its nodes exit along with it, even if it is killed.
pub(super) struct Dev(Child);

impl Dev {
    /// Starts a cluster of one node in this directory, and waits until it is ready.
    pub(super) fn start(dir: &Path, port: u16) -> Self {
        Self::start_with(dir, port, &[])
    }

    fn start_with(dir: &Path, port: u16, options: &[&str]) -> Self {
        Self::start_exactly(dir, port, &[&["--nodes", "1", "--rf", "1"], options].concat())
    }

    /// Like [`Self::start_with`], but does not default to a single node.
    pub(super) fn start_exactly(dir: &Path, port: u16, options: &[&str]) -> Self {
        let mesh = format!("--mesh-base-port={}", port + 8);
        Self::start_with_any_mesh(dir, port, &[options, &[&mesh]].concat())
    }

    fn start_with_any_mesh(dir: &Path, port: u16, options: &[&str]) -> Self {
        reserve_capacity();

        let mut command = Command::new(env!("CARGO_BIN_EXE_a3"));
        // The CA of another cluster must have no effect.
        command.env_clear().env("CLUSTER_CA", "/nowhere.pem");
        command.env("REQUEST_TIMEOUT", REQUEST_TIMEOUT);
        command.args(["dev", "--dir"]).arg(dir).args(options);
        command.arg(format!("--base-port={port}"));

        let log = tempfile::NamedTempFile::new().unwrap();
        command.stdout(Stdio::piped()).stderr(log.reopen().unwrap());
        let mut dev = Self(command.spawn().unwrap());

        let mut lines = BufReader::new(dev.0.stdout.as_mut().unwrap()).lines();
        let is_ready = lines.any(|line| line.unwrap().starts_with("Ctrl-C stops"));
        assert!(is_ready, "{}", std::fs::read_to_string(&log).unwrap());
        dev
    }

    /// Sends Ctrl-C, and returns the exit code.
    pub(super) fn interrupt(mut self) -> i32 {
        let pid = Pid::from_raw(i32::try_from(self.0.id()).unwrap()).unwrap();
        kill_process(pid, Signal::INT).unwrap();
        // Drain stdout, so that the process does not block on a full pipe.
        std::io::copy(&mut self.0.stdout.take().unwrap(), &mut std::io::sink()).unwrap();
        self.0.wait().unwrap().code().unwrap()
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the output of `a3 dev ls`: the number, process id and state of each node.
fn listed(dir: &str) -> Vec<(u64, Option<u64>, String)> {
    let (code, stdout, stderr) = run(&["dev", "ls", "-o", "json", "--dir", dir]);
    assert_eq!(code, 0, "{stderr}");
    let rows: Vec<serde_json::Value> = serde_json::from_str(&stdout).unwrap();
    let row = |row: &serde_json::Value| {
        (
            row["node"].as_u64().unwrap(),
            row["pid"].as_u64(),
            row["state"].as_str().unwrap().to_owned(),
        )
    };
    rows.iter().map(row).collect()
}

#[test]
fn nodes_are_stopped_started_and_added_while_dev_runs() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path().to_str().unwrap();
    let port = free_ports();
    let dev = Dev::start(temporary.path(), port);
    let run_command = |arguments: &[&str]| run(&[&["dev"], arguments, &["--dir", dir]].concat());

    assert!(
        matches!(&listed(dir)[..], [(1, Some(_), state)] if state == "running"),
        "{:?}",
        listed(dir)
    );

    let other = free_ports();
    let ports = ["--base-port", &other.to_string(), "--mesh-base-port", &(other + 8).to_string()];
    let (code, _, stderr) = run_command(&[&["--nodes", "1"], &ports[..]].concat());
    assert_eq!((code, stderr), (1, format!("a3: another a3 dev is running in {dir}\n")));

    for stop_command in [&["stop", "1"][..], &["stop", "n1", "--kill"]] {
        assert_eq!(run_command(stop_command), (0, "n1 has stopped\n".into(), String::new()));
        assert_eq!(listed(dir), [(1, None, "stopped".into())]);
        assert_eq!(run_command(stop_command), (1, String::new(), "a3: n1 is not running\n".into()));

        let (code, stdout, stderr) = run_command(&["start", "1"]);
        assert_eq!(code, 0, "{stdout}{stderr}");
        assert!(
            stdout.contains(&format!("http://127.0.0.1:{port}/swagger-ui/")),
            "{stdout}{stderr}"
        );
        assert!(run_command(&["start", "1"]).2.contains("n1 is already running"));
    }

    let (code, _, stderr) = run_command(&["stop", "9"]);
    assert_eq!(code, 3, "{stderr}");
    assert!(stderr.contains("there is no node n9"), "{stderr}");

    // The REST port of n2 is in use, so the new node gets the next number.
    let _taken = TcpListener::bind(("127.0.0.1", port + 1)).unwrap();
    let (code, stdout, stderr) = run_command(&["add", "--zone", "b"]);
    assert_eq!(code, 0, "{stderr}");
    assert!(stdout.contains(&format!("http://127.0.0.1:{}/", port + 2)), "{stdout}");
    assert!(stderr.starts_with("one of n2's ports is in use, so the new node is n3"), "{stderr}");
    assert_eq!(listed(dir).iter().map(|row| row.0).collect::<Vec<_>>(), [1, 3]);

    assert_eq!(dev.interrupt(), 0);
    let (code, _, stderr) = run_command(&["ls"]);
    assert_eq!(code, 69, "{stderr}");
    assert!(stderr.contains("a3 dev is not running in"), "{stderr}");
    assert!(TcpListener::bind(("127.0.0.1", port)).is_ok(), "the nodes end with `a3 dev`");
}

#[test]
fn mesh_ports_in_use_are_replaced_by_free_ones() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path().to_str().unwrap();
    let port = free_ports();
    let run_ok = |arguments: &[&str]| {
        let (code, stdout, stderr) =
            code_and_output(a3(arguments).env("A3_DEV_DIR", dir).output().unwrap());
        assert_eq!(code, 0, "{arguments:?}: {stderr}");
        stdout
    };

    // If binding fails, the port is in use anyway.
    let _taken = [1, 2].map(|n| TcpListener::bind(("127.0.0.1", port + n + 42_050)));
    let dev = Dev::start_with_any_mesh(temporary.path(), port, &["--nodes", "2"]);
    assert!(run_ok(&["dev", "add"]).contains("\nn3 "));

    let rows: serde_json::Value = serde_json::from_str(&run_ok(&["dev", "ls", "-ojson"])).unwrap();
    run_ok(&["dev", "kill", "1"]);
    let _taken_meanwhile = TcpListener::bind(rows[0]["mesh"].as_str().unwrap());
    run_ok(&["dev", "heal"]);
    run_ok(&["health", "--wait=60s", "--host", "n2"]);
    assert_eq!(dev.interrupt(), 0);

    // All three nodes now listen on ports that differ from those in the topology.
    let dev = Dev::start_with_any_mesh(temporary.path(), port, &["--nodes", "2"]);
    run_ok(&["health", "--wait=60s", "--host", "n1"]);
    assert_eq!(dev.interrupt(), 0);
}

#[test]
fn node_without_its_database_is_not_listed_as_left() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path().to_str().unwrap();
    let _dev = Dev::start(temporary.path(), free_ports());

    assert_eq!(run(&["dev", "stop", "1", "--dir", dir]).0, 0);
    std::fs::remove_file(temporary.path().join("node1/a3.db")).unwrap();

    let (code, _, stderr) = run(&["dev", "start", "1", "--dir", dir]);
    assert_eq!(code, 1, "{stderr}");
    assert!(stderr.contains("database"), "{stderr}");
    assert_eq!(listed(dir), [(1, None, "exited with code 78".into())]);
}

#[test]
fn single_running_cluster_is_found_without_its_directory() {
    let temporary = tempfile::tempdir().unwrap();
    let run_command = |arguments: &[&str]| {
        code_and_output(a3(arguments).env("TMPDIR", temporary.path()).output().unwrap())
    };
    let (code, _, stderr) = run_command(&["dev", "ls"]);
    assert_eq!(code, 69, "{stderr}");
    assert!(stderr.contains("start it in another terminal"), "{stderr}");

    let [first, second] = ["a3-dev-1", "a3-dev-2"].map(|name| temporary.path().join(name));
    std::fs::create_dir(&first).unwrap();
    std::fs::create_dir(&second).unwrap();
    let dev = Dev::start(&second, free_ports());
    assert_eq!(run_command(&["dev", "ls"]).0, 0);
    let (code, _, stderr) = run_command(&["put", "name", "anas", "--host", "n1"]);
    assert_eq!(code, 0, "n1 is a node of the cluster: {stderr}");

    let other = Dev::start(&first, free_ports());
    let (code, _, stderr) = run_command(&["dev", "ls"]);
    assert_eq!(code, 2, "{stderr}");
    assert!(stderr.contains(first.to_str().unwrap()), "{stderr}");
    assert_eq!((dev.interrupt(), other.interrupt()), (0, 0));
}

#[test]
fn secured_cluster_stays_secured_and_is_used_with_its_files() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path().to_str().unwrap();
    let port = free_ports();
    let host = format!("127.0.0.1:{port}");
    let put = |variables: &[(&str, String)]| {
        let mut command = a3(&["put", "name", "anas", "--host", &host]);
        code_and_output(command.envs(variables.iter().cloned()).output().unwrap())
    };

    for options in [&["--secure"][..], &[]] {
        let dev = Dev::start_with(temporary.path(), port, options);
        let (code, _, stderr) = put(&[]);
        assert_eq!(code, 1, "{code}: {stderr}");
        assert!(stderr.contains("requires an access token"), "{code}: {stderr}");

        let (code, _, stderr) = put(&[("CLUSTER_CA", format!("{dir}/cluster.pem"))]);
        assert_eq!(code, 0, "{stderr}");
        let token = std::fs::read_to_string(temporary.path().join("admin.token")).unwrap();
        let (code, _, stderr) = put(&[("A3_TOKEN", token)]);
        assert_eq!(code, 0, "{stderr}");

        assert_eq!(run(&["dev", "stop", "1", "--dir", dir]).0, 0);
        let (code, _, stderr) = run(&["dev", "start", "1", "--dir", dir]);
        assert_eq!((code, dev.interrupt()), (0, 0), "{stderr}");
    }

    for secret in ["cluster.pem", "admin.token", "curl.conf"] {
        let mode = temporary.path().join(secret).metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{secret}");
    }

    std::fs::remove_file(temporary.path().join("cluster.pem")).unwrap();
    let ports = [format!("--base-port={port}"), format!("--mesh-base-port={}", port + 8)];
    let (code, _, stderr) =
        run(&["dev", "--dir", dir, &ports[0], &ports[1], "--", "/usr/bin/true"]);
    assert_eq!(code, 78, "{stderr}");
    assert!(stderr.contains("cluster.pem is missing"), "{stderr}");
}

#[test]
fn directory_alone_determines_the_nodes_of_an_existing_cluster() {
    for count in [1, 4] {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path().to_str().unwrap();
        let port = free_ports();

        for options in [&["--nodes", &count.to_string()][..], &[], &["--nodes", "1"]] {
            let dev = Dev::start_exactly(temporary.path(), port, options);
            assert_eq!(listed(dir).len(), count, "{options:?}");
            assert_eq!(dev.interrupt(), 0);
        }
    }
}

#[test]
fn ignored_replication_factor_is_reported_with_an_alternative() {
    reserve_capacity();
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().to_str().unwrap();
    let stderr_with_rf = |rf| {
        let (code, _, stderr) =
            run(&["dev", "--dir", dir, "--nodes", "2", "--rf", rf, "--", "/bin/sh", "-c", ":"]);
        assert_eq!(code, 0, "{stderr}");
        stderr
    };

    let created = stderr_with_rf("1");
    assert!(!created.contains("has no effect"), "{created}");

    let restarted = stderr_with_rf("2");
    assert!(restarted.contains("--rf 2 has no effect"), "{restarted}");
    assert!(restarted.contains("a3 replication-factor 2"), "{restarted}");
}

#[test]
fn ignored_bind_address_is_reported_with_an_alternative() {
    // The impossible replication factor keeps the cluster from starting.
    let output = a3(&["dev", "--rf", "5"]).env("BIND_ADDR", "0.0.0.0").output().unwrap();

    let (_, _, stderr) = code_and_output(output);
    assert!(stderr.contains("BIND_ADDR has no effect"), "{stderr}");
    assert!(stderr.contains("--network host"), "{stderr}");
}

#[test]
fn timeline_starts_a_duration_ago() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path().to_str().unwrap();
    let port = free_ports();
    let _dev = Dev::start(temporary.path(), port);
    assert_eq!(run(&["put", "shape", "round", "--host", &port.to_string()]).0, 0);

    let keys_since = |since| run(&["dev", "timeline", "--since", since, "--dir", dir]);
    assert!(keys_since("1h").1.contains("shape"));
    assert!(keys_since("noon").2.contains("such as 10s"));
}
