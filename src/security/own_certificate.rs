//! An HTTPS certificate supplied by the operator, for example from Let's Encrypt.
//!
//! Invariant: invalid or mismatched files never replace the current certificate. This matters
//! because renewal tools write the certificate and the key one after the other.

use std::fmt;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::sign::{CertifiedKey, SigningKey};
use webpki::EndEntityCert;

use super::{node_crypto_provider, sanitize_pem};

/// The size limit for each file. A typical certificate chain is only a few kilobytes.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// Why `TLS_CERT` or `TLS_KEY` cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    #[error("cannot read {setting} ({}): {error}", .path.display())]
    Unreadable { setting: &'static str, path: PathBuf, error: io::Error },
    #[error(
        "TLS_CERT contains no complete certificate in PEM format; check that it is not swapped \
         with TLS_KEY"
    )]
    NoCertificate,
    #[error(
        "the certificate in TLS_CERT has no subjectAltName, which clients require; reissue the \
         certificate with one"
    )]
    NoNames,
    #[error("TLS_KEY contains no private key in PEM format; encrypted keys are not supported")]
    NoKey,
    #[error("the key in TLS_KEY does not match any certificate in TLS_CERT")]
    KeyMismatch,
    #[error(
        "TLS_CERT or TLS_KEY is damaged, or the key type is not RSA (2,048 to 4,096 bits), P-256, \
         P-384 or Ed25519: {0}"
    )]
    Damaged(String),
    #[error("the certificate in TLS_CERT is not valid yet; check the system clock")]
    NotValidYet,
    #[error("the certificate in TLS_CERT has expired; renew it, and the node will reload it")]
    Expired,
}

/// The certificate in `TLS_CERT`, with the key in `TLS_KEY`.
pub struct OperatorCertificate {
    certificate_path: PathBuf,
    key_path: PathBuf,
    current: Mutex<LoadedCertificate>,
}

impl fmt::Debug for OperatorCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = &self.certificate_path;
        f.debug_struct("OperatorCertificate").field("path", path).finish_non_exhaustive()
    }
}

impl OperatorCertificate {
    /// Loads both files without checking the validity period, because a node must be able to start
    /// and serve its peers even if its certificate has expired.
    ///
    /// # Errors
    /// Fails if a file is unusable, or the key does not match the certificate.
    pub fn load(certificate_path: &Path, key_path: &Path) -> Result<Self, CertificateError> {
        Ok(Self {
            current: Mutex::new(LoadedCertificate::read(certificate_path, key_path)?),
            certificate_path: certificate_path.to_owned(),
            key_path: key_path.to_owned(),
        })
    }

    /// Reloads both files, and returns whether the certificate has changed.
    ///
    /// # Errors
    /// Fails if the files are unusable, or the new certificate is expired or not yet valid. The
    /// current certificate then remains in use.
    pub(crate) fn reload(&self, now_ms: u64) -> Result<bool, CertificateError> {
        let candidate = LoadedCertificate::read(&self.certificate_path, &self.key_path)?;
        if now_ms / 1000 < candidate.not_before {
            return Err(CertificateError::NotValidYet);
        }
        if now_ms / 1000 > candidate.not_after {
            return Err(CertificateError::Expired);
        }

        let mut current = self.current.lock();
        let is_new = current.key.cert != candidate.key.cert;
        *current = candidate;
        Ok(is_new)
    }

    /// Returns when the current certificate expires, in Unix seconds.
    pub fn expires_at(&self) -> u64 {
        self.current.lock().not_after
    }

    /// Returns the current certificate if it covers this host name or address.
    pub(super) fn certified_key_for_host(&self, name: &str) -> Option<Arc<CertifiedKey>> {
        let key = Arc::clone(&self.current.lock().key);
        let certificate = EndEntityCert::try_from(key.cert.first()?).ok()?;
        certificate.verify_is_valid_for_subject_name(&ServerName::try_from(name).ok()?).ok()?;
        Some(Arc::clone(&key))
    }
}

