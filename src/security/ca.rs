//! The cluster CA: a PEM file that contains a certificate and its private key.
//!
//! Several CA files can be concatenated. All of them are trusted, but only the first one signs.
//! This lets a running cluster rotate its CA in three steps: trust the new CA everywhere, sign with
//! it, and finally remove the old one.
//!
//! A bare `EC PRIVATE KEY` also works as a CA, because the certificate can be derived from the key.
//! Helm can generate such a key, but not the matching certificate.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, fs, io};

use pem::Pem;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SignatureAlgorithm, date_time_ymd,
};
use ring::digest::{SHA256, digest};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::version::TLS13;
use rustls::{ClientConfig, RootCertStore};

use super::{TokenSigner, crypto_provider, sanitize_pem};

/// The length of a CA's ID, which is short enough to compare by eye.
const ID_BYTES: usize = 4;

/// A CA's common name is this prefix followed by its ID.
const COMMON_NAME_PREFIX: &str = "a3 cluster CA";

/// The algorithm for new keys. All clients support it, and it signs ten times faster than `rcgen`'s
/// default.
const KEY_ALGORITHM: &SignatureAlgorithm = &PKCS_ECDSA_P256_SHA256;
/// The PEM label of an RFC 5915 key.
const SEC1_KEY_PEM_LABEL: &str = "EC PRIVATE KEY";
/// Prepending this header converts a 121-byte RFC 5915 P-256 key to PKCS #8 (RFC 5208). It encodes
/// the total length, the version, the algorithm and curve, and the key's length.
const PKCS8_HEADER: &[u8] = b"\x30\x81\x93\x02\x01\x00\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\
    \x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\x04\x79";
const DAY: Duration = Duration::from_secs(24 * 3600);

/// Why a file cannot be used as the cluster CA. Callers print the file's path before the message.
#[derive(Debug, thiserror::Error)]
pub enum CaError {
    #[error("the file cannot be read: {0}")]
    Unreadable(io::Error),
    #[error("the file contains no certificate")]
    NoCertificate,
    #[error(
        "the file was not created by `a3 ca new`, and nodes cannot use any other CA: run `a3 ca \
         new`. To use a certificate from your own authority, set TLS_CERT"
    )]
    NotCreatedByA3,
    #[error("the file contains no private key: copy the whole file that `a3 ca new` wrote")]
    NoKey,
    #[error(
        "the private key does not match the first certificate: copy the whole file that `a3 ca \
         new` wrote"
    )]
    KeyMismatch,
    #[error("the certificate or key is damaged: {0}")]
    Damaged(String),
}

impl CaError {
    pub(super) fn damaged(error: impl fmt::Display) -> Self {
        Self::Damaged(error.to_string())
    }
}

/// A certificate's validity period.
#[derive(Clone, Copy, Debug)]
pub(super) enum Validity {
    /// Never expires. Used between members, so that a wrong clock cannot break the mesh. This is
    /// safe because the private key exists only in the memory of one process.
    NeverExpires,
    /// Valid for 90 days, because some clients reject certificates that are valid for years. The
    /// period starts a day early in case a client's clock is behind.
    ForClients { now_ms: u64 },
}

impl Validity {
    fn apply(self, parameters: &mut CertificateParams) {
        let epoch = date_time_ymd(1970, 1, 1);
        (parameters.not_before, parameters.not_after) = match self {
            // This date means that the certificate never expires (RFC 5280, section 4.1.2.5).
            Self::NeverExpires => (epoch, date_time_ymd(9999, 12, 31)),
            Self::ForClients { now_ms } => {
                let now = epoch + Duration::from_millis(now_ms);
                (now - DAY, now + 90 * DAY)
            }
        };
    }
}

/// The CA of a cluster, with its private key.
pub struct ClusterCa {
    certificates: Vec<CertificateDer<'static>>,
    issuer: Issuer<'static, KeyPair>,
    id: String,
    ca_ids: Vec<String>,
    token_signer: TokenSigner,
}

impl ClusterCa {
    /// Creates a CA, and returns the content of its file.
    ///
    /// # Errors
    /// Fails if the system's random number generator fails.
    pub fn create() -> Result<String, CaError> {
        let key = KeyPair::generate_for(KEY_ALGORITHM).map_err(CaError::damaged)?;
        encode_ca_file(&key)
    }

    /// Loads a CA file.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or is incomplete or damaged.
    pub fn load(path: &Path) -> Result<Self, CaError> {
        Self::from_pem(&sanitize_pem(fs::read(path).map_err(CaError::Unreadable)?))
    }

