//! The access token that commands send: the one in `A3_TOKEN`, or one that `CLUSTER_CA` signs.
//!
//! The file of the CA permits everything anyway. So a command on the machine of a node needs only
//! the setting of the node. With this setting, a command always uses TLS. Otherwise another program
//! could listen on the port of a stopped node, and get a token.

use std::path::{Path, PathBuf};
use std::sync::{LazyLock, OnceLock};
use std::time::Duration;

use hyper::Uri;
use hyper::header::HeaderValue;

use super::CliError;
use super::host::HTTPS;
use crate::config::is_loopback;
use crate::ports::{Clock as _, Entropy as _};
use crate::security::ClusterCa;
use crate::system::{SystemClock, SystemEntropy};
use crate::types::{AccessId, AccessToken, Grants};

/// How long the token of a command is valid. Exports and watches may take long.
const VALID: Duration = Duration::from_secs(7 * 24 * 3600);

/// The CA in the directory of a secured development cluster. The cluster stays secured as long as
/// it has this file.
pub(super) const DEV_CA_FILE: &str = "cluster.pem";
/// The CA of the development cluster that this process uses, if it uses one.
static DEV_CA: OnceLock<Option<PathBuf>> = OnceLock::new();

/// Makes this process use the CA of the development cluster in this directory, or none if the
/// cluster is open. `CLUSTER_CA` and `A3_TOKEN` then have no effect.
pub(super) fn use_dev_cluster(dir: &Path) {
    let file = Some(dir.join(DEV_CA_FILE)).filter(|file| file.exists());
    // Only the first call counts. A process uses one cluster.
    let _ = DEV_CA.set(file);
}

/// Returns the URL of an address, without a path.
///
/// # Errors
/// The file in `CLUSTER_CA` is unusable.
pub(super) fn url(address: &str) -> Result<String, CliError> {
    Ok(match cluster_ca()? {
        _ if address.starts_with(HTTPS) => address.to_owned(),
        Some(_) => format!("{HTTPS}{address}"),
        None => format!("http://{address}"),
    })
}

/// Returns the value of `Authorization` for a request to this URL. `None` if there is no token, or
/// if strangers could read it on its way.
///
/// # Errors
/// The file in `CLUSTER_CA` is unusable, or `A3_TOKEN` is no token.
pub(super) fn authorization(url: &str) -> Result<Option<HeaderValue>, CliError> {
    if !url.starts_with(HTTPS) && !is_on_this_machine(url) {
        return Ok(None);
    }
    let Some(token) = token()? else { return Ok(None) };
    let header = HeaderValue::try_from(format!("Bearer {token}"));
    let mut header = header
        .map_err(|_| CliError::Configuration("A3_TOKEN is not a valid access token".to_owned()))?;
    header.set_sensitive(true);
    Ok(Some(header))
}

fn is_on_this_machine(url: &str) -> bool {
    let uri = url.parse::<Uri>().ok();
    let host = uri.as_ref().and_then(Uri::host).unwrap_or_default();
    is_loopback(host.trim_matches(['[', ']']))
}

/// Returns the CA in `CLUSTER_CA`.
///
/// # Errors
/// The file is unusable.
pub(super) fn cluster_ca() -> Result<Option<&'static ClusterCa>, CliError> {
    static CA: LazyLock<Result<Option<ClusterCa>, String>> = LazyLock::new(|| {
        let given = || variable("CLUSTER_CA").map(PathBuf::from);
        let Some(file) = DEV_CA.get().cloned().unwrap_or_else(given) else { return Ok(None) };
        let ca = ClusterCa::load(&file);
        ca.map(Some).map_err(|error| format!("CLUSTER_CA is {}, but {error}", file.display()))
    });
    CA.as_ref().map(Option::as_ref).map_err(|error| CliError::Configuration(error.clone()))
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|text| !text.is_empty())
}

/// Returns the token that commands send.
///
/// # Errors
/// The file in `CLUSTER_CA` is unusable.
pub(super) fn token() -> Result<Option<&'static str>, CliError> {
    static TOKEN: OnceLock<Option<String>> = OnceLock::new();
    let given = || variable("A3_TOKEN").filter(|_| DEV_CA.get().is_none());
    let signed = cluster_ca()?.map(|ca| || ca.tokens().sign(&own_token()));
    let token = TOKEN.get_or_init(|| {
        given().map(|token| token.trim().to_owned()).or_else(|| signed.map(|sign| sign()))
    });
    Ok(token.as_deref())
}

fn own_token() -> AccessToken {
    let now = SystemClock.wall_ms() / 1000;
    AccessToken {
        id: AccessId::of(SystemEntropy::default().uuid()),
        name: "a3".to_owned(),
        created: now,
        expires: Some(now + VALID.as_secs()),
        grants: Grants { admin: true, ..Grants::default() },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_sent_only_where_nobody_can_read_it() {
        for address in ["localhost:8001", "127.0.0.1:8001", "[::1]:8001"] {
            assert!(is_on_this_machine(&format!("http://{address}")), "{address}");
        }
        for address in ["10.0.0.1:8001", "localhost.example.com:8001", "n1:8001", "[fd00::1]:1"] {
            assert!(!is_on_this_machine(&format!("http://{address}")), "{address}");
        }
    }
}
