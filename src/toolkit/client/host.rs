//! `--host` and `--timeout`: which nodes a command may contact, and how long it waits for them.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use a3_types::limits::MEMBERS_MAX;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use hyper::Uri;
use parking_lot::Mutex;

use crate::toolkit::arguments::{NodeArg, parse_duration_arg};
use crate::toolkit::dev_control::socket::dir_from_env;

/// The prefix of an address that uses TLS.
pub(crate) const HTTPS_PREFIX: &str = "https://";
/// The address to use when `--host` is not given.
pub(crate) const DEFAULT_ADDRESS: &str = "127.0.0.1:8001";
/// Host names that can refer to a local `a3 dev` node.
pub(crate) const LOCAL_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "0.0.0.0"];
/// Redirects local ports in the shell of a lesson, in the form `8001=9001,8002=9002`.
pub(crate) const LESSON_PORTS_VARIABLE: &str = "A3_LESSON_PORTS";
/// The URL of n1 in the shell of a lesson. `A3_HOST` is set to it for the client libraries.
pub(crate) const LESSON_HOST_VARIABLE: &str = "A3_LESSON_HOST";
const INVALID_ADDRESS: &str = "must be host:port, a URL, a port such as 8002, or a node such as n2";

/// The nodes that a command sends its requests to: one address, or several that are tried in turn.
///
/// Clones share the currently selected address, so a failover in one clone applies to all.
#[derive(Clone, Debug)]
pub(crate) struct Host {
    /// Each entry is `host:port`, `https://host:port`, or an `a3 dev` node name such as `n2`. If
    /// the node is behind a proxy, a URL path may follow the port.
    addresses: Vec<String>,
    /// Whether `--host` was omitted. In that case, if the default address belongs to `a3 dev`, any
    /// node of that cluster may be used.
    is_default: bool,
    /// False if the addresses come from `A3_HOST` or from the default.
    is_explicit: bool,
    current_address: Arc<Mutex<Option<String>>>,
    /// The ID of the only cluster that may serve the requests, if the command has chosen one.
    pinned_cluster: Arc<Mutex<Option<String>>>,
    timeout: Option<Duration>,
}

impl Host {
    /// Creates a host from a single `host:port` address.
    pub(crate) fn from_address(address: String) -> Self {
        Self {
            addresses: vec![address],
            is_default: false,
            is_explicit: true,
            current_address: Arc::default(),
            pinned_cluster: Arc::default(),
            timeout: None,
        }
    }

    pub(crate) fn is_default(&self) -> bool {
        self.is_default
    }

    pub(crate) fn is_explicit(&self) -> bool {
        self.is_explicit
    }

    /// Disables failover to other `a3 dev` nodes, for a request that is about one specific node.
    pub(crate) fn without_dev_failover(self) -> Self {
        let uses_dev_dir = self.is_default && dir_from_env().is_some();
        let addresses = if uses_dev_dir { vec!["n1".to_owned()] } else { self.addresses };
        Self { addresses, is_default: false, ..self }
    }

    /// Whether the address in use has a URL path, which implies a proxy. The members' own addresses
    /// are then probably unreachable from here.
    pub(crate) fn is_proxy(&self) -> bool {
        self.current_address().is_some_and(|address| !split_path(&address).1.is_empty())
    }

    /// Creates a host for another member's address, using TLS if this host does.
    ///
    /// # Errors
    /// Fails if the address is invalid.
    pub(crate) fn for_member(&self, address: &str) -> Result<Self, String> {
        let has_tls = self.addresses.iter().any(|address| address.starts_with(HTTPS_PREFIX));
        let scheme = if has_tls { HTTPS_PREFIX } else { "" };
        Ok(Self { is_explicit: self.is_explicit, ..format!("{scheme}{address}").parse()? })
    }

    pub(crate) fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// Returns the currently selected address, or `None` if none has been chosen yet.
    pub(crate) fn current_address(&self) -> Option<String> {
        self.current_address.lock().clone()
    }

    /// Selects the address for subsequent requests. Pass `None` to make the next request choose an
    /// address again.
    pub(crate) fn set_current_address(&self, address: Option<String>) {
        *self.current_address.lock() = address;
    }

    pub(super) fn pinned_cluster(&self) -> Option<String> {
        self.pinned_cluster.lock().clone()
    }

    /// Makes the nodes of all other clusters refuse the subsequent requests.
    pub(crate) fn pin_cluster(&self, id: String) {
        *self.pinned_cluster.lock() = Some(id);
    }

