//! Chooses the address that the requests of a command go to.

use std::io::{self, IsTerminal as _};
use std::pin::pin;
use std::sync::Once;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesOrdered;
use tokio::net::lookup_host;

use super::{Client, LIVE_TIMEOUT, Probe};
use crate::cli::CliError;
use crate::cli::client::dev_nodes as dev;
use crate::cli::client::host::{DEFAULT_ADDRESS, Host, dev_node, split_path};
use crate::cli::dev_control::socket::named_dir;

/// How long one of several nodes may take to report that it is ready.
const READY_TIMEOUT: Duration = Duration::from_secs(1);

impl Client {
    /// Returns the address for the next request: the only one, or the first whose node is ready.
    ///
    /// # Errors
    /// [`CliError::Unreachable`] if no node responds.
    pub(in crate::cli) async fn address(&self, host: &Host) -> Result<String, CliError> {
        if let Some(address) = host.in_use() {
            return Ok(address);
        }
        let address = match host.addresses() {
            _ if host.is_default() => self.default_address(host).await?,
            [only] => resolve(only).await?,
            several => self.first_ready(host, several).await?,
        };
        self.check_path(host, &address).await?;
        host.set_in_use(Some(address.clone()));
        Ok(address)
    }

    /// Returns the default address, or the first ready node of the `a3 dev` that has it. The
    /// cluster in `A3_DEV_DIR` comes before both.
    async fn default_address(&self, host: &Host) -> Result<String, CliError> {
        let named = named_dir();
        let running = match &named {
            Some(dir) => Some(dev::of_named_cluster(dir).await?),
            None => dev::of_cluster_at(DEFAULT_ADDRESS).await,
        };
        let Some(running) = running else {
            return Ok(DEFAULT_ADDRESS.to_owned());
        };
        if running.is_empty() {
            let why = "no node of a3 dev is running; start them with a3 dev heal";
            return Err(CliError::Unavailable(why.into()));
        }
        let address = self.first_ready(host, &running).await?;
        // Programs may read stderr as JSON.
        if named.is_none() && address != DEFAULT_ADDRESS && io::stderr().is_terminal() {
            // A request that fails chooses its node again.
            static NOTE: Once = Once::new();
            NOTE.call_once(|| eprintln!("{DEFAULT_ADDRESS} is unavailable; using {address}"));
        }
        Ok(address)
    }

    /// Checks that the path of an address leads to a node. With a wrong path, every key would seem
    /// to be missing, and below `/kv` a write would store another key.
    async fn check_path(&self, host: &Host, address: &str) -> Result<(), CliError> {
        let ((server, path), limit) = (split_path(address), host.timeout().unwrap_or(LIVE_TIMEOUT));
        // The request itself reports all other failures.
        if !path.is_empty() && self.probe(address, Probe::Live, limit).await == Ok(404) {
            return Err(CliError::Usage(format!(
                "{server} serves no a3 node at {path}; --host needs a path only behind a proxy"
            )));
        }
        Ok(())
    }

    /// Returns the first address whose node is ready and not cut off, or else ready. If none is,
    /// one that responds can say why. Slow nodes get the time of `--timeout` if no other one
    /// responds.
    async fn first_ready(&self, host: &Host, addresses: &[String]) -> Result<String, CliError> {
        if let Ok((address, true)) =
            self.first_passing(addresses, Probe::Majority, READY_TIMEOUT).await
        {
            return Ok(address);
        }
        let limit = host.timeout().unwrap_or(READY_TIMEOUT + LIVE_TIMEOUT);
        let mut first = self.first_passing(addresses, Probe::Ready, READY_TIMEOUT).await;
        let rest = limit.saturating_sub(READY_TIMEOUT);
        if first.is_err() && !rest.is_zero() {
            first = self.first_passing(addresses, Probe::Ready, rest).await;
        }
        first.map(|(address, _)| address)
    }

    /// Returns the first address that passes the probe, or else responds, and whether it passes.
    async fn first_passing(
        &self,
        addresses: &[String],
        kind: Probe,
        limit: Duration,
    ) -> Result<(String, bool), CliError> {
        let probe = |given: String| async move {
            let address = resolve(&given).await?;
            let passes = self.probe(&address, kind, limit).await? == 200;
            Ok::<_, CliError>((address, passes))
        };
        let probes = addresses.iter().cloned().map(probe).collect::<FuturesOrdered<_>>();
        let (mut probes, mut responding, mut failures) = (pin!(probes), None, Vec::new());
        while let Some(probed) = probes.next().await {
            match probed {
                Ok(passing @ (_, true)) => return Ok(passing),
                Ok(failing) => responding = responding.or(Some(failing)),
                Err(error) => failures.push(error.to_string()),
            }
        }
        responding.ok_or_else(|| CliError::Unreachable(failures.join("\n  ")))
    }
}

/// Returns the address of a node of `a3 dev`. Other addresses stay as they are.
async fn resolve(address: &str) -> Result<String, CliError> {
    let Some(node) = dev_node(address) else { return Ok(address.to_owned()) };
    let missing = match dev::of_node(node).await {
        Ok(address) => return Ok(address),
        Err(error) => error,
    };
    // A machine may have such a name, too.
    let is_machine = lookup_host((address, 80)).await.is_ok_and(|mut found| found.next().is_some());
    if is_machine { Ok(format!("{address}:80")) } else { Err(missing) }
}
