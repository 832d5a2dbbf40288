//! Chooses the node that a command sends its requests to.

use std::io::{self, IsTerminal as _};
use std::sync::Once;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesOrdered;
use tokio::net::lookup_host;

use super::{Client, LIVENESS_TIMEOUT, Probe};
use crate::toolkit::CliError;
use crate::toolkit::client::dev_nodes;
use crate::toolkit::client::host::{DEFAULT_ADDRESS, Host, dev_node_number, split_path};
use crate::toolkit::dev_control::socket::dir_from_env;

/// Timeout for the readiness probes that are used to choose between several nodes.
const READY_TIMEOUT: Duration = Duration::from_secs(1);

/// A node that responded to a probe.
struct ProbedNode {
    address: String,
    passed_probe: bool,
}

impl Client {
    /// Returns the address to send the next request to. If `host` lists several nodes, picks the
    /// first one that is ready.
    ///
    /// # Errors
    /// Fails with [`CliError::Unreachable`] if no node responds.
    pub(crate) async fn choose_address(&self, host: &Host) -> Result<String, CliError> {
        if let Some(address) = host.current_address() {
            return Ok(address);
        }

        let address = match host.addresses() {
            _ if host.is_default() => self.default_address(host).await?,
            [only] => resolve_dev_node(only).await?,
            several => self.best_node_address(host, several).await?,
        };
        self.check_base_path(host, &address).await?;

        host.set_current_address(Some(address.clone()));
        Ok(address)
    }

    /// Chooses an address when `--host` is not given.
    ///
    /// If `A3_DEV_DIR` is set, or the default address belongs to `a3 dev`, this is the first ready
    /// node of that cluster. Otherwise, it is the default address.
    async fn default_address(&self, host: &Host) -> Result<String, CliError> {
        let dev_dir = dir_from_env();
        let running = match &dev_dir {
            Some(dir) => Some(dev_nodes::addresses_in_dir(dir).await?),
            None => dev_nodes::addresses_of_cluster_at(DEFAULT_ADDRESS).await,
        };
        let Some(running) = running else {
            dev_nodes::warn_if_own_cluster_bypassed(DEFAULT_ADDRESS);
            return Ok(DEFAULT_ADDRESS.to_owned());
        };

        if running.is_empty() {
            let reason = "no a3 dev nodes are running; start them with a3 dev heal";
            return Err(CliError::Unavailable(reason.into()));
        }

        let address = self.best_node_address(host, &running).await?;
        // Tell the user that we picked another node, but only on a terminal, because a script may
        // parse stderr as JSON.
        if dev_dir.is_none() && address != DEFAULT_ADDRESS && io::stderr().is_terminal() {
            // This function runs again on every retry, so print the note only the first time.
            static NOTE: Once = Once::new();
            NOTE.call_once(|| eprintln!("{DEFAULT_ADDRESS} is unavailable; using {address}"));
        }

        Ok(address)
    }

    /// If `address` includes a URL path, checks that a node's API is really served there. A wrong
    /// path would make every key appear to be missing, and a path under `/kv` would send writes to
    /// the wrong key.
    async fn check_base_path(&self, host: &Host, address: &str) -> Result<(), CliError> {
        let (server, path) = split_path(address);
        let limit = host.timeout().unwrap_or(LIVENESS_TIMEOUT);

        // Any failure other than a 404 will be reported by the actual request.
        if !path.is_empty() && self.probe(address, Probe::Live, limit).await == Ok(404) {
            return Err(CliError::Usage(format!(
                "{server}: no a3 node found at {path}; remove the path from --host unless the \
                 node is behind a proxy"
            )));
        }
        Ok(())
    }

    /// Returns the address of the best node, in this order of preference:
    ///
    /// 1. A node that is ready and can reach a majority.
    /// 2. A node that is ready.
    /// 3. Any node that responds, since it can at least explain why it is not ready.
    async fn best_node_address(
        &self,
        host: &Host,
        addresses: &[String],
    ) -> Result<String, CliError> {
        if let Ok(node) = self.first_healthy_node(addresses, Probe::Majority, READY_TIMEOUT).await
            && node.passed_probe
        {
            return Ok(node.address);
        }

        let mut best = self.first_healthy_node(addresses, Probe::Ready, READY_TIMEOUT).await;

        // If no node responded, probe again and give slow nodes the rest of `--timeout`.
        let limit = host.timeout().unwrap_or(READY_TIMEOUT + LIVENESS_TIMEOUT);
        let remaining = limit.saturating_sub(READY_TIMEOUT);
        if best.is_err() && !remaining.is_zero() {
            best = self.first_healthy_node(addresses, Probe::Ready, remaining).await;
        }

        best.map(|node| node.address)
    }

    /// Probes all nodes concurrently, and returns the first one in the list that passes. If none
    /// does, returns the first one that responded.
    async fn first_healthy_node(
        &self,
        addresses: &[String],
        kind: Probe,
        limit: Duration,
    ) -> Result<ProbedNode, CliError> {
        let probe = |name: String| async move {
            let address = resolve_dev_node(&name).await?;
            let passed_probe = self.probe(&address, kind, limit).await? == 200;
            Ok::<_, CliError>(ProbedNode { address, passed_probe })
        };
        let mut probes: FuturesOrdered<_> = addresses.iter().cloned().map(probe).collect();

        let mut first_responder = None;
        let mut failures = Vec::new();
        while let Some(result) = probes.next().await {
            match result {
                Ok(node) if node.passed_probe => return Ok(node),
                Ok(node) => first_responder = first_responder.or(Some(node)),
                Err(error) => failures.push(error.to_string()),
            }
        }

        first_responder.ok_or_else(|| CliError::Unreachable(failures.join("\n  ")))
    }
}

/// Resolves an `a3 dev` node name such as `n2` to its address. Other addresses are left unchanged.
async fn resolve_dev_node(address: &str) -> Result<String, CliError> {
    let Some(node) = dev_node_number(address) else { return Ok(address.to_owned()) };
    let dev_error = match dev_nodes::address_of(node).await {
        Ok(address) => return Ok(address),
        Err(error) => error,
    };

    // There is no such dev node, but `n2` could also be a real hostname.
    let is_hostname =
        lookup_host((address, 80)).await.is_ok_and(|mut found| found.next().is_some());
    if is_hostname { Ok(format!("{address}:80")) } else { Err(dev_error) }
}
