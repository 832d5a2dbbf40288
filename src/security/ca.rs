//! The CA of a cluster: a PEM file with a certificate and its private key.
//!
//! The file may consist of the files of several CAs. All of them are trusted, and the first one
//! signs. That is how a running cluster changes its CA: first every node trusts the new one, then
//! the new one signs, then the old one goes.
//!
//! A key alone in the form `EC PRIVATE KEY` is a whole CA, too, since the certificate follows from
//! the key. Helm can create such a key, but not that certificate.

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

use super::{TokenSigner, pem_text, provider};

/// The bytes of the id of a CA. People compare it by eye.
const ID_BYTES: usize = 4;

/// The beginning of the name of every CA. Its id follows.
const NAME: &str = "a3 cluster CA";

/// All clients support this kind. The default of `rcgen` takes ten times as long to sign with.
const KEY_KIND: &SignatureAlgorithm = &PKCS_ECDSA_P256_SHA256;
/// The label of a key by RFC 5915.
const BARE_KEY: &str = "EC PRIVATE KEY";
/// Turns the 121 bytes of such a key for P-256 into PKCS #8 (RFC 5208): the length, the version,
/// the algorithm with its curve, and the length of the key.
const PKCS8_HEAD: &[u8] = b"\x30\x81\x93\x02\x01\x00\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\
    \x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\x04\x79";
const DAY: Duration = Duration::from_secs(24 * 3600);

/// The reason why a file is no usable CA.
#[derive(Debug, thiserror::Error)]
pub enum CaError {
    #[error("cannot read it: {0}")]
    Unreadable(io::Error),
    #[error("it has no certificate")]
    NoCertificate,
    #[error(
        "`a3 ca new` did not create it, and nodes can use no other CA: run `a3 ca new`. A certificate of your own authority belongs in TLS_CERT"
    )]
    Foreign,
    #[error("it has no private key: copy the whole file that `a3 ca new` wrote")]
    NoKey,
    #[error(
        "its private key does not belong to its first certificate: copy the whole file that `a3 ca new` wrote"
    )]
    OtherKey,
    #[error("its certificate or its key is damaged: {0}")]
    Damaged(String),
}

impl CaError {
    pub(super) fn damaged(error: impl fmt::Display) -> Self {
        Self::Damaged(error.to_string())
    }
}

/// The dates of a certificate.
#[derive(Clone, Copy, Debug)]
pub(super) enum Validity {
    /// Members use no certificate longer than its process lives, and their clocks may be wrong.
    Always,
    /// Clients check the dates, and some reject a certificate that is valid for years. Their clocks
    /// may be a day behind.
    ForClients { now_ms: u64 },
}

