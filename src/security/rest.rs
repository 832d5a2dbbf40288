//! HTTPS: the certificates that a node shows to its clients.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use a3_ports::Clock;
use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;

use super::ca::Validity;
use super::{CaError, ClusterCa, OwnCertificate, TlsStream, node_provider};

/// How old a certificate gets before the next connection gets a new one.
const RENEW_AFTER: Duration = Duration::from_secs(24 * 3600);
/// Maximum number of certificates in memory. There is one for each address of this machine that
/// clients use.
const CERTIFICATES_MAX: usize = 64;
/// The name that every node of a cluster has. Commands with the file of the CA ask for it, and not
/// for an address. They thus get a certificate of this CA, even from a node that has an own one.
pub const CLUSTER_NAME: &str = "cluster.localhost";
/// The names by which every node is reached on its own machine.
const LOCAL_NAMES: &[&str] = &["localhost", "127.0.0.1", "::1"];
/// HTTP/2 and HTTP/1.1, as their names in TLS (RFC 7301).
const PROTOCOLS: &[&[u8]] = &[b"h2", b"http/1.1"];

/// Issues the certificates for REST.
///
/// A certificate has the names of the node, and the address at which the client has arrived. So the
/// node need not know the addresses of its machine.
pub struct RestTls {
    ca: ClusterCa,
    names: Vec<String>,
    own: Option<Arc<OwnCertificate>>,
    clock: Arc<dyn Clock>,
    issued: Mutex<BTreeMap<IpAddr, Issued>>,
}

#[derive(Clone)]
struct Issued {
    at_ms: u64,
    acceptor: TlsAcceptor,
}

impl fmt::Debug for RestTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RestTls").field("names", &self.names).finish_non_exhaustive()
    }
}

impl RestTls {
    /// Takes the names and addresses by which clients call this node, besides the local ones.
    pub fn new(
        ca: ClusterCa,
        names: &[String],
        own: Option<Arc<OwnCertificate>>,
        clock: Arc<dyn Clock>,
    ) -> Self {
        let (names, unfit): (Vec<_>, Vec<_>) = names.iter().cloned().partition(|n| n.is_ascii());
        for name in unfit {
            tracing::warn!(
                "the certificate of this node lacks the name {name}, which is not ASCII; if clients call it, add its Punycode form (xn--...) to HTTP_HOSTS"
            );
        }
        Self { ca, names, own, clock, issued: Mutex::default() }
    }

    /// Accepts a client.
    ///
    /// # Errors
    /// The client does not trust the certificate, or the connection is broken.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<TlsStream> {
        let address = stream.local_addr()?.ip().to_canonical();
        let acceptor = self.acceptor(address).map_err(io::Error::other)?;
        acceptor.accept(stream).await.map(TlsStream::new)
    }

    fn acceptor(&self, address: IpAddr) -> Result<TlsAcceptor, CaError> {
        let now_ms = self.clock.wall_ms();
        let mut issued = self.issued.lock();
        // A clock that was corrected also makes a new certificate necessary.
        let is_fresh =
            |known: &&Issued| u128::from(known.at_ms.abs_diff(now_ms)) < RENEW_AFTER.as_millis();
        if let Some(known) = issued.get(&address).filter(is_fresh) {
            return Ok(known.acceptor.clone());
        }
        if issued.len() >= CERTIFICATES_MAX {
            issued.clear();
        }
        let acceptor = self.issue(address, now_ms)?;
        issued.insert(address, Issued { at_ms: now_ms, acceptor: acceptor.clone() });
        Ok(acceptor)
    }

    fn issue(&self, address: IpAddr, now_ms: u64) -> Result<TlsAcceptor, CaError> {
        let mut names = self.names.clone();
        names.push(address.to_string());
        let is_address = |name: &&String| name.parse::<IpAddr>().is_ok();
        let addresses = names.iter().filter(is_address).cloned().collect();
        names.extend(LOCAL_NAMES.iter().chain([&CLUSTER_NAME]).map(|name| (*name).to_owned()));
        names.sort_unstable();
        names.dedup();
        let (certificate, key) = self.ca.issue(names, Validity::ForClients { now_ms })?;
        let issued = CertifiedKey::from_der(vec![certificate], key, &node_provider());
        let issued = Arc::new(issued.map_err(CaError::damaged)?);
        let choice = CertificateChoice { issued, own: self.own.clone(), addresses };
        let mut config = ServerConfig::builder_with_provider(Arc::new(node_provider()))
            .with_protocol_versions(&[&TLS13])
            .map_err(CaError::damaged)?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(choice));
        config.alpn_protocols = PROTOCOLS.iter().map(|name| name.to_vec()).collect();
        Ok(Arc::new(config).into())
    }
}

/// Gives a client the operator's certificate if that has the name which the client calls. All other
/// clients get the certificate of the cluster's CA.
#[derive(Debug)]
struct CertificateChoice {
    issued: Arc<CertifiedKey>,
    own: Option<Arc<OwnCertificate>>,
    /// A client that calls an address sends no name (RFC 6066, section 3). It calls one of these.
    addresses: Vec<String>,
}

impl ResolvesServerCert for CertificateChoice {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let own = self.own.as_ref().and_then(|own| match hello.server_name() {
            Some(CLUSTER_NAME) => None,
            Some(name) => own.for_name(name),
            None => self.addresses.iter().find_map(|address| own.for_name(address)),
        });
        Some(own.unwrap_or_else(|| Arc::clone(&self.issued)))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    struct SetClock(AtomicU64);

    impl Clock for SetClock {
        fn wall_ms(&self) -> u64 {
            self.0.load(Ordering::SeqCst)
        }
    }

    #[test]
    fn certificates_are_renewed_daily_and_after_a_jump_of_the_clock() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), ClusterCa::create().unwrap()).unwrap();
        let now = 1_800_000_000_000;
        let clock = Arc::new(SetClock(AtomicU64::new(now)));
        let ca = ClusterCa::load(file.path()).unwrap();
        // A name that no certificate can have does not prevent the others.
        let names = ["a3.example.com", "bücher.example"].map(str::to_owned);
        let tls = RestTls::new(ca, &names, None, clock.clone());
        let at = |address: &str, ms| {
            clock.0.store(ms, Ordering::SeqCst);
            Arc::clone(tls.acceptor(address.parse().unwrap()).unwrap().config())
        };
        let first = at("10.0.0.1", now);
        assert!(Arc::ptr_eq(&first, &at("10.0.0.1", now + 3_600_000)));
        assert!(!Arc::ptr_eq(&first, &at("10.0.0.2", now)));
        let renewed = at("10.0.0.1", now + 25 * 3_600_000);
        assert!(!Arc::ptr_eq(&first, &renewed));
        assert!(!Arc::ptr_eq(&renewed, &at("10.0.0.1", now - 3_600_000)));
    }
}
