//! TLS between the members of a cluster, and for their clients.
//!
//! A single file secures a cluster: its CA certificate and private key ([`ClusterCa`]). Every
//! member has a copy and issues its own certificates, one for its peers ([`MemberTls`]) and others
//! for clients ([`RestTls`]). These certificates exist only in memory, so there are no files to
//! renew, and no node depends on another to get one. Operators can also supply a certificate for
//! clients ([`OperatorCertificate`]).
//!
//! Invariants:
//! - Both ends of a mesh connection prove that they have the CA's key. A certificate identifies the
//!   node's instance rather than its address, because addresses and host names can change.
//! - Connections between members do not depend on the clock.
//! - Private keys never leave this module, except when a new CA file is created.
//!
//! Caveat: any member can issue a certificate for any instance, but it can already read and write
//! all data. If a machine is compromised, the CA must be rotated.

mod ca;
mod member;
mod own_certificate;
mod rest;
mod stream;
mod tokens;

pub use ca::{CaError, ClusterCa};
pub(crate) use member::begins_with_tls;
pub use member::{HandshakeError, MemberTls};
pub use own_certificate::{CertificateError, OperatorCertificate};
pub(crate) use rest::CLUSTER_TLS_HOSTNAME;
pub use rest::RestTls;
pub use stream::TlsStream;
pub use tokens::TokenSigner;

use std::io;
use std::path::Path;

use rustls::crypto::ring::cipher_suite::{
    TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256,
};
use rustls::crypto::ring::kx_group::{SECP256R1, SECP384R1, X25519};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, RootCertStore};

/// Strips NUL and non-ASCII bytes from a PEM file, because Windows editors and shells may add a
/// byte order mark or write UTF-16.
fn sanitize_pem(mut file: Vec<u8>) -> Vec<u8> {
    file.retain(|byte| byte.is_ascii() && *byte != 0);
    file
}

/// Returns the TLS configuration of a client that trusts only the certificates in a PEM file.
///
/// # Errors
/// Fails if the file cannot be read, or contains no certificate.
pub(crate) fn client_config_from_pem(file: &Path) -> io::Result<ClientConfig> {
    let text = sanitize_pem(std::fs::read(file)?);
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(&text).map_while(Result::ok));
    if roots.is_empty() {
        return Err(io::Error::other("it contains no certificate"));
    }

    let builder = ClientConfig::builder_with_provider(crypto_provider().into());
    let builder = builder.with_safe_default_protocol_versions().map_err(io::Error::other)?;
    Ok(builder.with_root_certificates(roots).with_no_client_auth())
}

/// Returns the CLI's crypto provider. It includes P-384, which a proxy may require.
#[expect(
    deprecated,
    reason = "the `ring` crate lacks post-quantum key exchange, but replacing it adds a minute \
     to the build"
)]
pub fn crypto_provider() -> CryptoProvider {
    // List the fastest algorithms first, because a client prefers the first entry of each list. The
    // default order starts with slower ones.
    let kx_groups = vec![X25519, SECP256R1, SECP384R1];
    let cipher_suites =
        vec![TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256];
    CryptoProvider { kx_groups, cipher_suites, ..ring::default_provider() }
}

/// Returns the node's crypto provider, which omits the P-384 key exchange.
///
/// A rustls server ignores the order of its groups, and chooses P-384 if the client supports it
/// (`NamedGroup::rank`). P-384 doubles the CPU time of a handshake. A client that starts
/// with X25519, as Chromium does, would also need a second round trip.
fn node_crypto_provider() -> CryptoProvider {
    CryptoProvider { kx_groups: vec![X25519, SECP256R1], ..crypto_provider() }
}
