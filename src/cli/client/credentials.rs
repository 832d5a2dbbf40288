//! The access token that commands send: the one in `A3_TOKEN`, or one that `CLUSTER_CA` signs.
//!
//! The file of the CA permits everything anyway. So a command on the machine of a node needs only
//! the setting of the node. With this setting, a command always uses TLS. Otherwise another program
//! could listen on the port of a stopped node, and get a token.

use std::path::{Path, PathBuf};
use std::sync::{LazyLock, OnceLock};

use a3_ports::{Clock as _, Entropy as _};
use a3_types::{AccessId, AccessToken};
use hyper::Uri;
use hyper::header::HeaderValue;
use parking_lot::Mutex;

use super::host::HTTPS;
use crate::cli::CliError;
use crate::config::is_loopback;
use crate::security::ClusterCa;
use crate::system::{SystemClock, SystemEntropy};

/// The CA in the directory of a secured development cluster. The cluster stays secured as long as
/// it has this file.
pub(in crate::cli) const DEV_CA_FILE: &str = "cluster.pem";
/// The age at which a process signs its token again, in seconds. `a3 dev` and `a3 watch` may run
/// for longer than a token is valid.
const RENEW_AFTER_S: u64 = 3600;
/// The CA of the development cluster that this process uses, if it uses one.
static DEV_CA: OnceLock<Option<PathBuf>> = OnceLock::new();

/// Makes this process use the CA of the development cluster in this directory, or none if the
/// cluster is open. `CLUSTER_CA` and `A3_TOKEN` then have no effect.
pub(in crate::cli) fn use_dev_cluster(dir: &Path) {
    let file = Some(dir.join(DEV_CA_FILE)).filter(|file| file.exists());
    // Only the first call counts. A process uses one cluster.
    let _ = DEV_CA.set(file);
}

/// Returns the URL of an address, without a path.
///
/// # Errors
/// The file in `CLUSTER_CA` is unusable.
pub(in crate::cli) fn url(address: &str) -> Result<String, CliError> {
    let plain = format!("http://{address}");
    let needs_tls = cluster_ca()?.is_some() || (ca_file().is_some() && !is_on_this_machine(&plain));
    Ok(match needs_tls {
        _ if address.starts_with(HTTPS) => address.to_owned(),
        true => format!("{HTTPS}{address}"),
        false => plain,
    })
}

/// Returns the path of the CA's certificate, from the variable that the client packages also read.
pub(super) fn ca_file() -> Option<String> {
    variable("A3_CA_FILE")
}

/// Returns the value of `Authorization` for a request to this URL. `None` if there is no token, or
/// if strangers could read it on its way.
///
/// # Errors
/// The file in `CLUSTER_CA` is unusable, or `A3_TOKEN` is no token.
pub(in crate::cli) fn authorization(url: &str) -> Result<Option<HeaderValue>, CliError> {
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
pub(in crate::cli) fn cluster_ca() -> Result<Option<&'static ClusterCa>, CliError> {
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
fn token() -> Result<Option<String>, CliError> {
    static SIGNED: Mutex<SignedToken> = Mutex::new(SignedToken(None));
    let (ca, now_s) = (cluster_ca()?, SystemClock.wall_ms() / 1000);
    let signed = || ca.map(|ca| SIGNED.lock().at(now_s, || ca.tokens().sign(&own_token())));
    Ok(given_token().map(|token| token.trim().to_owned()).or_else(signed))
}

/// The last token that this process has signed, and the second in which it did.
struct SignedToken(Option<(String, u64)>);

impl SignedToken {
    fn at(&mut self, now_s: u64, sign: impl FnOnce() -> String) -> String {
        self.0.take_if(|(_, signed_s)| now_s.abs_diff(*signed_s) >= RENEW_AFTER_S);
        self.0.get_or_insert_with(|| (sign(), now_s)).0.clone()
    }
}

fn given_token() -> Option<String> {
    variable("A3_TOKEN").filter(|_| DEV_CA.get().is_none())
}

pub(in crate::cli) fn own_token() -> AccessToken {
    let id = AccessId::of(SystemEntropy::default().uuid());
    AccessToken::of_command(id, SystemClock.wall_ms() / 1000)
}

/// Returns why a node may have rejected this command for its token, and what to do.
pub(in crate::cli) fn advice() -> &'static str {
    match (given_token(), cluster_ca()) {
        (Some(_), Ok(Some(_))) => "the token is from A3_TOKEN; unset it to use CLUSTER_CA",
        (Some(_), _) => "the token is from A3_TOKEN; ask an administrator for a new one",
        (None, Ok(Some(_))) => {
            "the token was signed with CLUSTER_CA; check that file and the clock"
        }
        (None, _) => "set CLUSTER_CA to the file of the cluster's CA, or A3_TOKEN to a token",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_signed_again_before_it_expires() {
        let (mut signed, AccessToken { created, expires, .. }) = (SignedToken(None), own_token());
        assert_eq!(signed.at(created, || "first".into()), "first");
        assert_eq!(signed.at(created + 1, || "second".into()), "first");
        assert_eq!(signed.at(expires.unwrap() - 60, || "third".into()), "third");
    }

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
