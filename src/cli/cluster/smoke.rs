//! `a3 smoke`: a quick test of a cluster. It writes a key through one node, reads it through every
//! node, and deletes it. Then it creates another key, and checks that a second node refuses to
//! create it again.

use std::time::Duration;

use a3_ports::Entropy as _;
use bytes::Bytes;
use clap::Args;
use hyper::Method;
use hyper::header::{HeaderMap, HeaderValue, IF_NONE_MATCH};
use serde::Serialize;

use crate::rest::NodeName;
use crate::rest::cluster::ClusterBody;
use crate::rest::records::ReceiptBody;
use crate::system::SystemEntropy;
use crate::toolkit::CliError;
use crate::toolkit::client::{
    Client, Host, HostArgs, RestResponse, block_on, fetch, key_path, with_timeout,
};
use crate::toolkit::error::STATUS_ADVICE;
use crate::toolkit::output::{self, Output, from_json};

/// How long to wait for a node at the address that it advertises.
const ADDRESS_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Test a cluster with a few reads and writes, and print each check.
///
/// Writes a key through one node, reads it through every node and deletes it. Then checks that a
/// key can be created only once.
#[derive(Debug, Args)]
pub(in crate::cli) struct Smoke {
    /// Nodes to test [default: all members known to --host, or only --host if it is a proxy or a
    /// forwarded port].
    #[arg(long, value_delimiter = ',', value_name = "HOST,...")]
    hosts: Vec<Host>,
    #[command(flatten)]
    target: HostArgs,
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
            let mut cluster_id = None;
            let hosts = if self.hosts.is_empty() {
                let cluster: ClusterBody = fetch(&client, &self.target.host, "/cluster").await?;
                cluster_id = Some(cluster.cluster_id.clone());
                self.member_hosts(&client, &cluster).await?
            } else {
                self.hosts
            };

            let is_json = self.output.is_json();
            let mut test = SmokeTest { client, cluster_id, is_json, checks: Vec::new() };
            test.run(&hosts).await?;
            if is_json {
                output::print_json(&test.checks)?;
            }

            match test.checks.iter().filter(|check| !check.ok).count() {
                0 if is_json => Ok(()),
                0 => output::print_line("all is well"),
                1 => Err(CliError::Failed(format!("1 check failed{STATUS_ADVICE}"))),
                n => Err(CliError::Failed(format!("{n} checks failed{STATUS_ADVICE}"))),
            }
        })
    }

    /// Returns the members' addresses, or only `--host` if those addresses do not work from here.
    async fn member_hosts(
        &self,
        client: &Client,
        cluster: &ClusterBody,
    ) -> Result<Vec<Host>, CliError> {
        let named_host = &self.target.host;
        if named_host.is_proxy() {
            return Ok(vec![named_host.clone()]);
        }

        let mut hosts = Vec::new();
        for member in &cluster.members {
            let host = named_host
                .for_member(&member.http_address)
                .map_err(|e| CliError::Failed(format!("a member has an invalid address: {e}")))?;

            // The node that has just responded is up, so if we cannot find it at its own address,
            // we must be outside the cluster's network.
            if member.id == cluster.node {
                let check = client.check_membership(&host, &cluster.cluster_id);
                if let Err(error) = with_timeout(ADDRESS_CHECK_TIMEOUT, &host, check).await {
                    self.output.print_hint(&format!(
                        "a3: {error}\n  testing only {named_host}; list more nodes with --hosts"
                    ));
                    return Ok(vec![named_host.clone()]);
                }
            }
            hosts.push(host);
        }
        Ok(hosts)
    }
}

/// Runs the checks, printing and recording each result.
struct SmokeTest {
    client: Client,
    /// The cluster of the first node that responded.
    cluster_id: Option<String>,
    is_json: bool,
    checks: Vec<SmokeCheck>,
}

impl SmokeTest {
    async fn run(&mut self, hosts: &[Host]) -> Result<(), CliError> {
        let nodes = self.check_nodes(hosts).await?;
        let Some((first, last)) = nodes.first().zip(nodes.last()) else { return Ok(()) };

        let id = format!("{:016x}", SystemEntropy::default().u64());
        let key = format!("smoke-{id}");
        let value = Bytes::from(format!("value-{id}"));
        let path = key_path(key.as_bytes());

        let result = self.put(first, &path, value.clone()).await;
        let Some(receipt) = self.record(format!("wrote {key} at {}", first.name), result)? else {
            return Ok(());
        };

        for node in &nodes {
            let response = self.client.get(&node.host, &path).await;
            let result = response.and_then(|response| check_value(response, &value, &receipt));
            self.record(format!("read it back at {}", node.name), result)?;
        }

        let result = self.delete(last, &path).await;
        if self.record(format!("deleted it at {}", last.name), result)?.is_some() {
            for node in &nodes {
                let result = self.client.get(&node.host, &path).await.and_then(check_deleted);
                self.record(format!("gone at {}", node.name), result)?;
            }
        }

        self.check_conditional_create(first, last, &format!("smoke-{id}-once")).await
    }

