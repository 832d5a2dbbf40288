//! The HTTPS certificates that a node presents to its clients.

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
use super::{CaError, ClusterCa, OperatorCertificate, TlsStream, node_crypto_provider};

/// A certificate older than this is reissued when the next client connects.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// The maximum number of cached certificates. One is issued for each local IP address that clients
/// connect to.
const CERTIFICATES_MAX: usize = 64;
/// A host name that all nodes share. A CLI that has the CA file sends this name in the TLS
/// handshake, so that the node presents its certificate from the cluster CA instead of `TLS_CERT`.
pub(crate) const CLUSTER_TLS_HOSTNAME: &str = "cluster.localhost";
/// The names that clients on the same machine use.
const LOOPBACK_HOSTS: &[&str] = &["localhost", "127.0.0.1", "::1"];
/// The ALPN identifiers for HTTP/2 and HTTP/1.1 (RFC 7301).
const ALPN_PROTOCOLS: &[&[u8]] = &[b"h2", b"http/1.1"];

/// Issues and caches HTTPS certificates.
///
/// Each certificate covers the node's names and the local address that the client connected to, so
/// the node does not need to know its machine's addresses in advance.
pub struct RestTls {
    ca: ClusterCa,
    host_names: Vec<String>,
    operator_cert: Option<Arc<OperatorCertificate>>,
    clock: Arc<dyn Clock>,
    cache: Mutex<BTreeMap<IpAddr, CachedAcceptor>>,
}

#[derive(Clone)]
struct CachedAcceptor {
    issued_at_ms: u64,
    acceptor: TlsAcceptor,
}

impl fmt::Debug for RestTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RestTls").field("names", &self.host_names).finish_non_exhaustive()
    }
}

impl RestTls {
    /// `names` lists the host names and addresses that remote clients use for this node.
    pub fn new(
        ca: ClusterCa,
        names: &[String],
        operator_cert: Option<Arc<OperatorCertificate>>,
        clock: Arc<dyn Clock>,
    ) -> Self {
        let (names, non_ascii): (Vec<_>, Vec<_>) =
            names.iter().cloned().partition(|n| n.is_ascii());
        for name in non_ascii {
            tracing::warn!(
                "this node's certificate omits the name {name}, which is not ASCII; if clients \
                 use that name, add its Punycode form (xn--...) to HTTP_HOSTS"
            );
        }

        Self { ca, host_names: names, operator_cert, clock, cache: Mutex::default() }
    }

    /// Performs the TLS handshake with a client.
    ///
    /// # Errors
    /// Fails if the client does not trust the certificate, or the connection is broken.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<TlsStream> {
        let address = stream.local_addr()?.ip().to_canonical();
        let acceptor = self.acceptor(address).map_err(io::Error::other)?;
        acceptor.accept(stream).await.map(TlsStream::new)
    }

    fn acceptor(&self, address: IpAddr) -> Result<TlsAcceptor, CaError> {
        let now_ms = self.clock.wall_ms();
        let mut cache = self.cache.lock();

        // Use the absolute difference, so that setting the clock back also triggers a renewal.
        if let Some(entry) = cache.get(&address)
            && u128::from(entry.issued_at_ms.abs_diff(now_ms)) < RENEWAL_INTERVAL.as_millis()
        {
            return Ok(entry.acceptor.clone());
        }

        if cache.len() >= CERTIFICATES_MAX {
            cache.clear();
        }
        let acceptor = self.build_acceptor(address, now_ms)?;
        cache.insert(address, CachedAcceptor { issued_at_ms: now_ms, acceptor: acceptor.clone() });
        Ok(acceptor)
    }

    fn build_acceptor(&self, address: IpAddr, now_ms: u64) -> Result<TlsAcceptor, CaError> {
        let mut names = self.host_names.clone();
        names.push(address.to_string());
        let is_address = |name: &&String| name.parse::<IpAddr>().is_ok();
        let addresses = names.iter().filter(is_address).cloned().collect();
        names.extend(
            LOOPBACK_HOSTS.iter().chain([&CLUSTER_TLS_HOSTNAME]).map(|name| (*name).to_owned()),
        );
        names.sort_unstable();
        names.dedup();

        let (certificate, key) =
            self.ca.issue_certificate(names, Validity::ForClients { now_ms })?;
        let cluster_cert = CertifiedKey::from_der(vec![certificate], key, &node_crypto_provider());
        let cluster_cert = Arc::new(cluster_cert.map_err(CaError::damaged)?);
        let resolver = CertificateResolver {
            cluster_cert,
            operator_cert: self.operator_cert.clone(),
            addresses,
        };

        let mut config = ServerConfig::builder_with_provider(Arc::new(node_crypto_provider()))
            .with_protocol_versions(&[&TLS13])
            .map_err(CaError::damaged)?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(resolver));
        config.alpn_protocols = ALPN_PROTOCOLS.iter().map(|name| name.to_vec()).collect();
        Ok(Arc::new(config).into())
    }
}

/// Selects the operator's certificate if it covers the name that the client requested, and the one
/// issued by the cluster CA otherwise.
#[derive(Debug)]
struct CertificateResolver {
    cluster_cert: Arc<CertifiedKey>,
    operator_cert: Option<Arc<OperatorCertificate>>,
    /// This node's IP addresses. They are matched against the operator's certificate if the client
    /// connects by IP address and thus sends no server name (SNI, RFC 6066).
    addresses: Vec<String>,
}

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let operator_cert =
            self.operator_cert.as_ref().and_then(|operator_cert| match hello.server_name() {
                Some(CLUSTER_TLS_HOSTNAME) => None,
                Some(name) => operator_cert.certified_key_for_host(name),
                None => self
                    .addresses
                    .iter()
                    .find_map(|address| operator_cert.certified_key_for_host(address)),
            });
        Some(operator_cert.unwrap_or_else(|| Arc::clone(&self.cluster_cert)))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    struct ManualClock(AtomicU64);

    impl Clock for ManualClock {
        fn wall_ms(&self) -> u64 {
            self.0.load(Ordering::SeqCst)
        }
    }

    #[test]
    fn certificates_are_renewed_daily_and_after_a_jump_of_the_clock() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), ClusterCa::create().unwrap()).unwrap();
        let now = 1_800_000_000_000;
        let clock = Arc::new(ManualClock(AtomicU64::new(now)));
        let ca = ClusterCa::load(file.path()).unwrap();
        // A name that is invalid in a certificate must not affect the other names.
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