/// A parsed certificate chain and its key. Times are in Unix seconds.
struct LoadedCertificate {
    key: Arc<CertifiedKey>,
    not_before: u64,
    not_after: u64,
}

impl LoadedCertificate {
    fn read(certificate_path: &Path, key_path: &Path) -> Result<Self, CertificateError> {
        let chain = read_file("TLS_CERT", certificate_path)?;
        let chain = CertificateDer::pem_slice_iter(&chain).collect::<Result<Vec<_>, _>>();
        let mut chain = chain.map_err(|_| CertificateError::NoCertificate)?;
        if chain.is_empty() {
            return Err(CertificateError::NoCertificate);
        }

        let key = PrivateKeyDer::from_pem_slice(&read_file("TLS_KEY", key_path)?);
        let key = key.map_err(|_| CertificateError::NoKey)?;
        let key = node_crypto_provider()
            .key_provider
            .load_private_key(key)
            .map_err(damaged_certificate_error)?;

        // The leaf certificate must come first. The order of the others does not matter (RFC 8446,
        // section 4.4.2).
        let leaf_index = find_leaf(&key, &chain)?;
        chain[..=leaf_index].reverse();

        let first = EndEntityCert::try_from(&chain[0]).map_err(damaged_certificate_error)?;
        if !has_subject_alt_names(&first) {
            return Err(CertificateError::NoNames);
        }
        let (not_before, not_after) = validity_period(&first)?;
        Ok(Self { key: Arc::new(CertifiedKey::new(chain, key)), not_before, not_after })
    }
}

/// Returns the index of the certificate that matches `key`.
fn find_leaf(
    key: &Arc<dyn SigningKey>,
    chain: &[CertificateDer<'static>],
) -> Result<usize, CertificateError> {
    let mut failure = CertificateError::KeyMismatch;
    for (index, certificate) in chain.iter().enumerate() {
        match CertifiedKey::new(vec![certificate.clone()], Arc::clone(key)).keys_match() {
            Ok(()) => return Ok(index),
            Err(rustls::Error::InconsistentKeys(_)) => {}
            Err(error) => failure = damaged_certificate_error(error),
        }
    }
    Err(failure)
}

fn damaged_certificate_error(error: impl fmt::Display) -> CertificateError {
    CertificateError::Damaged(error.to_string())
}

fn read_file(setting: &'static str, path: &Path) -> Result<Vec<u8>, CertificateError> {
    let read = || {
        let mut content = Vec::new();
        File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut content)?;
        if content.len() as u64 > FILE_BYTES_MAX {
            return Err(io::Error::other(format!("the file exceeds {FILE_BYTES_MAX} bytes")));
        }
        Ok(sanitize_pem(content))
    };
    read().map_err(|error| CertificateError::Unreadable { setting, path: path.to_owned(), error })
}

/// Whether a certificate covers any DNS name or IP address. `webpki` exposes the full list only in
/// its name mismatch error, so we trigger that error by verifying a dummy address.
fn has_subject_alt_names(certificate: &EndEntityCert<'_>) -> bool {
    let address = ServerName::from(std::net::Ipv4Addr::UNSPECIFIED);
    let error = certificate.verify_is_valid_for_subject_name(&address);
    !matches!(error, Err(webpki::Error::CertNotValidForName(names)) if names.presented.is_empty())
}