    /// Returns the value of `--timeout`.
    pub(crate) fn timeout(&self) -> Option<Duration> {
        self.timeout
    }
}

impl Default for Host {
    fn default() -> Self {
        Self {
            is_default: true,
            is_explicit: false,
            ..Self::from_address(DEFAULT_ADDRESS.to_owned())
        }
    }
}

impl PartialEq for Host {
    fn eq(&self, other: &Self) -> bool {
        self.addresses == other.addresses
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.current_address().unwrap_or_else(|| self.addresses.join(",")))
    }
}

impl FromStr for Host {
    type Err = String;

    /// Parses a comma-separated list of addresses.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let entries = text.split(',').map(str::trim).filter(|address| !address.is_empty());
        let addresses: Vec<String> = entries.map(parse_address).collect::<Result<_, _>>()?;
        if addresses.is_empty() {
            return Err(INVALID_ADDRESS.into());
        }

        Ok(Self {
            addresses,
            is_default: false,
            is_explicit: true,
            current_address: Arc::default(),
            pinned_cluster: Arc::default(),
            timeout: None,
        })
    }
}

/// Parses one entry of `--host`. A bare number is an `a3 dev` node if it is small enough to be a
/// node number, and a local port otherwise.
fn parse_address(text: &str) -> Result<String, String> {
    if dev_node_number(text).is_some() {
        return Ok(text.to_owned());
    }
    if let Ok(node @ 1..=MEMBERS_MAX) = text.parse() {
        return Ok(format!("n{node}"));
    }
    // Only the name brings the cluster's credentials, and errors such as "n1 is not running".
    if std::env::var(LESSON_HOST_VARIABLE).is_ok_and(|url| url == text) {
        return Ok("n1".to_owned());
    }

    parse_url(text)
}

/// Normalizes `http://host:port/path` or `https://host:port/path`, where the scheme, port and path
/// are optional.
fn parse_url(text: &str) -> Result<String, String> {
    let (scheme, rest, default_port) = match text.strip_prefix(HTTPS_PREFIX) {
        Some(rest) => (HTTPS_PREFIX, rest, "443"),
        None => ("", text.strip_prefix("http://").unwrap_or(text), "80"),
    };
    if rest.contains("://") {
        return Err("only http:// and https:// are supported".into());
    }
    if rest.contains(['?', '#']) {
        return Err("the URL must not have a query or a fragment".into());
    }

    let uri: Uri = format!("http://{rest}").parse().map_err(|_| INVALID_ADDRESS.to_owned())?;
    let authority = uri
        .authority()
        .filter(|authority| !authority.as_str().contains('@'))
        .ok_or(INVALID_ADDRESS)?;

    let name = authority.host();
    let (name, port) = match authority.as_str()[name.len()..].strip_prefix(':') {
        Some(port) if name.is_empty() => ("127.0.0.1", port),
        Some(port) => (name, port),
        // Treat a bare number as a port. The resolver would interpret it as an IP address.
        None if name.bytes().all(|byte| byte.is_ascii_digit()) => ("127.0.0.1", name),
        None => (name, default_port),
    };
    let Ok(port @ 1..=u16::MAX) = port.parse() else {
        return Err("the port must be a number from 1 to 65535".into());
    };

    let port = lesson_port(name, port).unwrap_or(port);
    Ok(format!("{scheme}{name}:{port}{}", uri.path().trim_end_matches('/')))
}

/// Returns the port to use instead of `port`, if this command runs in a lesson that redirects it.
fn lesson_port(name: &str, port: u16) -> Option<u16> {
    if !LOCAL_NAMES.iter().any(|local| name.eq_ignore_ascii_case(local)) {
        return None;
    }

    let redirects = std::env::var(LESSON_PORTS_VARIABLE).ok()?;
    let prefix = format!("{port}=");
    redirects.split(',').find_map(|redirect| redirect.strip_prefix(&prefix)?.parse().ok())
}

/// Splits an address or a URL into the server and the path. The path may be empty.
pub(crate) fn split_path(address: &str) -> (&str, &str) {
    let host_start = address.find("://").map_or(0, |index| index + "://".len());
    let path_start =
        address[host_start..].find('/').map_or(address.len(), |index| host_start + index);
    address.split_at(path_start)
}