impl Validity {
    fn apply(self, parameters: &mut CertificateParams) {
        let epoch = date_time_ymd(1970, 1, 1);
        (parameters.not_before, parameters.not_after) = match self {
            // This date means that the certificate has no end (RFC 5280, section 4.1.2.5).
            Self::Always => (epoch, date_time_ymd(9999, 12, 31)),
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
    ids: Vec<String>,
    tokens: TokenSigner,
}

impl ClusterCa {
    /// Creates a CA, and returns the content of its file.
    ///
    /// # Errors
    /// The system has no randomness.
    pub fn create() -> Result<String, CaError> {
        let key = KeyPair::generate_for(KEY_KIND).map_err(CaError::damaged)?;
        file_of(&key)
    }

    /// Loads the file of a CA.
    ///
    /// # Errors
    /// The file cannot be read, or is incomplete or damaged.
    pub fn load(path: &Path) -> Result<Self, CaError> {
        Self::read(&pem_text(fs::read(path).map_err(CaError::Unreadable)?))
    }

    fn read(pem: &[u8]) -> Result<Self, CaError> {
        let pem = &*with_certificates(pem)?;
        let certificates = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>();
        let certificates = certificates.map_err(CaError::damaged)?;
        let first = certificates.first().ok_or(CaError::NoCertificate)?;
        let subject = webpki::anchor_from_trusted_cert(first).map_err(CaError::damaged)?.subject;
        if !subject.windows(NAME.len()).any(|part| part == NAME.as_bytes()) {
            return Err(CaError::Foreign);
        }
        let keys = PrivateKeyDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>();
        let keys = keys.map_err(CaError::damaged)?;
        let tokens = TokenSigner::new(keys.iter().map(PrivateKeyDer::secret_der));
        let key = keys.first().ok_or(CaError::NoKey)?;
        let key = KeyPair::try_from(key).map_err(CaError::damaged)?;
        let ids = keys.iter().flat_map(KeyPair::try_from).map(|key| id_of(&key)).collect();
        let id = id_of(&key);
        let ca = Self { certificates, issuer: Issuer::new(parameters(&key), key), id, ids, tokens };
        ca.check_key()?;
        Ok(ca)
    }

    /// Returns a short name of the CA, by which people compare the files of two nodes.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the ids of all CAs in the file.
    pub fn ids(&self) -> Vec<String> {
        self.ids.clone()
    }

    /// Returns what signs the access tokens of the cluster.
    pub fn tokens(&self) -> &TokenSigner {
        &self.tokens
    }

    /// Returns the certificates in PEM, without the private key.
    pub fn certificates_pem(&self) -> String {
        let pem = |certificate: &CertificateDer<'_>| Pem::new("CERTIFICATE", certificate.as_ref());
        self.certificates.iter().map(|certificate| pem::encode(&pem(certificate))).collect()
    }

    /// Returns the TLS settings of a client that trusts only this CA.
    ///
    /// # Errors
    /// The certificates of the CA are unusable.
    pub fn client_config(&self) -> Result<ClientConfig, CaError> {
        let config = ClientConfig::builder_with_provider(Arc::new(provider()))
            .with_protocol_versions(&[&TLS13])
            .map_err(CaError::damaged)?;
        Ok(config.with_root_certificates(self.roots()?).with_no_client_auth())
    }

    /// Creates a key and a certificate for these names.
    pub(super) fn issue(
        &self,
        names: Vec<String>,
        validity: Validity,
    ) -> Result<(CertificateDer<'static>, PrivateKeyDer<'static>), CaError> {
        let key = KeyPair::generate_for(KEY_KIND).map_err(CaError::damaged)?;
        let mut parameters = CertificateParams::new(names).map_err(CaError::damaged)?;
        parameters.distinguished_name = DistinguishedName::new();
        parameters.distinguished_name.push(DnType::CommonName, "a3.store");
        // Python demands it since version 3.13.
        parameters.use_authority_key_identifier_extension = true;
        if let Validity::ForClients { .. } = validity {
            // Apple's systems demand it. Members use their certificates on both sides.
            parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        }
        validity.apply(&mut parameters);
        let certificate = parameters.signed_by(&key, &self.issuer).map_err(CaError::damaged)?;
        Ok((certificate.der().clone(), PrivateKeyDer::Pkcs8(key.serialize_der().into())))
    }

    /// Returns the certificates that prove a member.
    pub(super) fn roots(&self) -> Result<RootCertStore, CaError> {
        roots_of(&self.certificates)
    }

    /// Checks the private key by a certificate that it signs.
    fn check_key(&self) -> Result<(), CaError> {
        let (certificate, _) = self.issue(vec!["localhost".to_owned()], Validity::Always)?;
        let certificate =
            webpki::EndEntityCert::try_from(&certificate).map_err(CaError::damaged)?;
        let first = roots_of(&self.certificates[..1])?;
        let verified = certificate.verify_for_usage(
            webpki::ALL_VERIFICATION_ALGS,
            &first.roots,
            &[],
            rustls::pki_types::UnixTime::since_unix_epoch(Duration::ZERO),
            webpki::KeyUsage::server_auth(),
            None,
            None,
        );
        verified.map(drop).map_err(|_| CaError::OtherKey)
    }
}

fn file_of(key: &KeyPair) -> Result<String, CaError> {
    let certificate = parameters(key).self_signed(key).map_err(CaError::damaged)?;
    Ok(certificate.pem() + &key.serialize_pem())
}

/// Replaces each bare key in a file with the whole file of its CA.
fn with_certificates(file: &[u8]) -> Result<Vec<u8>, CaError> {
    let parts = pem::parse_many(file).unwrap_or_default();
    let count = |tag: &str| parts.iter().filter(|part| part.tag() == tag).count();
    // With a certificate of its own, such a key belongs to another authority.
    if count(BARE_KEY) == 0 || count("CERTIFICATE") > count("PRIVATE KEY") {
        return Ok(file.to_vec());
    }
    let whole = |part: &Pem| match part.tag() {
        BARE_KEY => {
            let key = KeyPair::try_from([PKCS8_HEAD, part.contents()].concat());
            file_of(&key.map_err(|_| CaError::Foreign)?)
        }
        _ => Ok(pem::encode(part)),
    };
    parts.iter().map(whole).collect::<Result<String, _>>().map(String::into_bytes)
}

fn roots_of(certificates: &[CertificateDer<'static>]) -> Result<RootCertStore, CaError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates {
        roots.add(certificate.clone()).map_err(CaError::damaged)?;
    }
    Ok(roots)
}

/// Returns the parameters of a CA's certificate. They depend on the key alone, so that the issuer
/// needs no other part of the certificate.
fn parameters(key: &KeyPair) -> CertificateParams {
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name = DistinguishedName::new();
    parameters.distinguished_name.push(DnType::CommonName, format!("{NAME} {}", id_of(key)));
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Validity::Always.apply(&mut parameters);
    parameters
}

fn id_of(key: &KeyPair) -> String {
    let sha256 = digest(&SHA256, key.public_key_raw());
    sha256.as_ref().iter().take(ID_BYTES).map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_of_a_new_ca_is_read_again() {
        let file = ClusterCa::create().unwrap();
        let (one, two) = (ClusterCa::read(file.as_bytes()), ClusterCa::read(file.as_bytes()));
        assert_eq!(one.unwrap().id(), two.unwrap().id());
    }

    #[test]
    fn bare_key_is_a_whole_ca_unless_it_has_a_foreign_certificate() {
        // `ring` leaves out the curve, which Helm and OpenSSL write between the two keys.
        let key = KeyPair::generate_for(KEY_KIND).unwrap();
        let inner = &key.serialized_der()[29..];
        let curve = b"\xa0\x0a\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07";
        let der = [b"\x30\x77", &inner[2..39], curve, &inner[39..]].concat();
        let bare = pem::encode(&Pem::new(BARE_KEY, der));
        let read = |text: &str| ClusterCa::read(text.as_bytes());
        assert_eq!(read(&bare).unwrap().id(), id_of(&key));
        let both = read(&(ClusterCa::create().unwrap() + &bare)).unwrap();
        assert!(both.certificates.len() == 2 && both.id() != id_of(&key));
        let foreign = rcgen::generate_simple_self_signed(["ca.example".to_owned()]).unwrap();
        assert!(matches!(read(&(bare + &foreign.cert.pem())), Err(CaError::Foreign)));
    }

    #[test]
    fn file_from_windows_is_read() {
        let (text, file) = (ClusterCa::create().unwrap(), tempfile::NamedTempFile::new().unwrap());
        let marked = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let wide = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for content in [marked.into_bytes(), wide] {
            fs::write(file.path(), content).unwrap();
            let ca = ClusterCa::load(file.path()).unwrap();
            assert_eq!(ca.id(), ClusterCa::read(text.as_bytes()).unwrap().id());
        }
    }

    #[test]
    fn incomplete_file_is_refused_with_the_reason() {
        let [one, other] = [(); 2].map(|()| ClusterCa::create().unwrap());
        let split = |file: &str| {
            let (certificate, key) = file.split_once("-----BEGIN PRIVATE").unwrap();
            (certificate.to_owned(), format!("-----BEGIN PRIVATE{key}"))
        };
        let ((certificate, key), (_, other_key)) = (split(&one), split(&other));
        let refused = |text: &str| ClusterCa::read(text.as_bytes()).err().unwrap();
        assert!(matches!(refused(""), CaError::NoCertificate));
        assert!(matches!(refused(&key), CaError::NoCertificate));
        assert!(matches!(refused(&certificate), CaError::NoKey));
        assert!(matches!(refused(&(certificate.clone() + &other_key)), CaError::OtherKey));
        let foreign = rcgen::generate_simple_self_signed(["ca.example".to_owned()]).unwrap();
        let foreign = foreign.cert.pem() + &foreign.signing_key.serialize_pem();
        assert!(matches!(refused(&foreign), CaError::Foreign));
        let cut = one.replacen("MII", "", 1);
        assert!(matches!(refused(&cut), CaError::Damaged(_)), "{:?}", refused(&cut));
    }
}
