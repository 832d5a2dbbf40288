//! The access token that the CLI sends: either `A3_TOKEN`, or one that it signs with `CLUSTER_CA`.
//!
//! Anyone who can read the CA file already has full access, so on a node's machine the CLI can sign
//! its own tokens using the node's `CLUSTER_CA` setting. When `CLUSTER_CA` is set, the CLI always
//! uses TLS, because without it another process could listen on a stopped node's port and steal a
//! token.

use std::path::{Path, PathBuf};
use std::sync::{LazyLock, OnceLock};

use a3_ports::{Clock as _, Entropy as _};
use a3_types::{AccessToken, AccessTokenId};
use hyper::Uri;
use hyper::header::HeaderValue;
use parking_lot::Mutex;

use super::host::HTTPS_PREFIX;
use crate::config::is_loopback;
use crate::security::ClusterCa;
use crate::system::{SystemClock, SystemEntropy};
use crate::toolkit::CliError;

/// The name of the CA file in a development cluster's directory. The cluster is secured for as
/// long as this file exists.
pub(crate) const DEV_CA_FILE: &str = "cluster.pem";
/// The age in seconds at which the CLI replaces a token that it signed itself. Long-running
/// commands such as `a3 dev` and `a3 watch` would otherwise outlive their token.
const TOKEN_RENEWAL_AGE_S: u64 = 3600;
/// The CA of the development cluster that this process uses, if it uses one.
static DEV_CA: OnceLock<Option<PathBuf>> = OnceLock::new();

/// Makes this process use the CA of the development cluster in `dir`, or no CA if that cluster is
/// unsecured. From then on, `CLUSTER_CA` and `A3_TOKEN` are ignored.
pub(crate) fn use_dev_cluster(dir: &Path) {
    let file = Some(dir.join(DEV_CA_FILE)).filter(|file| file.exists());
    // A process only ever talks to one cluster, so later calls are ignored.
    let _ = DEV_CA.set(file);
}

/// Returns the base URL for an address, using HTTPS where the credentials require it.
///
/// # Errors
/// Fails if the `CLUSTER_CA` file cannot be loaded.
pub(crate) fn base_url(address: &str) -> Result<String, CliError> {
    let http_url = format!("http://{address}");
    let needs_tls =
        cluster_ca()?.is_some() || (ca_file().is_some() && !is_on_this_machine(&http_url));

    if address.starts_with(HTTPS_PREFIX) {
        Ok(address.to_owned())
    } else if needs_tls {
        Ok(format!("{HTTPS_PREFIX}{address}"))
    } else {
        Ok(http_url)
    }
}

/// Returns the path to the CA certificate from `A3_CA_FILE`, which the client libraries also use.
pub(super) fn ca_file() -> Option<String> {
    non_empty_env_var("A3_CA_FILE")
}

/// Returns the `Authorization` header for a request to `url`. Returns `None` if there is no token,
/// or if the token would cross the network unencrypted.
///
/// # Errors
/// Fails if the `CLUSTER_CA` file cannot be loaded, or `A3_TOKEN` is malformed.
pub(crate) fn authorization_header(url: &str) -> Result<Option<HeaderValue>, CliError> {
    if !url.starts_with(HTTPS_PREFIX) && !is_on_this_machine(url) {
        return Ok(None);
    }
    let Some(token) = token()? else { return Ok(None) };

    let mut header = HeaderValue::try_from(format!("Bearer {token}"))
        .map_err(|_| CliError::Configuration("A3_TOKEN is not a valid access token".to_owned()))?;
    header.set_sensitive(true);
    Ok(Some(header))
}

fn is_on_this_machine(url: &str) -> bool {
    let uri = url.parse::<Uri>().ok();
    let host = uri.as_ref().and_then(Uri::host).unwrap_or_default();
    is_loopback(host.trim_matches(['[', ']']))
}

