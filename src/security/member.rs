//! Mutual TLS 1.3 between members.
//!
//! Every certificate has two DNS names: one that all members share, and one derived from the node's
//! instance ID. A node that connects to a known peer verifies the second name. If a different
//! instance has taken over the peer's address, the handshake fails before any request is sent.

use std::io;
use std::sync::Arc;

use a3_types::InstanceId;
use rustls::client::Resumption;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::version::TLS13;
use rustls::{AlertDescription, CertificateError, ClientConfig, ServerConfig};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::ca::Validity;
use super::{CaError, ClusterCa, TlsStream, node_crypto_provider};

/// The DNS name in every member's certificate. `.localhost` is reserved (RFC 6761), so it cannot
/// collide with a public name.
const MEMBER_DNS_NAME: &str = "mesh.localhost";
/// The first byte of a TLS connection: the type of a handshake record (RFC 8446, section 5.1).
const HANDSHAKE_RECORD_TYPE: u8 = 22;

const CA_MISMATCH_ADVICE: &str = "if it is a member, restore the cluster's CA file on the node \
    where it changed, and restart that node. If it belongs to another cluster, check SEEDS";

/// Why the TLS handshake with a peer failed. No request has been sent at that point.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    #[error(
        "the peer has no TLS: copy this cluster's CLUSTER_CA to it, or set MESH_INSECURE=true on \
         this node"
    )]
    NoTls,
    #[error(
        "the peer's certificate is not from this node's CLUSTER_CA ({0}): {CA_MISMATCH_ADVICE}"
    )]
    OtherCa(String),
    /// The peer rejected this node's certificate.
    #[error("the peer does not trust this node's CLUSTER_CA ({0}): {CA_MISMATCH_ADVICE}")]
    Distrusted(String),
    #[error(
        "the peer did not present a certificate: only nodes with this cluster's CLUSTER_CA \
         may connect"
    )]
    NoCertificate,
    #[error("another instance answers at that address")]
    WrongInstance,
    #[error("the TLS handshake failed: {0}")]
    Failed(io::Error),
}

/// The certificate of this node, and the CAs that it trusts.
pub struct MemberTls {
    acceptor: TlsAcceptor,
    connector: TlsConnector,
    ca_id: String,
    /// Whether plaintext connections to and from peers are allowed.
    allows_plaintext: bool,
}

impl MemberTls {
    /// Issues a certificate for this instance. Its key exists only in memory, so the certificate
    /// becomes useless when the process exits.
    ///
    /// # Errors
    /// Fails if the certificate cannot be issued because the CA is damaged.
    pub fn new(ca: &ClusterCa, instance: InstanceId, allows_plain: bool) -> Result<Self, CaError> {
        let names = vec![MEMBER_DNS_NAME.to_owned(), instance_dns_name(instance)];
        let (certificate, key) = ca.issue_certificate(names, Validity::NeverExpires)?;
        let roots = Arc::new(ca.root_certificates()?);
        let chain = vec![certificate];
        let provider = Arc::new(node_crypto_provider());

        let client_verifier =
            WebPkiClientVerifier::builder_with_provider(roots.clone(), Arc::clone(&provider))
                .build()
                .map_err(CaError::damaged)?;
        let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&TLS13])
            .map_err(CaError::damaged)?
            .with_client_cert_verifier(client_verifier)
            .with_single_cert(chain.clone(), key.clone_key())
            .map_err(CaError::damaged)?;
        // Disable session resumption, so that every connection verifies the certificates.
        server.send_tls13_tickets = 0;

        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .map_err(CaError::damaged)?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, key)
            .map_err(CaError::damaged)?;
        client.resumption = Resumption::disabled();
        client.enable_sni = false;

        Ok(Self {
            acceptor: Arc::new(server).into(),
            connector: Arc::new(client).into(),
            ca_id: ca.id().to_owned(),
            allows_plaintext: allows_plain,
        })
    }

    pub(crate) fn allows_plaintext(&self) -> bool {
        self.allows_plaintext
    }

    /// Accepts a connection from a member, and returns the stream and the member's instance ID.
    ///
    /// # Errors
    /// Fails if the peer does not present a certificate from a trusted CA.
    pub async fn accept(
        &self,
        stream: TcpStream,
    ) -> Result<(TlsStream, InstanceId), HandshakeError> {
        let stream = self.acceptor.accept(stream).await.map_err(|e| self.classify_error(e))?;

        let certificates = stream.get_ref().1.peer_certificates();
        let instance = certificates.and_then(|chain| certified_instance(chain.first()?));
        let instance = instance.ok_or_else(|| HandshakeError::OtherCa(self.ca_id.clone()))?;
        Ok((TlsStream::new(stream), instance))
    }

    /// Connects to a member, and checks that it is the expected instance.
    ///
    /// # Errors
    /// Fails if the peer is not a member, or is a different instance.
    pub async fn connect(
        &self,
        stream: TcpStream,
        expected: Option<InstanceId>,
    ) -> Result<TlsStream, HandshakeError> {
        let name = expected.map_or_else(|| MEMBER_DNS_NAME.to_owned(), instance_dns_name);
        let name =
            ServerName::try_from(name).map_err(|e| HandshakeError::Failed(io::Error::other(e)))?;

        let handshake = self.connector.connect(name, stream).await;
        handshake.map(TlsStream::new).map_err(|e| self.classify_error(e))
    }

    fn classify_error(&self, error: io::Error) -> HandshakeError {
        match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
            Some(rustls::Error::InvalidMessage(_)) => HandshakeError::NoTls,
            Some(rustls::Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) => HandshakeError::WrongInstance,
            Some(rustls::Error::InvalidCertificate(_)) => {
                HandshakeError::OtherCa(self.ca_id.clone())
            }
            Some(rustls::Error::AlertReceived(AlertDescription::UnknownCA)) => {
                HandshakeError::Distrusted(self.ca_id.clone())
            }
            Some(rustls::Error::NoCertificatesPresented) => HandshakeError::NoCertificate,
            _ => HandshakeError::Failed(error),
        }
    }
}

/// Whether the peer is starting a TLS handshake. Waits for the first byte without consuming it.
///
/// # Errors
/// Fails if the connection fails, or the peer closes it without sending anything.
pub(crate) async fn begins_with_tls(stream: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    match stream.peek(&mut first).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(first == [HANDSHAKE_RECORD_TYPE]),
    }
}

fn instance_dns_name(instance: InstanceId) -> String {
    format!("{instance}.{MEMBER_DNS_NAME}")
}

fn certified_instance(certificate: &CertificateDer<'_>) -> Option<InstanceId> {
    let certificate = webpki::EndEntityCert::try_from(certificate).ok()?;
    let instance = |name: &str| name.strip_suffix(MEMBER_DNS_NAME)?.strip_suffix('.')?.parse().ok();
    certificate.valid_dns_names().find_map(instance)
}
