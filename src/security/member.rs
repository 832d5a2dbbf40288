//! The connections between members: TLS 1.3, with certificates on both sides.
//!
//! Every certificate has two names: one that all members share, and one for the instance. A node
//! that calls a known instance demands the second one, so that another instance at that address is
//! noticed before anything is sent.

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
use super::{CaError, ClusterCa, TlsStream, node_provider};

/// The name that all members share. No public name is below `localhost` (RFC 6761).
const SHARED_NAME: &str = "mesh.localhost";
/// The first byte of a TLS connection: the type of a handshake record (RFC 8446, section 5.1).
const HANDSHAKE: u8 = 22;

const OTHER_CA: &str = "if it is a member, restart the node whose file has changed with the file of \
                        the others. If it belongs to another cluster, check SEEDS";

/// The reason why there is no trusted connection to a peer. Nothing was sent to it.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    #[error(
        "the peer has no TLS: copy this cluster's CLUSTER_CA to it, or set MESH_INSECURE=true on this node"
    )]
    NoTls,
    #[error("the peer's certificate is not from this node's CLUSTER_CA ({0}): {OTHER_CA}")]
    OtherCa(String),
    #[error("the peer does not trust this node's CLUSTER_CA ({0}): {OTHER_CA}")]
    Distrusted(String),
    #[error("the peer has no certificate: only nodes with this cluster's CLUSTER_CA may connect")]
    NoCertificate,
    #[error("another instance answers at that address")]
    OtherInstance,
    #[error("the TLS handshake failed: {0}")]
    Failed(io::Error),
}

/// The certificate of this node, and the CAs that it trusts.
pub struct MemberTls {
    acceptor: TlsAcceptor,
    connector: TlsConnector,
    ca: String,
    /// Whether peers without TLS may connect, and may be called.
    allows_plain: bool,
}

impl MemberTls {
    /// Creates a certificate for this instance. Its key is only in this process, so the certificate
    /// is valid until the process ends.
    ///
    /// # Errors
    /// The CA cannot sign.
    pub fn new(ca: &ClusterCa, instance: InstanceId, allows_plain: bool) -> Result<Self, CaError> {
        let names = vec![SHARED_NAME.to_owned(), name_of(instance)];
        let (certificate, key) = ca.issue(names, Validity::Always)?;
        let (roots, chain) = (Arc::new(ca.roots()?), vec![certificate]);
        let provider = Arc::new(node_provider());
        let callers =
            WebPkiClientVerifier::builder_with_provider(roots.clone(), Arc::clone(&provider))
                .build()
                .map_err(CaError::damaged)?;
        let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&TLS13])
            .map_err(CaError::damaged)?
            .with_client_cert_verifier(callers)
            .with_single_cert(chain.clone(), key.clone_key())
            .map_err(CaError::damaged)?;
        // Without resumption, every connection proves the certificates again.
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
            ca: ca.id().to_owned(),
            allows_plain,
        })
    }

    pub fn allows_plain(&self) -> bool {
        self.allows_plain
    }

    /// Accepts a member, and returns its instance.
    ///
    /// # Errors
    /// The caller has no certificate of a trusted CA.
    pub async fn accept(
        &self,
        stream: TcpStream,
    ) -> Result<(TlsStream, InstanceId), HandshakeError> {
        let stream = self.acceptor.accept(stream).await.map_err(|e| self.error(e))?;
        let certificates = stream.get_ref().1.peer_certificates();
        let instance = certificates.and_then(|chain| instance_of(chain.first()?));
        let instance = instance.ok_or_else(|| HandshakeError::OtherCa(self.ca.clone()))?;
        Ok((TlsStream::new(stream), instance))
    }

    /// Connects to a member, and checks that it is the expected instance.
    ///
    /// # Errors
    /// The peer is not this instance, or no member.
    pub async fn connect(
        &self,
        stream: TcpStream,
        expected: Option<InstanceId>,
    ) -> Result<TlsStream, HandshakeError> {
        let name = expected.map_or_else(|| SHARED_NAME.to_owned(), name_of);
        let name =
            ServerName::try_from(name).map_err(|e| HandshakeError::Failed(io::Error::other(e)))?;
        let connected = self.connector.connect(name, stream).await;
        connected.map(TlsStream::new).map_err(|e| self.error(e))
    }

    fn error(&self, error: io::Error) -> HandshakeError {
        match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
            Some(rustls::Error::InvalidMessage(_)) => HandshakeError::NoTls,
            Some(rustls::Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) => HandshakeError::OtherInstance,
            Some(rustls::Error::InvalidCertificate(_)) => HandshakeError::OtherCa(self.ca.clone()),
            Some(rustls::Error::AlertReceived(AlertDescription::UnknownCA)) => {
                HandshakeError::Distrusted(self.ca.clone())
            }
            Some(rustls::Error::NoCertificatesPresented) => HandshakeError::NoCertificate,
            _ => HandshakeError::Failed(error),
        }
    }
}

/// Whether the peer begins with TLS. Waits for its first byte, and leaves it in the stream.
///
/// # Errors
/// The connection is broken, or the peer has closed it without a byte.
pub async fn begins_with_tls(stream: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    match stream.peek(&mut first).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(first == [HANDSHAKE]),
    }
}

fn name_of(instance: InstanceId) -> String {
    format!("{instance}.{SHARED_NAME}")
}

fn instance_of(certificate: &CertificateDer<'_>) -> Option<InstanceId> {
    let certificate = webpki::EndEntityCert::try_from(certificate).ok()?;
    let instance = |name: &str| name.strip_suffix(SHARED_NAME)?.strip_suffix('.')?.parse().ok();
    certificate.valid_dns_names().find_map(instance)
}
