//! The options of the REST interface, and its fixed limits.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use a3_timeline::recording::Recorder;
use a3_types::memory::MemoryPlan;
use a3_types::{PrefixRules, Ttl};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::security::{RestTls, TokenSigner};

/// The default of `VALUE_BYTES_MAX`.
pub(super) const USUAL_VALUE_BYTES_MAX: usize = 1024 * 1024;
/// The limit of a Terraform state without a rule by prefix, unless `VALUE_BYTES_MAX` is higher.
pub const STATE_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Maximum length of path and query together, in bytes.
pub(super) const URI_BYTES_MAX: usize = 8 * 1024;
/// Maximum size of the header section, in bytes: names, values and separators.
pub(super) const HEADERS_BYTES_MAX: usize = 16 * 1024;

#[derive(Debug, Clone)]
pub struct Options {
    /// Maximum length of a value, in bytes.
    pub value_bytes_max: usize,
    /// Other maximum lengths, for the keys with a prefix.
    pub value_limits: PrefixRules<usize>,
    /// The time to live of new values whose request names none.
    pub default_ttls: PrefixRules<Option<Ttl>>,
    /// Maximum length of a batch, in bytes.
    pub batch_bytes_max: usize,
    /// The timeout of an operation, unless the request has its own (`?timeout=`).
    pub request_timeout: Duration,
    /// How long a head may take from its first byte, and a new connection until its first request.
    pub header_timeout: Duration,
    /// How long a request's body may be silent, or late for its minimum rate.
    pub body_timeout: Duration,
    /// How long a connection may be idle between requests. It must exceed the idle timeout of
    /// clients, up to 600 s at load balancers. Otherwise they send requests to a connection that is
    /// closing.
    pub idle_timeout: Duration,
    /// How long a client may take nothing of its response before the connection is closed.
    pub write_timeout: Duration,
    /// Maximum number of open connections. This limit and those of `memory` have some headroom
    /// for clients that use little.
    pub connections_max: usize,
    pub memory: MemoryPlan,
    /// Origins whose pages may use the API from a browser, such as `https://app.example`. Empty if
    /// CORS is off.
    pub cors_origins: Vec<String>,
    /// HTTP_HOSTS: further names of this node. If there are any, requests with unknown names are
    /// rejected on every connection.
    pub hosts: Vec<String>,
    /// The names that the node always has: its advertised address, and the name of its machine.
    pub own_names: Vec<String>,
    /// The certificates for HTTPS. Without them, REST has no TLS.
    pub tls: Option<Arc<RestTls>>,
    /// Signs and checks access tokens. Without it, clients need no token.
    pub tokens: Option<TokenSigner>,
    /// Whether clients may send requests without TLS and without a token, in spite of both.
    pub allows_plain: bool,
    /// How long a stopping node still accepts connections and requests. Each response is the last
    /// one on its connection. Busy clients thus move on, and readiness probes see the stop, before
    /// anything is closed.
    pub farewell: Duration,
    /// How long the remaining requests may take after that. All steps of a stop together take less
    /// than 10 s.
    pub grace: Duration,
    /// The `a3 dev` that started this node. Without it, there is no `/dev`.
    pub dev: Option<Arc<dyn DevPanel>>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            value_bytes_max: USUAL_VALUE_BYTES_MAX,
            value_limits: PrefixRules::default(),
            default_ttls: PrefixRules::default(),
            batch_bytes_max: 16 * 1024 * 1024,
            request_timeout: Duration::from_secs(1),
            header_timeout: Duration::from_secs(5),
            body_timeout: Duration::from_secs(30),
            idle_timeout: Duration::from_secs(620),
            write_timeout: Duration::from_secs(30),
            connections_max: MemoryPlan::AMPLE.connections,
            memory: MemoryPlan::AMPLE,
            cors_origins: Vec::new(),
            hosts: Vec::new(),
            own_names: Vec::new(),
            tls: None,
            tokens: None,
            allows_plain: false,
            farewell: Duration::from_millis(500),
            grace: Duration::from_secs(5),
            dev: None,
        }
    }
}

impl Options {
    /// Returns the length of the longest value that some key may have.
    pub(super) fn largest_value_bytes(&self) -> usize {
        self.value_limits.0.values().copied().fold(self.value_bytes_max, usize::max)
    }
}

/// The `a3 dev` that started this node.
pub trait DevPanel: fmt::Debug + Send + Sync {
    /// Returns the last state that `a3 dev` has sent.
    fn state(&self) -> Arc<RawValue>;

    /// Passes a request on, if it is one that `a3 dev` knows.
    fn ask(&self, request: Bytes) -> BoxFuture<'static, Result<Value, DevPanelError>>;

    /// Whether the response to a write is to be lost. True once for each `a3 dev drop`.
    fn take_drop(&self) -> BoxFuture<'_, bool>;

    fn recorder(&self) -> Option<&Recorder>;
}

/// The reason why a request to `a3 dev` has no result.
#[derive(Debug)]
pub enum DevPanelError {
    Refused(String),
    /// The request may have been executed.
    NoReply(String),
}
