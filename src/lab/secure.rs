//! `a3 dev --secure`: creates the certificates and access token for a development cluster.

use std::path::{Path, PathBuf};
use std::{fs, io};

use a3_types::AccessToken;

use super::plan::node_data_dir;
use crate::toolkit::CliError;
use crate::toolkit::ca_file::{create, write_private};
use crate::toolkit::client::credentials::{self, DEV_CA_FILE};
use crate::toolkit::output::shell::quoted_path;

/// The lifetime of the admin token. Clients read the token only once, so it must outlast the
/// cluster.
const TOKEN_LIFETIME_S: u64 = 365 * 24 * 3600;

/// The files that clients need to connect to a secured cluster.
#[derive(Debug)]
pub(super) struct DevSecurity {
    pub(super) ca: PathBuf,
    /// The CA certificate, without its private key.
    pub(super) certificate: PathBuf,
    /// An access token with admin permissions.
    pub(super) token: PathBuf,
    /// Options for `curl -K`: the certificate and the token.
    curl_config: PathBuf,
}

impl DevSecurity {
    /// Writes the credential files to `dir` if `enable` is set or the cluster is already secured.
    /// This process then uses the cluster's credentials for its own requests.
    ///
    /// # Errors
    /// Fails if the files cannot be written, or if a secured cluster has lost its CA file.
    pub(super) fn prepare(dir: &Path, enable: bool) -> Result<Option<Self>, CliError> {
        let file = dir.join(DEV_CA_FILE);
        if enable && !file.exists() {
            create(&file)?;
        }
        // The nodes would refuse to start, but their advice does not apply to `a3 dev`.
        if !file.exists() && a3_storage::is_secured(&node_data_dir(dir, 1)).unwrap_or(false) {
            return Err(CliError::Configuration(format!(
                "this cluster is secured, but {} is missing; put it back, or add --secure to \
                 create a new CA",
                file.display()
            )));
        }
        credentials::use_dev_cluster(dir);
        let Some(ca) = credentials::cluster_ca()? else { return Ok(None) };

        let files = Self {
            ca: file,
            certificate: dir.join("ca.pem"),
            token: dir.join("admin.token"),
            curl_config: dir.join("curl.conf"),
        };

        // A token that is stored in a file can leak, so issue an ordinary client token instead of
        // saving the one that the CLI uses internally.
        let own_token = credentials::cli_token_claims();
        let token = ca.token_signer().sign(&AccessToken {
            name: "dev".to_owned(),
            cluster: Some(AccessToken::ANY_CLUSTER),
            expires: Some(own_token.created + TOKEN_LIFETIME_S),
            ..own_token
        });

        // curl's config format requires backslashes and quotes to be escaped.
        let path =
            files.certificate.display().to_string().replace('\\', r"\\").replace('"', r#"\""#);
        let curl = format!("cacert = \"{path}\"\nheader = \"Authorization: Bearer {token}\"\n");

        for (file, content) in [
            (&files.certificate, ca.certificates_pem().as_str()),
            (&files.token, token.as_str()),
            (&files.curl_config, curl.as_str()),
        ] {
            overwrite_file(file, content)
                .map_err(|e| CliError::Failed(format!("cannot write {}: {e}", file.display())))?;
        }
        Ok(Some(files))
    }

    /// Returns a `curl` command prefix that authenticates with the cluster.
    pub(super) fn curl_command(&self) -> String {
        format!("curl -K {}", quoted_path(&self.curl_config))
    }
}

/// Writes a credential file, replacing any copy from an earlier run because it may be out of date.
fn overwrite_file(file: &Path, content: &str) -> io::Result<()> {
    match fs::remove_file(file) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
        _ => write_private(file, content),
    }
}
