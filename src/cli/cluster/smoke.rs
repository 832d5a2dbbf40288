//! `a3 smoke`: a quick test of a cluster. It writes a key at one node, reads it at all nodes, and
//! deletes it. Then it creates another key at one node, and checks that a second node refuses to
//! create it again.

use a3_ports::Entropy as _;
use bytes::Bytes;
use clap::Args;
use hyper::Method;
use hyper::header::{HeaderMap, HeaderValue, IF_NONE_MATCH};
use serde::Serialize;

use crate::cli::CliError;
use crate::cli::client::{Client, Host, HostArgs, RestResponse, block_on, fetch, key_path};
use crate::cli::error::START_MEMBERS;
use crate::cli::output::{self, Output, read};
use crate::rest::NodeName;
use crate::rest::cluster::ClusterBody;
use crate::rest::records::ReceiptBody;
use crate::system::SystemEntropy;

/// Test a cluster with a few reads and writes, and print each check.
///
/// Writes a key through one node, reads it through every node and deletes it. Then checks that a
/// key can be created only once.
#[derive(Debug, Args)]
pub(in crate::cli) struct Smoke {
    /// Nodes to test [default: all members known to --host, or only --host if its URL includes a
    /// path].
    #[arg(long, value_delimiter = ',', value_name = "HOST,...")]
    hosts: Vec<Host>,
    #[command(flatten)]
    asked: HostArgs,
    #[command(flatten)]
    output: Output,
}

/// A check with its result, for the JSON output.
#[derive(Debug, Serialize)]
struct SmokeCheck {
    check: String,
    ok: bool,
    error: Option<String>,
}

/// A node under test.
struct SmokeNode {
    name: NodeName,
    host: Host,
}

impl Smoke {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        block_on(async {
            let client = Client::new();
            let hosts = if self.hosts.is_empty() {
                members(&client, &self.asked.host).await?
            } else {
                self.hosts
            };
            let is_json = self.output.is_json();
            let mut check = Checks { client, is_json, done: Vec::new() };
            check.all(&hosts).await?;
            if is_json {
                output::json(&check.done)?;
            }
            match check.done.iter().filter(|check| !check.ok).count() {
                0 if is_json => Ok(()),
                0 => output::line("all is well"),
                1 => Err(CliError::Failed(format!("1 check failed{START_MEMBERS}"))),
                n => Err(CliError::Failed(format!("{n} checks failed{START_MEMBERS}"))),
            }
        })
    }
}

async fn members(client: &Client, host: &Host) -> Result<Vec<Host>, CliError> {
    let cluster: ClusterBody = fetch(client, host, "/cluster").await?;
    if host.is_proxy() {
        return Ok(vec![host.clone()]);
    }
    let hosts = cluster.members.iter().map(|m| host.beside(&m.http_address));
    hosts
        .collect::<Result<_, String>>()
        .map_err(|e| CliError::Failed(format!("a member has an invalid address: {e}")))
}

/// Prints each result, and keeps it.
struct Checks {
    client: Client,
    is_json: bool,
    done: Vec<SmokeCheck>,
}

impl Checks {
    async fn all(&mut self, hosts: &[Host]) -> Result<(), CliError> {
        let nodes = self.nodes(hosts).await?;
        let (Some(first), Some(last)) = (nodes.first(), nodes.last()) else { return Ok(()) };
        let id = format!("{:016x}", SystemEntropy::default().u64());
        let (key, value) = (format!("smoke-{id}"), Bytes::from(format!("value-{id}")));
        let path = key_path(key.as_bytes());
        let written = self
            .client
            .send(Method::PUT, &first.host, &path, HeaderMap::new(), value.clone())
            .await;
        let Some(receipt) =
            self.note(format!("wrote {key} at {}", first.name), written_receipt(written))?
        else {
            return Ok(());
        };
        for node in &nodes {
            let seen = self
                .client
                .get(&node.host, &path)
                .await
                .and_then(|response| same(response, &value, &receipt));
            self.note(format!("read it back at {}", node.name), seen)?;
        }
        let deleted = self
            .client
            .send(Method::DELETE, &last.host, &path, HeaderMap::new(), Bytes::new())
            .await;
        if self.note(format!("deleted it at {}", last.name), written_receipt(deleted))?.is_some() {
            for node in &nodes {
                let gone = self.client.get(&node.host, &path).await.and_then(check_deleted);
                self.note(format!("gone at {}", node.name), gone)?;
            }
        }
        self.only_once(first, last, &format!("smoke-{id}-once")).await
    }