/// Returns the development cluster's CA or the one in `CLUSTER_CA`, loading it on first use.
///
/// # Errors
/// Fails if the file cannot be loaded.
pub(crate) fn cluster_ca() -> Result<Option<&'static ClusterCa>, CliError> {
    static CA: LazyLock<Result<Option<ClusterCa>, String>> = LazyLock::new(|| {
        let from_env = || non_empty_env_var("CLUSTER_CA").map(PathBuf::from);
        let Some(file) = DEV_CA.get().cloned().unwrap_or_else(from_env) else { return Ok(None) };
        let ca = ClusterCa::load(&file);
        ca.map(Some).map_err(|error| format!("CLUSTER_CA is {}, but {error}", file.display()))
    });

    CA.as_ref().map(Option::as_ref).map_err(|error| CliError::Configuration(error.clone()))
}

fn non_empty_env_var(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|text| !text.is_empty())
}

/// Returns the access token to send. `A3_TOKEN` takes precedence, unless this process uses a
/// development cluster's credentials. Otherwise, a token is signed with the CA, if there is one.
///
/// # Errors
/// Fails if the `CLUSTER_CA` file cannot be loaded.
fn token() -> Result<Option<String>, CliError> {
    static CACHE: Mutex<TokenCache> = Mutex::new(TokenCache(None));

    let ca = cluster_ca()?;
    let now_s = SystemClock.wall_ms() / 1000;
    if let Some(token) = token_from_env() {
        return Ok(Some(token.trim().to_owned()));
    }

    Ok(ca.map(|ca| CACHE.lock().get_or_sign(now_s, || ca.token_signer().sign(&cli_token_claims()))))
}

/// The most recent token that this process signed, and the signing time in Unix seconds.
struct TokenCache(Option<(String, u64)>);

impl TokenCache {
    fn get_or_sign(&mut self, now_s: u64, sign: impl FnOnce() -> String) -> String {
        self.0.take_if(|(_, signed_at_s)| now_s.abs_diff(*signed_at_s) >= TOKEN_RENEWAL_AGE_S);
        let (token, _) = self.0.get_or_insert_with(|| (sign(), now_s));
        token.clone()
    }
}

fn token_from_env() -> Option<String> {
    let uses_dev_cluster = DEV_CA.get().is_some();
    if uses_dev_cluster { None } else { non_empty_env_var("A3_TOKEN") }
}

pub(crate) fn cli_token_claims() -> AccessToken {
    let id = AccessTokenId::from_random(SystemEntropy::default().uuid());
    AccessToken::for_cli(id, SystemClock.wall_ms() / 1000)
}

/// Returns advice for a request that failed authentication, based on where its token came from.
pub(crate) fn credentials_advice() -> &'static str {
    match (token_from_env(), cluster_ca()) {
        (Some(_), Ok(Some(_))) => "the token is from A3_TOKEN; unset it to use CLUSTER_CA",
        (Some(_), _) => "the token is from A3_TOKEN; ask an administrator for a new one",
        (None, Ok(Some(_))) => {
            "the token was signed with CLUSTER_CA; check that file and this machine's clock"
        }
        (None, _) => "set CLUSTER_CA to the cluster's CA file, or A3_TOKEN to an access token",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_signed_again_before_it_expires() {
        let mut cache = TokenCache(None);
        let AccessToken { created, expires, .. } = cli_token_claims();

        assert_eq!(cache.get_or_sign(created, || "first".into()), "first");
        assert_eq!(cache.get_or_sign(created + 1, || "second".into()), "first");
        assert_eq!(cache.get_or_sign(expires.unwrap() - 60, || "third".into()), "third");
    }

    #[test]
    fn only_loopback_addresses_count_as_this_machine() {
        for address in ["localhost:8001", "127.0.0.1:8001", "[::1]:8001"] {
            assert!(is_on_this_machine(&format!("http://{address}")), "{address}");
        }
        for address in ["10.0.0.1:8001", "localhost.example.com:8001", "n1:8001", "[fd00::1]:1"] {
            assert!(!is_on_this_machine(&format!("http://{address}")), "{address}");
        }
    }
}
