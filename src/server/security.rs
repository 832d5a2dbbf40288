//! Loads the cluster CA and the operator's certificate before the node starts, and reloads the
//! certificate while it runs.
//!
//! A node that has run with a CA does not start without one, unless `HTTP_INSECURE` is set. Other
//! settings that open a port are not consent, because Compose and the chart set them by default.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use a3_node::Node;
use a3_ports::{Clock as _, Spawn, metrics};

use super::ServeError;
use crate::config::Config;
use crate::security::{CaError, ClusterCa, OperatorCertificate};
use crate::system::SystemClock;

/// How often `TLS_CERT` and `TLS_KEY` are reloaded.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);
const READY_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The permission bit that makes a file world-readable.
const WORLD_READABLE: u32 = 0o004;

metrics::table! {
    CERTIFICATE_EXPIRY: Gauge = "a3_tls_certificate_expiry_timestamp_seconds",
        "Unix time at which the certificate in `TLS_CERT` expires; 0 if no certificate is \
         configured.";
}

#[derive(Default)]
pub(super) struct SecurityFiles {
    pub(super) ca: Option<ClusterCa>,
    pub(super) certificate: Option<Arc<OperatorCertificate>>,
}

impl SecurityFiles {
    /// # Errors
    /// Returns one line for each unusable file.
    pub(super) fn load(config: &Config) -> Result<Self, String> {
        let ca = config.cluster_ca.as_deref().map(load_ca).transpose();
        let ca = ca.map_err(|error| describe_ca_error(config, &error));
        let certificate = match (&config.tls_cert, &config.tls_key) {
            (Some(certificate), Some(key)) => OperatorCertificate::load(certificate, key)
                .map(Some)
                .map_err(|error| error.to_string()),
            _ => Ok(None),
        };

        match (ca, certificate) {
            (Ok(ca), Ok(certificate)) => Ok(Self { ca, certificate: certificate.map(Arc::new) }),
            (Err(problem), Ok(_)) | (Ok(_), Err(problem)) => Err(problem),
            (Err(first), Err(second)) => Err(format!("{first}\n{second}")),
        }
    }

    pub(super) fn start_tasks(&self, config: &Config, node: &Arc<Node>, spawn: &dyn Spawn) {
        if let Some(ca) = &self.ca {
            spawn.spawn(Box::pin(check_ca_rotation(
                ca.ids(),
                config.data_dir.clone(),
                Arc::clone(node),
            )));
        }
        if let Some(certificate) = &self.certificate {
            spawn.spawn(Box::pin(reload_loop(Arc::clone(certificate))));
        }
    }
}

/// Refuses to serve a secured node's data without a CA, unless the operator has asked for that.
pub(super) fn check_stays_secured(config: &Config) -> Result<(), ServeError> {
    let may_start = config.cluster_ca.is_some() || config.http_insecure;
    if may_start || !a3_storage::is_secured(&config.data_dir)? {
        return Ok(());
    }

    Err(ServeError::Security(format!(
        "{} holds the data of a secured node, but CLUSTER_CA is not set, so no request would need \
         an access token. Start the node with its previous settings. To turn security off on \
         purpose, start it once with HTTP_INSECURE=true",
        config.data_dir.display()
    )))
}

/// Records in the data directory whether the node is secured. The store must be open, so that this
/// process holds the directory's lock.
pub(super) fn record_whether_secured(config: &Config) -> Result<(), ServeError> {
    let has_ca = config.cluster_ca.is_some();
    if !has_ca && a3_storage::is_secured(&config.data_dir)? {
        tracing::warn!("turning security off, because HTTP_INSECURE is set and CLUSTER_CA is not");
    }
    Ok(a3_storage::set_secured(&config.data_dir, has_ca)?)
}

pub(super) fn describe_ca_error(config: &Config, error: &CaError) -> String {
    let path = config.cluster_ca.clone().unwrap_or_default();
    format!("CLUSTER_CA is {}, but {error}", path.display())
}

fn load_ca(path: &Path) -> Result<ClusterCa, CaError> {
    let ca = ClusterCa::load(path)?;

    // Only warn, because Kubernetes mounts secrets world-readable by default.
    if path.metadata().is_ok_and(|file| file.permissions().mode() & WORLD_READABLE != 0) {
        let path = path.display();
        tracing::warn!(
            "any local user can read CLUSTER_CA, which grants access to all data: run \
             `chmod o-r {path}`"
        );
    }
    Ok(ca)
}

/// Logs an error if the CA file contains none of the CAs that this node used before, which never
/// happens in a correct rotation. The node starts anyway, because the operator may have lost the
/// old file and replaced it on purpose.
async fn check_ca_rotation(ids: Vec<String>, data_dir: PathBuf, node: Arc<Node>) {
    let path = a3_storage::ca_ids_path(&data_dir);
    let current_ids = ids.join(" ");
    let previous_ids = tokio::fs::read_to_string(&path).await.unwrap_or_default();
    if previous_ids == current_ids {
        return;
    }

    if !previous_ids.is_empty() && !ids.iter().any(|id| previous_ids.contains(id)) {
        tracing::error!(
            "CLUSTER_CA ({current_ids}) is not the CA of this node's cluster ({previous_ids}). \
             Members, clients and access tokens that use the cluster's CA will not work with this \
             node. Do not restart any other node. Restore the previous file and restart this node. \
             If that file is lost, restart all nodes with the new one, and give clients its \
             certificate and new tokens"
        );
    }

    while !node.readiness().ready {
        tokio::time::sleep(READY_POLL_INTERVAL).await;
    }
    if let Err(error) = tokio::fs::write(&path, current_ids).await {
        tracing::warn!(%error, file = %path.display(), "cannot save the IDs of the cluster's CAs");
    }
}

/// Picks up renewed certificates for as long as the node runs. A persistent problem is logged once.
async fn reload_loop(certificate: Arc<OperatorCertificate>) {
    let expiry = metrics::gauge(CERTIFICATE_EXPIRY, &[]);
    let mut last_problem = None;

    loop {
        let result = certificate.reload(SystemClock.wall_ms()).map_err(|error| error.to_string());
        match &result {
            Ok(true) => {
                tracing::info!("reloaded TLS_CERT; new connections use the new certificate")
            }
            Err(problem) if last_problem.as_ref() != Some(problem) => {
                tracing::warn!("{problem}; keeping the current certificate");
            }
            _ => {}
        }
        last_problem = result.err();

        expiry.set(certificate.expires_at() as f64);
        tokio::time::sleep(RELOAD_INTERVAL).await;
    }
}
