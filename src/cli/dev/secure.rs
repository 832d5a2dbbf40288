//! `a3 dev --secure`: the files of a secured development cluster.

use std::path::{Path, PathBuf};
use std::{fs, io};

use a3_types::AccessToken;

use super::plan::quoted_path;
use crate::cli::CliError;
use crate::cli::ca::{create, write_private};
use crate::cli::client::credentials::{self, DEV_CA_FILE};

/// How long the token in the files is valid, in seconds. Clients read it only once, so it must
/// outlast a run of the cluster.
const TOKEN_VALID_S: u64 = 365 * 24 * 3600;

/// The files with which clients reach a secured cluster.
#[derive(Debug)]
pub(super) struct DevSecurity {
    pub(super) ca: PathBuf,
    /// The certificate of the CA, without its key.
    pub(super) certificate: PathBuf,
    /// The access token of an administrator.
    pub(super) token: PathBuf,
    /// Options for `curl -K`: the certificate and the token.
    curl: PathBuf,
}

impl DevSecurity {
    /// Creates the files if the cluster is secured, or shall be from now on. From then on, this
    /// process uses them, too.
    ///
    /// # Errors
    /// The files cannot be written.
    pub(super) fn prepare(dir: &Path, is_wanted: bool) -> Result<Option<Self>, CliError> {
        let file = dir.join(DEV_CA_FILE);
        if is_wanted && !file.exists() {
            create(&file)?;
        }
        credentials::use_dev_cluster(dir);
        let Some(ca) = credentials::cluster_ca()? else { return Ok(None) };
        let files = Self {
            ca: file,
            certificate: dir.join("ca.pem"),
            token: dir.join("admin.token"),
            curl: dir.join("curl.conf"),
        };
        let certificate = &files.certificate;
        // A token in a file can leak, so nodes treat it like that of any client.
        let (name, cluster) = ("dev".to_owned(), Some(AccessToken::ANY_CLUSTER));
        let own = credentials::own_token();
        let expires = Some(own.created + TOKEN_VALID_S);
        let token = ca.tokens().sign(&AccessToken { name, cluster, expires, ..own });
        // In this format, a backslash and a quotation mark need a backslash.
        let path = certificate.display().to_string().replace('\\', r"\\").replace('"', r#"\""#);
        let curl = format!("cacert = \"{path}\"\nheader = \"Authorization: Bearer {token}\"\n");
        for (file, content) in [
            (certificate, ca.certificates_pem().as_str()),
            (&files.token, token.as_str()),
            (&files.curl, curl.as_str()),
        ] {
            replace(file, content)
                .map_err(|e| CliError::Failed(format!("cannot write {}: {e}", file.display())))?;
        }
        Ok(Some(files))
    }

    /// Returns the beginning of a command line.
    pub(super) fn curl(&self) -> String {
        format!("curl -K {}", quoted_path(&self.curl))
    }
}

/// Replaces a file from an earlier start. Its token may have expired.
fn replace(file: &Path, content: &str) -> io::Result<()> {
    match fs::remove_file(file) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
        _ => write_private(file, content),
    }
}
