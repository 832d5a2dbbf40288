//! Validates the `Host` header as a defense against DNS rebinding.
//!
//! An attacker can make a web page's domain resolve to 127.0.0.1. The browser then treats a node on
//! this machine as part of that page's origin, and only the `Host` header reveals the attack. We
//! therefore reject any public DNS name that is neither the node's own nor listed in HTTP_HOSTS.

use std::net::{IpAddr, SocketAddr};

use axum::http::header::HOST;
use axum::http::{HeaderValue, Request, Version};

use crate::http::problem::{Code, Problem};
use crate::http::request::sender::ConnectionAddresses;

/// Domains that public DNS never resolves: RFC 6761, 6762 and 8375, and `.internal`, which ICANN
/// reserved in 2024.
const PRIVATE_DOMAINS: &[&str] = &["localhost", "local", "internal", "test", "home.arpa"];
/// The port to assume if the `Host` header does not specify one.
const DEFAULT_PORT: u16 = 80;
/// The ports of HTTP and HTTPS, on which reverse proxies listen.
const PROXY_PORTS: [u16; 2] = [DEFAULT_PORT, 443];

impl ConnectionAddresses {
    pub(super) fn from_request<B>(request: &Request<B>) -> Option<Self> {
        request.extensions().get().copied()
    }
}

/// Returns the host and port that a request was sent to. An absolute URI, which HTTP/2 normally
/// uses, takes precedence over the `Host` header (RFC 9112, section 3.2.2).
pub(super) fn request_authority<B>(request: &Request<B>) -> Option<&str> {
    let host = || request.headers().get(HOST).map(HeaderValue::to_str).and_then(Result::ok);
    request.uri().authority().map(|authority| authority.as_str()).or_else(host)
}

/// Whether a request both uses a loopback host name and arrived on a loopback address, which only
/// clients on this machine can reach.
pub(in crate::http) fn is_on_loopback<B>(request: &Request<B>) -> bool {
    let host = request_authority(request).map_or("", |authority| split_authority(authority).0);
    is_loopback_name(host)
        && ConnectionAddresses::from_request(request)
            .is_some_and(|address| is_loopback(address.local.ip()))
}

/// Whether a URL's host is `localhost` or a loopback address.
pub(in crate::http) fn is_loopback_name(host: &str) -> bool {
    host.eq_ignore_ascii_case("localhost")
        || host.trim_matches(['[', ']']).parse().is_ok_and(is_loopback)
}

fn is_loopback(ip: IpAddr) -> bool {
    ip.to_canonical().is_loopback()
}

/// Validates the request's host. HTTP/1.1 requires exactly one `Host` header, whereas HTTP/2 may
/// use the `:authority` pseudo-header instead.
pub(super) fn check_host<B>(request: &Request<B>) -> Result<(), Problem> {
    let mut hosts = request.headers().get_all(HOST).iter();
    let problem = |detail: &'static str| Err(Problem::new(Code::BadRequest, detail));
    match (hosts.next(), hosts.next()) {
        (_, Some(_)) => problem("the Host header appears more than once"),
        (Some(host), None) if !is_authority(host.as_bytes()) => {
            problem("the Host header is not a valid host with an optional port")
        }
        (None, None) if request.version() == Version::HTTP_11 => {
            problem("the Host header is missing")
        }
        (None, None)
            if request.version() == Version::HTTP_2 && request.uri().authority().is_none() =>
        {
            problem("the :authority pseudo-header is missing")
        }
        _ => Ok(()),
    }
}

fn is_authority(host: &[u8]) -> bool {
    !host.is_empty() && host.iter().all(|b| b.is_ascii_alphanumeric() || b"-._~:[]%".contains(b))
}

/// The host names that this node accepts.
#[derive(Debug)]
pub(super) struct HostAllowlist {
    /// Lowercase names without a trailing dot.
    known_names: Vec<String>,
    /// Whether HTTP_HOSTS is set, in which case all connections are checked, not just local ones.
    is_strict: bool,
}

impl HostAllowlist {
    /// Combines the names `listed` in HTTP_HOSTS with the node's `own` names.
    pub(super) fn new(listed: &[String], own: &[String]) -> Self {
        let normalize = |name: &String| name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase();
        let known = listed.iter().chain(own).map(normalize).collect();
        Self { known_names: known, is_strict: !listed.is_empty() }
    }

    /// Returns the request's host name if it must be rejected.
    ///
    /// Unless HTTP_HOSTS is set, we only check requests that arrive on loopback, which those to a
    /// published container port do not. DNS rebinding cannot change the port, so a request that
    /// names a proxy's port instead of ours has come through a local reverse proxy, and is exempt.
    /// Any other port may be a tunnel such as `ssh -L`, which a web page can reach.
    pub(super) fn unknown_host<'a>(
        &self,
        authority: &'a str,
        local: Option<SocketAddr>,
    ) -> Option<&'a str> {
        let (host, port) = split_authority(authority);
        let is_local = |address: SocketAddr| {
            let is_proxied = address.port() != port && PROXY_PORTS.contains(&port);
            is_loopback(address.ip()) && !is_proxied
        };
        let is_checked = self.is_strict || local.is_some_and(is_local);
        (is_checked && !self.is_known(host)).then_some(host)
    }

    fn is_known(&self, host: &str) -> bool {
        // `example.com.` and `example.com` are the same name.
        let host = host.strip_suffix('.').unwrap_or(host);
        if !host.contains('.') || is_ip_address(host) {
            return true;
        }

        let host = host.to_ascii_lowercase();
        let is_subdomain_of =
            |domain: &&str| host.strip_suffix(*domain).is_some_and(|rest| rest.ends_with('.'));
        PRIVATE_DOMAINS.iter().any(is_subdomain_of) || self.known_names.contains(&host)
    }
}