    /// Checks that only the first of two conditional creates succeeds. Deletes the key afterwards.
    async fn only_once(
        &mut self,
        first: &SmokeNode,
        second: &SmokeNode,
        key: &str,
    ) -> Result<(), CliError> {
        let path = key_path(key.as_bytes());
        let absent: HeaderMap =
            [(IF_NONE_MATCH, HeaderValue::from_static("*"))].into_iter().collect();
        let created =
            self.client.send(Method::PUT, &first.host, &path, absent.clone(), "first".into()).await;
        let created = created.and_then(|response| check_status(response, 201));
        if self
            .note(format!("created {key} at {}, where it is absent", first.name), created)?
            .is_none()
        {
            return Ok(());
        }
        let refused =
            self.client.send(Method::PUT, &second.host, &path, absent, "second".into()).await;
        let refused = refused.and_then(|response| check_status(response, 412));
        self.note(format!("could not create it again at {}", second.name), refused)?;
        let deleted = self
            .client
            .send(Method::DELETE, &first.host, &path, HeaderMap::new(), Bytes::new())
            .await;
        self.note(format!("deleted it at {}", first.name), written_receipt(deleted)).map(drop)
    }

    /// Returns the nodes that respond, with their own names. All must belong to one cluster.
    async fn nodes(&mut self, hosts: &[Host]) -> Result<Vec<SmokeNode>, CliError> {
        let mut nodes = Vec::new();
        let mut clusters: Vec<String> = Vec::new();
        for host in hosts {
            let cluster = fetch::<ClusterBody>(&self.client, host, "/cluster").await;
            let cluster = cluster.and_then(|c| match clusters.first() {
                Some(first) if *first != c.cluster_id => Err(CliError::Failed(format!(
                    "{host}: it belongs to cluster {}, but the first node to {first}",
                    c.cluster_id
                ))),
                _ => Ok(c),
            });
            // An error message already begins with the host.
            let up = cluster
                .as_ref()
                .map_or_else(|_| "a node is up".into(), |c| format!("{} ({host}) is up", c.node));
            if let Some(cluster) = self.note(up, cluster)? {
                clusters.push(cluster.cluster_id);
                nodes.push(SmokeNode { name: cluster.node, host: host.clone() });
            }
        }
        Ok(nodes)
    }

    /// Prints a result. Errors go to stdout, too, because the list is the result of this command.
    fn note<T>(
        &mut self,
        what: String,
        result: Result<T, CliError>,
    ) -> Result<Option<T>, CliError> {
        let error = result.as_ref().err().map(CliError::to_string);
        if !self.is_json {
            output::line(&match &error {
                None => format!("ok    {what}"),
                Some(why) => format!("FAIL  {what}: {why}"),
            })?;
        }
        self.done.push(SmokeCheck { check: what, ok: error.is_none(), error });
        Ok(result.ok())
    }
}

fn written_receipt(response: Result<RestResponse, CliError>) -> Result<ReceiptBody, CliError> {
    read(&response?.success()?.json()?)
}

/// Checks that a read returns the written bytes and the version of the receipt.
fn same(response: RestResponse, value: &Bytes, receipt: &ReceiptBody) -> Result<(), CliError> {
    let response = response.success()?;
    if response.body != value {
        return Err(CliError::Failed(format!("{:?} instead of {value:?}", response.body)));
    }
    let version = response.header("a3-version").unwrap_or_default();
    match &receipt.version {
        written if written == version => Ok(()),
        written => Err(CliError::Failed(format!("version {version:?} instead of {written:?}"))),
    }
}

fn check_status(response: RestResponse, expected: u16) -> Result<(), CliError> {
    match response.status {
        status if status == expected => Ok(()),
        status @ 200..300 => Err(CliError::Failed(format!(
            "the node returned status {status} instead of {expected}"
        ))),
        status => Err(CliError::from_response(status, &response.body)),
    }
}

fn check_deleted(response: RestResponse) -> Result<(), CliError> {
    match response.status {
        404 => Ok(()),
        200..300 => Err(CliError::Failed("the key still has a value".into())),
        status => Err(CliError::from_response(status, &response.body)),
    }
}