    /// Checks that only the first of two conditional creates succeeds. Deletes the key afterward.
    async fn check_conditional_create(
        &mut self,
        first: &SmokeNode,
        second: &SmokeNode,
        key: &str,
    ) -> Result<(), CliError> {
        let path = key_path(key.as_bytes());
        let if_absent = HeaderMap::from_iter([(IF_NONE_MATCH, HeaderValue::from_static("*"))]);

        let request =
            self.client.send(Method::PUT, &first.host, &path, if_absent.clone(), "first".into());
        let result = request.await.and_then(|response| check_status(response, 201));
        let description = format!("created {key} at {} with --if-absent", first.name);
        if self.record(description, result)?.is_none() {
            return Ok(());
        }

        let request =
            self.client.send(Method::PUT, &second.host, &path, if_absent, "second".into());
        let result = request.await.and_then(|response| check_status(response, 412));
        self.record(format!("could not create it again at {}", second.name), result)?;

        let result = self.delete(first, &path).await;
        self.record(format!("deleted it at {}", first.name), result)?;
        Ok(())
    }

    /// Returns the nodes that respond and belong to the same cluster as the first one.
    async fn check_nodes(&mut self, hosts: &[Host]) -> Result<Vec<SmokeNode>, CliError> {
        let mut nodes = Vec::new();
        for host in hosts {
            let response = fetch::<ClusterBody>(&self.client, host, "/cluster").await;
            let result = response.and_then(|cluster| match &self.cluster_id {
                Some(expected) if *expected != cluster.cluster_id => {
                    Err(CliError::Failed(format!(
                        "{host}: this node belongs to cluster {}, but the first node belongs to \
                     {expected}",
                        cluster.cluster_id
                    )))
                }
                _ => Ok(cluster),
            });

            let description = match &result {
                Ok(cluster) => format!("{} ({host}) is up", cluster.node),
                // Leave the host out of the description, because the error message includes it.
                Err(_) => "a node is up".to_owned(),
            };
            if let Some(cluster) = self.record(description, result)? {
                self.cluster_id = Some(cluster.cluster_id);
                nodes.push(SmokeNode { name: cluster.node, host: host.clone() });
            }
        }

        Ok(nodes)
    }

    async fn put(
        &self,
        node: &SmokeNode,
        path: &str,
        value: Bytes,
    ) -> Result<ReceiptBody, CliError> {
        let request = self.client.send(Method::PUT, &node.host, path, HeaderMap::new(), value);
        from_json(&request.await?.error_for_status()?.json()?)
    }

    async fn delete(&self, node: &SmokeNode, path: &str) -> Result<ReceiptBody, CliError> {
        let request =
            self.client.send(Method::DELETE, &node.host, path, HeaderMap::new(), Bytes::new());
        from_json(&request.await?.error_for_status()?.json()?)
    }

    /// Records and prints the result of a check, and returns its value if it passed. Even failures
    /// go to stdout, because the list of checks is this command's output.
    fn record<T>(
        &mut self,
        description: String,
        result: Result<T, CliError>,
    ) -> Result<Option<T>, CliError> {
        let error = result.as_ref().err().map(CliError::to_string);
        if !self.is_json {
            output::print_escaped(&match &error {
                None => format!("ok    {description}"),
                Some(reason) => format!("FAIL  {description}: {reason}"),
            })?;
        }

        self.checks.push(SmokeCheck { check: description, ok: error.is_none(), error });
        Ok(result.ok())
    }
}

/// Checks that a read returned the value that was written, with the version from its receipt.
fn check_value(
    response: RestResponse,
    value: &Bytes,
    receipt: &ReceiptBody,
) -> Result<(), CliError> {
    let response = response.error_for_status()?;
    if response.body != value {
        return Err(CliError::Failed(format!("expected {value:?}, but got {:?}", response.body)));
    }

    let version = response.header("a3-version").unwrap_or_default();
    if version != receipt.version {
        let expected = &receipt.version;
        return Err(CliError::Failed(format!(
            "expected version {expected:?}, but got {version:?}"
        )));
    }
    Ok(())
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