    fn from_pem(pem: &[u8]) -> Result<Self, CaError> {
        let pem = &*expand_bare_keys(pem)?;
        let certificates = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>();
        let certificates = certificates.map_err(CaError::damaged)?;

        let first = certificates.first().ok_or(CaError::NoCertificate)?;
        let subject = webpki::anchor_from_trusted_cert(first).map_err(CaError::damaged)?.subject;
        if !subject
            .windows(COMMON_NAME_PREFIX.len())
            .any(|part| part == COMMON_NAME_PREFIX.as_bytes())
        {
            return Err(CaError::NotCreatedByA3);
        }

        let keys = PrivateKeyDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>();
        let keys = keys.map_err(CaError::damaged)?;
        let ids_and_keys = keys
            .iter()
            .filter_map(|key| Some((fingerprint(&KeyPair::try_from(key).ok()?), key.secret_der())));
        let ca_ids = ids_and_keys.clone().map(|(id, _)| id).collect();
        let token_signer = TokenSigner::new(ids_and_keys);

        let key = keys.first().ok_or(CaError::NoKey)?;
        let key = KeyPair::try_from(key).map_err(CaError::damaged)?;
        let id = fingerprint(&key);

        let ca = Self {
            certificates,
            issuer: Issuer::new(certificate_params(&key), key),
            id,
            ca_ids,
            token_signer,
        };
        ca.check_key()?;
        Ok(ca)
    }

    /// Returns a short fingerprint that operators can use to compare two nodes' CA files.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the ids of all CAs in the file.
    pub fn ids(&self) -> Vec<String> {
        self.ca_ids.clone()
    }

    /// Returns the signer for the cluster's access tokens.
    pub fn token_signer(&self) -> &TokenSigner {
        &self.token_signer
    }

    /// Returns the certificates in PEM, without the private key.
    pub(crate) fn certificates_pem(&self) -> String {
        let pem = |certificate: &CertificateDer<'_>| Pem::new("CERTIFICATE", certificate.as_ref());
        self.certificates.iter().map(|certificate| pem::encode(&pem(certificate))).collect()
    }

    /// Returns the TLS settings of a client that trusts only this CA.
    ///
    /// # Errors
    /// Fails if the certificates of the CA are unusable.
    pub fn client_config(&self) -> Result<ClientConfig, CaError> {
        let config = ClientConfig::builder_with_provider(Arc::new(crypto_provider()))
            .with_protocol_versions(&[&TLS13])
            .map_err(CaError::damaged)?;
        Ok(config.with_root_certificates(self.root_certificates()?).with_no_client_auth())
    }

    /// Generates a key and issues a certificate that covers `names`.
    pub(super) fn issue_certificate(
        &self,
        names: Vec<String>,
        validity: Validity,
    ) -> Result<(CertificateDer<'static>, PrivateKeyDer<'static>), CaError> {
        let key = KeyPair::generate_for(KEY_ALGORITHM).map_err(CaError::damaged)?;

        let mut parameters = CertificateParams::new(names).map_err(CaError::damaged)?;
        parameters.distinguished_name = DistinguishedName::new();
        parameters.distinguished_name.push(DnType::CommonName, "a3.store");
        // Python 3.13 and later require this extension.
        parameters.use_authority_key_identifier_extension = true;
        if let Validity::ForClients { .. } = validity {
            // Apple platforms require this extension. Mesh certificates omit it, because a member
            // acts as both client and server.
            parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        }
        validity.apply(&mut parameters);

        let certificate = parameters.signed_by(&key, &self.issuer).map_err(CaError::damaged)?;
        Ok((certificate.der().clone(), PrivateKeyDer::Pkcs8(key.serialize_der().into())))
    }

    /// Returns the root certificates against which members are verified.
    pub(super) fn root_certificates(&self) -> Result<RootCertStore, CaError> {
        root_store(&self.certificates)
    }

    /// Checks that the private key matches the CA, by issuing a test certificate and verifying it.
    fn check_key(&self) -> Result<(), CaError> {
        let (certificate, _) =
            self.issue_certificate(vec!["localhost".to_owned()], Validity::NeverExpires)?;
        let certificate =
            webpki::EndEntityCert::try_from(&certificate).map_err(CaError::damaged)?;
        let first = root_store(&self.certificates[..1])?;

        let verified = certificate.verify_for_usage(
            webpki::ALL_VERIFICATION_ALGS,
            &first.roots,
            &[],
            rustls::pki_types::UnixTime::since_unix_epoch(Duration::ZERO),
            webpki::KeyUsage::server_auth(),
            None,
            None,
        );
        verified.map(drop).map_err(|_| CaError::KeyMismatch)
    }
}

fn encode_ca_file(key: &KeyPair) -> Result<String, CaError> {
    let certificate = certificate_params(key).self_signed(key).map_err(CaError::damaged)?;
    Ok(certificate.pem() + &key.serialize_pem())
}

