//! Clients that write and read while a test disturbs the nodes, and that remember every
//! acknowledged write.
//!
//! Each key has one client. It writes increasing numbers, one request at a time. Every read must
//! return a number that was sent, and none below the last acknowledged one.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use futures_util::future::join_all;

use crate::nodes::Node;
use crate::support::client::Response;
use crate::support::waiting::eventually;

const CLIENTS: usize = 4;
const KEYS: usize = 48;

pub(crate) struct Key {
    pub(crate) name: String,
    sent: u64,
    pub(crate) acked: u64,
}

impl Key {
    pub(crate) fn path(&self, query: &str) -> String {
        format!("/kv/{}{query}", self.name)
    }

    pub(crate) async fn put(&mut self, node: &Node) -> Response {
        self.sent += 1;
        let response =
            node.request("PUT", &self.path(""), format!("{} {}", self.name, self.sent)).await;
        if response.ok() {
            self.acked = self.sent;
        }
        response
    }

    /// Reads the key. The result must be the last acknowledged value, or a later one.
    pub(crate) async fn get(&self, node: &Node, query: &str) -> Response {
        let acked = self.acked;
        let response = node.request("GET", &self.path(query), "").await;

        let text = String::from_utf8_lossy(&response.body).into_owned();
        match response.status {
            200 => {
                let number = text
                    .strip_prefix(&format!("{} ", self.name))
                    .and_then(|n| n.parse::<u64>().ok());
                let is_valid = number.is_some_and(|n| (acked..=self.sent).contains(&n));
                assert!(
                    is_valid,
                    "{} at {}: {text:?}, acknowledged {acked}, sent {}",
                    self.name, node.name, self.sent
                );
            }
            404 => assert_eq!(
                acked, 0,
                "{} at {}: nothing, acknowledged {acked}",
                self.name, node.name
            ),
            _ => {}
        }
        response
    }
}

pub(crate) struct Load {
    pub(crate) keys: Vec<Key>,
    running: AtomicBool,
    completed: AtomicU64,
}

impl Load {
    pub(crate) fn new() -> Self {
        let key = |n| Key { name: format!("key-{n}"), sent: 0, acked: 0 };
        Self {
            keys: (0..KEYS).map(key).collect(),
            running: AtomicBool::new(true),
            completed: AtomicU64::new(0),
        }
    }

    pub(crate) fn acked(&self) -> u64 {
        self.keys.iter().map(|key| key.acked).sum()
    }

    /// Writes and reads through `nodes` until `meanwhile` returns, and lists the failed requests.
    pub(crate) async fn run(
        &mut self,
        nodes: &[&Node],
        meanwhile: impl AsyncFnOnce(&Progress<'_>),
    ) -> Vec<String> {
        let Self { keys, running, completed } = self;
        running.store(true, Ordering::Relaxed);
        let running = &*running;
        let completed = &*completed;

        let clients = keys.chunks_mut(KEYS.div_ceil(CLIENTS)).map(async |keys| {
            let mut failed = Vec::new();
            for round in 0.. {
                for (index, key) in keys.iter_mut().enumerate() {
                    if !running.load(Ordering::Relaxed) {
                        return failed;
                    }

                    let node = nodes[(round + index) % nodes.len()];
                    for response in [key.put(node).await, key.get(node, "").await] {
                        completed.fetch_add(1, Ordering::Relaxed);
                        if !response.ok() {
                            failed.push(format!("{} at {}: {response:?}", key.name, node.name));
                        }
                    }
                }
            }
            failed
        });

        let meanwhile = async {
            meanwhile(&Progress(completed)).await;
            running.store(false, Ordering::Relaxed);
        };
        let (failed, ()) = tokio::join!(join_all(clients), meanwhile);
        failed.concat()
    }
}

/// Counts completed requests.
pub(crate) struct Progress<'a>(&'a AtomicU64);

impl Progress<'_> {
    /// Waits until `requests` more requests have completed.
    pub(crate) async fn wait_for(&self, requests: u64) {
        let target = self.0.load(Ordering::Relaxed) + requests;
        eventually("the load continues", async || {
            (self.0.load(Ordering::Relaxed) >= target).then_some(())
        })
        .await;
    }
}