/// Whether a host is an IP address. Anything that ends in a number counts, because clients accept
/// IPv4 shorthands such as `127.1`.
fn is_ip_address(host: &str) -> bool {
    let last_label = host.rsplit('.').next().unwrap_or_default();
    host.starts_with('[')
        || host.parse::<IpAddr>().is_ok()
        || (!last_label.is_empty() && last_label.bytes().all(|b| b.is_ascii_digit()))
}

/// Splits an authority into host and port, ignoring the colons in a bracketed IPv6 address. An
/// invalid port becomes 0, which no node uses.
fn split_authority(authority: &str) -> (&str, u16) {
    match authority.rsplit_once(':') {
        Some((host, "")) => (host, DEFAULT_PORT),
        Some((host, port)) if !port.ends_with(']') => (host, port.parse().unwrap_or(0)),
        _ => (authority, DEFAULT_PORT),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOOPBACK: &str = "127.0.0.1:8001";
    const OWN_NAMES: &[&str] = &["node1.example.com", "Machine.Example.Org"];

    fn accepts(listed: &[&str], authority: &str, local: &str) -> bool {
        let owned =
            |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let local = Some(local.parse().unwrap());
        HostAllowlist::new(&owned(listed), &owned(OWN_NAMES))
            .unknown_host(authority, local)
            .is_none()
    }

    #[test]
    fn public_host_names_are_rejected_on_loopback_at_own_port() {
        let cases = [
            ("evil.example:8001", false),
            ("EVIL.EXAMPLE:8001", false),
            ("evil.example.:8001", false),
            ("evil.example:08001", false),
            ("localhost.evil.example:8001", false),
            ("notlocalhost.example:8001", false),
            ("evil-local.example:8001", false),
            ("a.xlocal:8001", false),
            ("127.0.0.1.evil.example:8001", false),
            ("é.local:8001", true),
            ("127.0.0.1:8001", true),
            ("127.1:8001", true),
            ("10.0.0.1:8001", true),
            ("[::1]:8001", true),
            ("[fe80::1%25eth0]:8001", true),
            ("localhost:8001", true),
            ("LocalHost.:8001", true),
            ("n1.localhost:8001", true),
            ("devbox:8001", true),
            ("devbox.local:8001", true),
            ("a3.INTERNAL:8001", true),
            ("a3.test:8001", true),
            ("nas.home.arpa:8001", true),
            ("arpa.example:8001", false),
            ("node1.example.com:8001", true),
            ("machine.example.org.:8001", true),
            ("x.machine.example.org:8001", false),
        ];

        for (authority, accepted) in cases {
            for local in [LOOPBACK, "127.0.1.1:8001", "[::1]:8001", "[::ffff:127.0.0.1]:8001"] {
                assert_eq!(accepts(&[], authority, local), accepted, "{authority} at {local}");
            }
        }
    }

    #[test]
    fn public_host_names_are_rejected_through_a_tunnel_on_another_port() {
        assert!(!accepts(&[], "evil.example:9001", LOOPBACK));
        assert!(accepts(&[], "localhost:9001", LOOPBACK));
    }

    #[test]
    fn host_without_port_means_port_80() {
        for authority in ["evil.example", "evil.example:", "evil.example:80"] {
            assert!(!accepts(&[], authority, "127.0.0.1:80"), "{authority}");
            assert!(
                accepts(&[], authority, LOOPBACK),
                "{authority}: a proxy may forward its own host"
            );
        }
        assert!(accepts(&[], "[::1]", "[::1]:80"));
    }

    #[test]
    fn proxy_ports_and_other_addresses_are_open_unless_hosts_are_listed() {
        let evil = [
            ("app.example:443", LOOPBACK),
            ("evil.example:8001", "10.0.0.1:8001"),
            ("app.example", LOOPBACK),
        ];

        for (authority, local) in evil {
            assert!(accepts(&[], authority, local), "{authority}");
            assert!(!accepts(&["shop.example"], authority, local), "{authority}");
            for known in [
                "shop.example:443",
                "SHOP.example.",
                "localhost:9001",
                "10.0.0.1",
                "node1.example.com",
            ] {
                assert!(accepts(&["Shop.Example."], known, local), "{known}");
            }
        }
    }

    #[test]
    fn loopback_needs_both_the_name_and_the_address() {
        let is_loopback = |host: &str, local: &str| {
            let local =
                ConnectionAddresses { local: local.parse().unwrap(), client: [0; 4].into() };
            is_on_loopback(
                &Request::builder().header(HOST, host).extension(local).body(()).unwrap(),
            )
        };

        for host in ["localhost:8001", "LocalHost", "127.0.0.1:9000", "[::1]:8001"] {
            assert!(is_loopback(host, LOOPBACK), "{host}");
            assert!(!is_loopback(host, "10.0.0.1:8001"), "{host}");
        }
        for host in ["devbox:8001", "a.local:8001", "10.0.0.1:8001", "localhost.example:443"] {
            assert!(!is_loopback(host, LOOPBACK), "{host}");
        }
    }

    #[test]
    fn request_target_overrides_host_header() {
        let request = |uri: &str, host: Option<&str>| {
            let request = host
                .into_iter()
                .fold(Request::builder().uri(uri), |request, host| request.header(HOST, host));
            request.body(()).unwrap()
        };

        assert_eq!(request_authority(&request("/kv/a", Some("a:1"))), Some("a:1"));
        assert_eq!(request_authority(&request("http://b:2/kv/a", None)), Some("b:2"));
        assert_eq!(request_authority(&request("http://b:2/kv/a", Some("a:1"))), Some("b:2"));
        assert_eq!(request_authority(&request("/kv/a", None)), None);
    }
}
