//! Configuration and fixed limits for the REST API.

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

pub(super) const DEFAULT_VALUE_BYTES_MAX: usize = 1024 * 1024;
/// The size limit for Terraform state, unless a prefix rule applies or `VALUE_BYTES_MAX` is higher.
pub(crate) const TFSTATE_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Maximum length of path and query together, in bytes.
pub(super) const URI_BYTES_MAX: usize = 8 * 1024;
/// Maximum size of the header section, in bytes: names, values and separators.
pub(super) const HEADERS_BYTES_MAX: usize = 16 * 1024;

#[derive(Debug, Clone)]
pub struct Options {
    /// Maximum length of a value, in bytes.
    pub value_bytes_max: usize,
    /// Per-prefix overrides for `value_bytes_max`.
    pub value_limits: PrefixRules<usize>,
    /// Per-prefix TTLs for writes that do not specify one.
    pub default_ttls: PrefixRules<Option<Ttl>>,
    /// Maximum length of a batch, in bytes.
    pub batch_bytes_max: usize,
    /// The timeout of an operation, unless the request has its own (`?timeout=`).
    pub request_timeout: Duration,
    /// How long a client may take to send its request headers. The timer starts when a new
    /// connection opens, or when the first byte of a later request arrives.
    pub header_timeout: Duration,
    /// How long a request body may stall, or lag behind the minimum upload rate.
    pub body_timeout: Duration,
    /// How long a connection may be idle between requests. This must exceed the clients' own idle
    /// timeouts (up to 600 s for load balancers). Otherwise, a client might send a request just as
    /// we close the connection.
    pub idle_timeout: Duration,
    /// How long a client may go without reading its response before it is disconnected.
    pub write_timeout: Duration,
    /// Maximum number of open connections. Clients with few connections may exceed this limit, so
    /// that a greedy client cannot lock the others out.
    pub connections_max: usize,
    pub memory: MemoryPlan,
    /// Origins whose pages may use the API from a browser, such as `https://app.example`. Empty if
    /// CORS is off.
    pub cors_origins: Vec<String>,
    /// Additional host names, from HTTP_HOSTS. If any are set, unknown names are rejected on all
    /// connections rather than only on local ones.
    pub hosts: Vec<String>,
    /// The names that are always accepted: the advertised address and the machine's host name.
    pub own_names: Vec<String>,
    /// The certificates for HTTPS, or `None` to serve only plain HTTP.
    pub tls: Option<Arc<RestTls>>,
    /// Signs and checks access tokens. Without it, clients need no token.
    pub tokens: Option<TokenSigner>,
    /// Whether to accept requests without TLS or a token even though both are configured.
    pub allows_plain: bool,
    /// How long a stopping node keeps serving requests, with `Connection: close` on every response.
    /// This gives clients time to switch to another node, and load balancers time to notice the
    /// shutdown, before the listener closes.
    pub farewell: Duration,
    /// How long requests in progress may take to finish once the `farewell` period is over. By
    /// default, this exceeds their timeout and patience, and the whole shutdown takes under 10 s.
    pub grace: Duration,
    /// The connection to the `a3 dev` process that started this node. If unset, `/dev` is not
    /// served.
    pub dev: Option<Arc<dyn DevPanel>>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            value_bytes_max: DEFAULT_VALUE_BYTES_MAX,
            value_limits: PrefixRules::default(),
            default_ttls: PrefixRules::default(),
            batch_bytes_max: 16 * 1024 * 1024,
            request_timeout: Duration::from_secs(1),
            header_timeout: Duration::from_secs(5),
            body_timeout: Duration::from_secs(30),
            idle_timeout: Duration::from_secs(620),
            write_timeout: Duration::from_secs(30),
            connections_max: MemoryPlan::LARGEST.connections,
            memory: MemoryPlan::LARGEST,
            cors_origins: Vec::new(),
            hosts: Vec::new(),
            own_names: Vec::new(),
            tls: None,
            tokens: None,
            allows_plain: false,
            farewell: Duration::from_millis(500),
            grace: Duration::from_millis(5_500),
            dev: None,
        }
    }
}

impl Options {
    /// Returns the highest value size limit across all prefixes.
    pub(super) fn largest_value_bytes(&self) -> usize {
        self.value_limits.0.values().copied().fold(self.value_bytes_max, usize::max)
    }
}

/// A node's connection to the `a3 dev` process that started it.
pub trait DevPanel: fmt::Debug + Send + Sync {
    /// Returns the last state that `a3 dev` has sent.
    fn state(&self) -> Arc<RawValue>;

    /// Validates a request from the console and forwards it to `a3 dev`.
    fn forward_request(&self, request: Bytes) -> BoxFuture<'static, Result<Value, DevPanelError>>;

    /// Whether to discard the response to a write. Returns true once for each time that the user
    /// runs `a3 dev drop`.
    fn take_pending_drop(&self) -> BoxFuture<'_, bool>;

    fn recorder(&self) -> Option<&Recorder>;
}

/// Why a request to `a3 dev` failed.
#[derive(Debug)]
pub enum DevPanelError {
    /// The request was invalid, or `a3 dev` replied with an error.
    Refused(String),
    /// `a3 dev` did not reply, but may still have executed the request.
    NoReply(String),
}