/// Returns the node number if the address is a name such as `n2`.
pub(crate) fn dev_node_number(address: &str) -> Option<u16> {
    if !address.starts_with('n') {
        return None;
    }
    address.parse().ok().map(|NodeArg(number)| number)
}

/// The node that a command queries.
#[derive(Clone, Debug)]
pub(crate) struct HostArgs {
    pub(crate) host: Host,
}

/// The options behind [`HostArgs`].
#[derive(Debug, Args)]
struct HostOptions {
    /// Node to query: host:port, a URL, a local port, or an `a3 dev` node such as n2. If you list
    /// several, the first ready one is used [default: 127.0.0.1:8001, or another node in the same
    /// `a3 dev` cluster].
    #[arg(long, global = true, env = "A3_HOST", value_name = "HOST,...")]
    host: Option<Host>,
    /// Request timeout, such as 500ms [default: the node's REQUEST_TIMEOUT, or more for slow or
    /// distant nodes]. If the node does not respond at all, the command gives up one second later.
    #[arg(long, global = true, value_name = "TIME", value_parser = parse_duration_arg)]
    timeout: Option<Duration>,
}

impl Args for HostArgs {
    fn augment_args(command: Command) -> Command {
        HostOptions::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        HostOptions::augment_args_for_update(command)
    }
}

impl FromArgMatches for HostArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let HostOptions { host, timeout } = HostOptions::from_arg_matches(matches)?;
        let is_explicit = matches.value_source("host") == Some(ValueSource::CommandLine);
        Ok(Self { host: Host { timeout, is_explicit, ..host.unwrap_or_default() } })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct CommandLine {
        #[command(flatten)]
        target: HostArgs,
    }

    #[test]
    fn host_parses_with_and_without_scheme() {
        let host = |text: &str| text.parse::<Host>().map(|h| h.to_string());
        assert_eq!(host("http://127.0.0.1:8001/"), Ok("127.0.0.1:8001".into()));
        assert_eq!(host("n1:8001"), Ok("n1:8001".into()));
        assert_eq!(host("[::1]:8001"), Ok("[::1]:8001".into()));
        assert_eq!(host("kv"), Ok("kv:80".into()));
        assert_eq!(host("n2"), Ok("n2".into()), "a node of `a3 dev`");
        assert_eq!(host("https://n1:8001/"), Ok("https://n1:8001".into()));
        assert_eq!(host("https://kv"), Ok("https://kv:443".into()));

        let for_member =
            |text: &str| text.parse::<Host>().unwrap().for_member("n2:1").unwrap().to_string();
        assert_eq!([for_member("n1:1"), for_member("https://n1:1")], ["n2:1", "https://n2:1"]);

        assert_eq!(host("n1:1, http://b:2,"), Ok("n1:1,b:2".into()));
        for bad in ["", ",", "ftp://n1", "a b:1", "u@n1:1", "a:1,/", "a:x", "a:65536", "a/b?c"] {
            assert!(host(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn number_is_a_node_or_a_port() {
        assert_eq!(parse_address("2"), Ok("n2".into()));
        assert_eq!(parse_address("256"), Ok("n256".into()));

        for port in ["8002", ":8002", "http://8002/"] {
            assert_eq!(parse_address(port), Ok("127.0.0.1:8002".into()), "{port}");
        }
        assert_eq!(parse_address(":80"), Ok("127.0.0.1:80".into()));

        assert!(parse_address("0").is_err());
        assert!(parse_address("80020").is_err());
    }

    #[test]
    fn path_of_a_proxy_follows_the_port() {
        for (text, parts) in [
            ("http://proxy/a3/", ("proxy:80", "/a3")),
            ("https://[::1]/stores/a%203", ("https://[::1]:443", "/stores/a%203")),
            ("https://proxy:1//", ("https://proxy:1", "")),
        ] {
            assert_eq!(split_path(&parse_address(text).unwrap()), parts);
        }
    }

    #[test]
    fn host_has_the_timeout_and_shows_the_address_in_use() {
        let line = CommandLine::parse_from(["a3", "--host", "a:1,b:2", "--timeout", "5s"]);
        let host = line.target.host;
        assert_eq!(host.timeout(), Some(Duration::from_secs(5)));
        assert_eq!((host.to_string(), host.addresses().len()), ("a:1,b:2".into(), 2));

        host.clone().set_current_address(Some("b:2".into()));
        assert_eq!(host.to_string(), "b:2");
        assert!(CommandLine::try_parse_from(["a3", "--timeout", "5"]).is_err());
    }
}