/// Expands each bare key in a PEM file into a CA certificate and its key.
fn expand_bare_keys(file: &[u8]) -> Result<Vec<u8>, CaError> {
    let parts = pem::parse_many(file).unwrap_or_default();
    let count = |tag: &str| parts.iter().filter(|part| part.tag() == tag).count();

    // Leave the file unchanged if it has no bare keys. Do the same if an EC key already comes with
    // a certificate, which means that another tool created the CA.
    if count(SEC1_KEY_PEM_LABEL) == 0 || count("CERTIFICATE") > count("PRIVATE KEY") {
        return Ok(file.to_vec());
    }

    let expand = |part: &Pem| match part.tag() {
        SEC1_KEY_PEM_LABEL => {
            let key = KeyPair::try_from([PKCS8_HEADER, part.contents()].concat());
            encode_ca_file(&key.map_err(|_| CaError::NotCreatedByA3)?)
        }
        _ => Ok(pem::encode(part)),
    };
    parts.iter().map(expand).collect::<Result<String, _>>().map(String::into_bytes)
}

fn root_store(certificates: &[CertificateDer<'static>]) -> Result<RootCertStore, CaError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates {
        roots.add(certificate.clone()).map_err(CaError::damaged)?;
    }
    Ok(roots)
}

/// Returns the parameters for a CA certificate. They depend only on the key, so the issuer can be
/// rebuilt without parsing the certificate.
fn certificate_params(key: &KeyPair) -> CertificateParams {
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name = DistinguishedName::new();
    parameters
        .distinguished_name
        .push(DnType::CommonName, format!("{COMMON_NAME_PREFIX} {}", fingerprint(key)));
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Validity::NeverExpires.apply(&mut parameters);
    parameters
}

fn fingerprint(key: &KeyPair) -> String {
    let sha256 = digest(&SHA256, key.public_key_raw());
    sha256.as_ref().iter().take(ID_BYTES).map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_ca_has_a_stable_id() {
        let file = ClusterCa::create().unwrap();

        let first = ClusterCa::from_pem(file.as_bytes()).unwrap();
        let second = ClusterCa::from_pem(file.as_bytes()).unwrap();

        assert_eq!(first.id(), second.id());
    }

    #[test]
    fn private_key_suffices_as_a_ca_unless_paired_with_a_foreign_certificate() {
        // `ring` leaves out the curve, which Helm and OpenSSL write between the two keys.
        let key = KeyPair::generate_for(KEY_ALGORITHM).unwrap();
        let inner = &key.serialized_der()[29..];
        let curve = b"\xa0\x0a\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07";
        let der = [b"\x30\x77", &inner[2..39], curve, &inner[39..]].concat();
        let bare = pem::encode(&Pem::new(SEC1_KEY_PEM_LABEL, der));

        let read = |text: &str| ClusterCa::from_pem(text.as_bytes());
        assert_eq!(read(&bare).unwrap().id(), fingerprint(&key));

        let both = read(&(ClusterCa::create().unwrap() + &bare)).unwrap();
        assert_eq!(both.certificates.len(), 2);
        assert_ne!(both.id(), fingerprint(&key));

        let foreign = rcgen::generate_simple_self_signed(["ca.example".to_owned()]).unwrap();
        assert!(matches!(read(&(bare + &foreign.cert.pem())), Err(CaError::NotCreatedByA3)));
    }

    #[test]
    fn file_from_windows_is_read() {
        let text = ClusterCa::create().unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        let with_bom = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let utf16 = with_bom.encode_utf16().flat_map(u16::to_le_bytes).collect();

        for content in [with_bom.into_bytes(), utf16] {
            fs::write(file.path(), content).unwrap();
            let ca = ClusterCa::load(file.path()).unwrap();
            assert_eq!(ca.id(), ClusterCa::from_pem(text.as_bytes()).unwrap().id());
        }
    }

    #[test]
    fn incomplete_file_is_refused_with_the_reason() {
        let [one, other] = [(); 2].map(|()| ClusterCa::create().unwrap());
        let split = |file: &str| {
            let (certificate, key) = file.split_once("-----BEGIN PRIVATE").unwrap();
            (certificate.to_owned(), format!("-----BEGIN PRIVATE{key}"))
        };
        let (certificate, key) = split(&one);
        let (_, other_key) = split(&other);
        let read_error = |text: &str| ClusterCa::from_pem(text.as_bytes()).err().unwrap();

        assert!(matches!(read_error(""), CaError::NoCertificate));
        assert!(matches!(read_error(&key), CaError::NoCertificate));
        assert!(matches!(read_error(&certificate), CaError::NoKey));
        assert!(matches!(read_error(&(certificate.clone() + &other_key)), CaError::KeyMismatch));

        let foreign = rcgen::generate_simple_self_signed(["ca.example".to_owned()]).unwrap();
        let foreign = foreign.cert.pem() + &foreign.signing_key.serialize_pem();
        assert!(matches!(read_error(&foreign), CaError::NotCreatedByA3));

        let corrupt = one.replacen("MII", "", 1);
        assert!(matches!(read_error(&corrupt), CaError::Damaged(_)), "{:?}", read_error(&corrupt));
    }
}