/// Returns a certificate's `notBefore` and `notAfter` times. `webpki` has no accessors for them, so
/// we verify the certificate at times far in the past and future, and read the limits from the
/// resulting errors. No issuer is needed, because the dates are checked first.
fn validity_period(certificate: &EndEntityCert<'_>) -> Result<(u64, u64), CertificateError> {
    let error_at = |seconds| {
        let time = UnixTime::since_unix_epoch(Duration::from_secs(seconds));
        let usage = webpki::KeyUsage::server_auth();
        certificate.verify_for_usage(&[], &[], &[], time, usage, None, None).err()
    };

    let not_before = match error_at(0) {
        Some(webpki::Error::CertNotValidYet { not_before, .. }) => not_before.as_secs(),
        _ => 0,
    };
    match error_at(u64::MAX) {
        Some(webpki::Error::CertExpired { not_after, .. }) => Ok((not_before, not_after.as_secs())),
        other => Err(damaged_certificate_error(other.unwrap_or(webpki::Error::BadDerTime))),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    /// 15 January 2027.
    const NOW_MS: u64 = 1_800_000_000_000;
    const START_OF_2028: u64 = 1_830_297_600;

    /// Returns a certificate that is valid between January 1 of the given years, and its key.
    fn pair(name: &str, from: i32, to: i32) -> (String, String) {
        let mut parameters =
            CertificateParams::new(name.split_whitespace().map(str::to_owned).collect::<Vec<_>>())
                .unwrap();
        parameters.not_before = date_time_ymd(from, 1, 1);
        parameters.not_after = date_time_ymd(to, 1, 1);
        let key = KeyPair::generate().unwrap();
        (parameters.self_signed(&key).unwrap().pem(), key.serialize_pem())
    }

    #[test]
    fn only_valid_files_replace_the_certificate() {
        let dir = tempfile::tempdir().unwrap();
        let certificate_path = dir.path().join("cert");
        let key_path = dir.path().join("key");
        let write = |(certificate, key): &(String, String)| {
            fs::write(&certificate_path, certificate).unwrap();
            fs::write(&key_path, key).unwrap();
        };
        let old = pair("old.example", 2026, 2028);
        let new = pair("new.example", 2027, 2029);

        write(&old);
        let own = OperatorCertificate::load(&certificate_path, &key_path).unwrap();
        assert!(!own.reload(NOW_MS).unwrap());

        for (files, reason) in [
            ((new.0.clone(), old.1.clone()), "does not match"),
            ((new.0[..new.0.len() / 2].to_owned(), new.1.clone()), "no complete certificate"),
            ((String::new(), new.1.clone()), "no complete certificate"),
            ((new.0.clone(), String::new()), "no private key"),
            ((new.0.replacen("MII", "AAA", 1), new.1.clone()), "damaged"),
            (("x".repeat(2 << 20), new.1.clone()), "exceeds"),
            (pair("", 2027, 2029), "no subjectAltName"),
            (pair("new.example", 2020, 2021), "has expired"),
            (pair("new.example", 2030, 2031), "not valid yet"),
        ] {
            write(&files);
            let error = own.reload(NOW_MS).unwrap_err().to_string();
            assert!(error.contains(reason), "{reason}: {error}");
            assert!(own.certified_key_for_host("old.example").is_some());
            assert!(own.certified_key_for_host("new.example").is_none());
            assert_eq!(own.expires_at(), START_OF_2028);
        }

        write(&new);
        assert!(own.reload(NOW_MS).unwrap());
        assert!(own.certified_key_for_host("old.example").is_none());
        assert!(own.certified_key_for_host("new.example").is_some());
    }

    #[test]
    fn chain_may_be_reversed_and_have_a_byte_order_mark() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let (issuer, _) = pair("", 2020, 2040);
        let (own, key) = pair("own.example", 2026, 2028);

        for chain in [format!("\u{feff}{own}{issuer}"), format!("{issuer}{own}")] {
            fs::write(file.path(), chain + &key).unwrap();
            let own = OperatorCertificate::load(file.path(), file.path()).unwrap();
            assert_eq!(own.certified_key_for_host("own.example").unwrap().cert.len(), 2);
            assert_eq!(own.expires_at(), START_OF_2028);
        }
    }

    #[test]
    fn expired_certificate_does_not_prevent_a_start() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let (certificate, key) = pair("old.example", 2020, 2021);
        fs::write(file.path(), certificate + &key).unwrap();
        let own = OperatorCertificate::load(file.path(), file.path()).unwrap();
        assert!(matches!(own.reload(NOW_MS), Err(CertificateError::Expired)));
    }
}
