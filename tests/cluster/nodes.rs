//! Runs nodes as real processes on free loopback ports. They exit along with the test, even if it
//! is killed, because their stdin pipe closes.

use std::fs::File;
use std::path::PathBuf;
use std::process::Stdio;

use bytes::Bytes;
use hyper::HeaderMap;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::eventually;
use crate::support::client::{Client, Response};
use crate::support::machine::{REQUEST_TIMEOUT, reserve_capacity};
use crate::support::waiting::{WAIT_TIMEOUT, free_ports};

/// A node: its settings, and its process while it runs.
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) dir: PathBuf,
    pub(crate) mesh: String,
    /// The file that receives the node's stderr.
    pub(crate) log: PathBuf,
    pub(crate) http: String,
    settings: Vec<(&'static str, String)>,
    client: Client,
    process: Option<Child>,
}

impl Node {
    /// Configures a node without starting it.
    pub(crate) fn new(number: u16, dir: PathBuf, settings: &[(&'static str, String)]) -> Self {
        reserve_capacity();

        let http = free_ports();
        let mesh = http + 1;
        let base_settings = [
            ("NODE_NUM", number.to_string()),
            ("HTTP_PORT", http.to_string()),
            ("GRPC_PORT", mesh.to_string()),
            ("DATA_DIR", dir.display().to_string()),
            ("REQUEST_TIMEOUT", REQUEST_TIMEOUT.to_owned()),
        ];

        Self {
            name: format!("n{number}"),
            log: dir.with_extension("log"),
            dir,
            mesh: format!("127.0.0.1:{mesh}"),
            http: format!("127.0.0.1:{http}"),
            settings: base_settings.into_iter().chain(settings.iter().cloned()).collect(),
            client: Client::new(&format!("127.0.0.1:{http}")),
            process: None,
        }
    }

    /// Changes a setting for the next start.
    pub(crate) fn set(&mut self, name: &'static str, value: String) {
        self.unset(name);
        self.settings.push((name, value));
    }

    /// Restores a setting's default for the next start.
    pub(crate) fn unset(&mut self, name: &'static str) {
        self.settings.retain(|(n, _)| *n != name);
    }

    pub(crate) fn start(&mut self) {
        let log = File::options().append(true).create(true).open(&self.log).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_a3"));
        command.args(["serve", "--parent-pipe"]);
        command.env_clear().envs(self.settings.iter().cloned());
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log).kill_on_drop(true);
        self.process = Some(command.spawn().unwrap());
    }

    /// Returns everything that the node has written to stderr, in all its runs. The log of a
    /// running node lags behind its responses: use [`Self::logged`] to expect a line.
    pub(crate) fn log_text(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap()
    }

    /// Waits until a log line contains `part`, and returns all such lines. The log is written in
    /// order, so every earlier line is present by then.
    pub(crate) async fn logged(&self, part: &str) -> Vec<String> {
        eventually(&format!("{} logs {part}", self.name), async || {
            let log = self.log_text();
            let complete_lines = log.split_inclusive('\n').filter(|line| line.ends_with('\n'));
            let lines: Vec<_> =
                complete_lines.filter(|l| l.contains(part)).map(str::to_owned).collect();
            (!lines.is_empty()).then_some(lines)
        })
        .await
    }

    /// Waits for the process to exit, and returns its exit code.
    pub(crate) async fn wait_for_exit(&mut self) -> i32 {
        let mut process = self.process.take().unwrap();
        // `wait` closes stdin, which by itself would make the node exit.
        let _pipe = process.stdin.take();
        let Ok(status) = timeout(WAIT_TIMEOUT, process.wait()).await else {
            panic!("{} is still running:\n{}", self.name, self.log_text());
        };
        status.unwrap().code().unwrap()
    }

    /// Kills the process with SIGKILL.
    pub(crate) async fn kill(&mut self) {
        self.process.take().unwrap().kill().await.unwrap();
    }

    /// Sends SIGKILL without waiting for the process to exit.
    pub(crate) fn kill_now(&self) {
        self.signal(Signal::KILL);
    }

    /// Sends SIGTERM, and returns the exit code.
    pub(crate) async fn stop(&mut self) -> i32 {
        self.signal(Signal::TERM);
        self.wait_for_exit().await
    }

    pub(crate) fn signal(&self, signal: Signal) {
        let id = self.process.as_ref().and_then(Child::id).unwrap();
        kill_process(Pid::from_raw(i32::try_from(id).unwrap()).unwrap(), signal).unwrap();
    }

    /// Sends a request. Status 0 means that there was no response.
    pub(crate) async fn request(
        &self,
        method: &str,
        path: &str,
        body: impl Into<Bytes>,
    ) -> Response {
        self.request_with(method, path, &[], body).await
    }

    pub(crate) async fn request_with(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: impl Into<Bytes>,
    ) -> Response {
        self.client.try_request(method, path, headers, body).await.unwrap_or_else(|error| {
            Response { status: 0, headers: HeaderMap::new(), body: error.to_string().into() }
        })
    }

    pub(crate) async fn ready(&self) {
        eventually(&format!("{} is ready", self.name), async || {
            (self.request("GET", "/readyz", "").await.status == 200).then_some(())
        })
        .await;
    }

    /// Waits until the node considers all members alive, and has no hints.
    pub(crate) async fn healthy(&self) {
        eventually(&format!("{} is healthy", self.name), async || {
            let health = self.request("GET", "/cluster/health", "").await;
            (health.ok()
                && health.json()["status"] == "healthy"
                && health.json()["hints_pending"] == 0)
                .then_some(())
        })
        .await;
    }
}

/// Nodes that bootstrap a cluster together.
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    pub(crate) dir: TempDir,
}

impl Cluster {
    /// Starts three nodes with two copies of each key, and waits until they are ready.
    pub(crate) async fn start() -> Self {
        Self::start_with(&[]).await
    }

    pub(crate) async fn start_with(settings: &[(&'static str, String)]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let node = |number: u16| {
            let dir = dir.path().join(format!("node{number}"));
            Node::new(
                number,
                dir,
                &[("CLUSTER_SIZE", "3".into()), ("REPLICATION_FACTOR", "2".into())],
            )
        };
        let mut nodes: Vec<Node> = (1..=3).map(node).collect();

        let seeds = nodes.iter().map(|n| n.mesh.clone()).collect::<Vec<_>>().join(",");
        for node in &mut nodes {
            node.set("SEEDS", seeds.clone());
            for (name, value) in settings {
                node.set(name, value.clone());
            }
            node.start();
        }

        let cluster = Self { nodes, dir };
        cluster.healthy().await;
        cluster
    }

    pub(crate) async fn healthy(&self) {
        for node in &self.nodes {
            node.ready().await;
        }
        for node in &self.nodes {
            node.healthy().await;
        }
    }
}
