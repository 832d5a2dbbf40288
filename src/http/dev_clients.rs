//! Extra request handling for nodes that `a3 dev` started. These nodes log requests for keys,
//! discard responses for `a3 dev drop`, explain why a web page was blocked, and tell the consoles of
//! other nodes which cluster they belong to.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use a3_types::ClusterId;
use axum::extract::Request;
use axum::http::header::{
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ETAG, ORIGIN, USER_AGENT,
};
use axum::http::{HeaderValue, Method, Uri};
use axum::response::Response;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::kv::batch::ReadOnlyBatch;
use super::options::{DevPanel, Options};
use super::request::key::key_from_path;
use super::server::accept::LostResponse;
use super::server::audit::redact_token;
use super::server::hosts::is_loopback_name;
use super::server::sites::{is_from_other_site, is_safe_method};
use crate::rest::problem::A3_CLUSTER;

/// Log lines with this target are echoed in the `a3 dev` terminal.
pub(crate) const DEV_LOG_TARGET: &str = "a3::dev::advice";
/// The User-Agent of the writes that `a3 dev` makes itself. The `a3 dev drop` fault never discards
/// the responses to these writes.
pub(crate) const DEV_USER_AGENT: &str = "a3-dev";
/// Minimum time between two warnings about the same blocked origin.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of origins to warn about per [`WARNING_INTERVAL`].
const WARNINGS_MAX: usize = 8;
/// Maximum length of an origin in a warning, in bytes.
const ORIGIN_BYTES_MAX: usize = 300;
/// Request logging is rate-limited so that a benchmark cannot fill the disk. On average, one
/// request is logged per interval.
const LOG_INTERVAL: Duration = Duration::from_millis(100);
/// The burst allowance of the log rate limiter, expressed as time. Each logged request uses up one
/// [`LOG_INTERVAL`] of the allowance, so a burst of 10,000 requests can be logged.
const LOG_BURST_ALLOWANCE: Duration = Duration::from_secs(1000);

/// A request that reads or writes keys, remembered until its response is ready.
pub(super) struct KeyRequest {
    method: Method,
    uri: Uri,
}

impl KeyRequest {
    fn log(&self, response: &Response) {
        let Self { method, uri } = self;
        let status = response.status().as_u16();
        let etag = response.headers().get(ETAG).and_then(|etag| etag.to_str().ok());
        tracing::info!(
            target: "a3::dev::requests",
            "{method} {} {status} {}",
            redact_token(&uri.to_string()),
            etag.unwrap_or_default(),
        );
    }

    fn is_applied_write(&self, response: &Response) -> bool {
        let mut parameters = self.uri.query().unwrap_or_default().split('&');
        let is_dry_run =
            parameters.any(|pair| matches!(pair, "dry_run" | "dry_run=" | "dry_run=true"));

        !is_safe_method(&self.method)
            && !is_dry_run
            && response.status().is_success()
            && response.extensions().get::<ReadOnlyBatch>().is_none()
    }
}

/// A request for `/livez` from a page on this machine. The console sends one before it moves to
/// another node, because any server may be listening on that node's port.
pub(super) struct ConsoleProbe {
    origin: HeaderValue,
}

impl ConsoleProbe {
    pub(super) fn from_request(request: &Request) -> Option<Self> {
        if request.uri().path() != "/livez" {
            return None;
        }

        let origin = request.headers().get(ORIGIN)?;
        let page = Uri::try_from(origin.as_bytes()).ok()?;
        is_loopback_name(page.host()?).then(|| Self { origin: origin.clone() })
    }

    /// Adds the cluster's ID to the response, and lets the page read it.
    pub(super) fn answer(self, cluster: Option<ClusterId>, response: &mut Response) {
        let headers = response.headers_mut();
        headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, self.origin);
        headers.append(ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static(A3_CLUSTER));
        if let Some(id) = cluster.and_then(|id| HeaderValue::try_from(id.to_string()).ok()) {
            headers.insert(A3_CLUSTER, id);
        }
    }
}

pub(super) struct DevClientHooks {
    panel: Arc<dyn DevPanel>,
    allowed_origins: Vec<String>,
    recent_warnings: Mutex<BTreeMap<String, Instant>>,
    /// The rate limiter's clock, which each logged request advances by [`LOG_INTERVAL`].
    rate_limit_clock: Mutex<Instant>,
}

impl DevClientHooks {
    /// Returns `None` unless `a3 dev` started this node.
    pub(super) fn from_options(options: &Options) -> Option<Arc<Self>> {
        Some(Arc::new(Self {
            panel: options.dev.clone()?,
            allowed_origins: options.cors_origins.clone(),
            recent_warnings: Mutex::default(),
            rate_limit_clock: Mutex::new(Instant::now()),
        }))
    }

    pub(super) fn on_request(&self, request: &Request) -> Option<KeyRequest> {
        let header = |name| request.headers().get(name).and_then(|value| value.to_str().ok());
        if let Some(origin) = header(ORIGIN)
            && is_from_other_site(request)
            && ConsoleProbe::from_request(request).is_none()
            && !self.allowed_origins.iter().any(|listed| listed == origin)
        {
            self.warn_about_origin(origin);
        }

        let resource = request.uri().path().split('/').nth(1);
        let is_for_keys = matches!(resource, Some("kv" | "batch" | "import" | "tfstate"));
        (is_for_keys && header(USER_AGENT) != Some(DEV_USER_AGENT))
            .then(|| KeyRequest { method: request.method().clone(), uri: request.uri().clone() })
    }

    /// Logs the request. If it was a successful write and the user has injected the `a3 dev drop`
    /// fault, also marks the response to be discarded.
    pub(super) async fn on_response(&self, request: KeyRequest, response: &mut Response) {
        if self.may_log() {
            request.log(response);
        }

        if request.is_applied_write(response) && self.panel.take_pending_drop().await {
            tracing::info!("a3 dev drop: a write was applied, but its response was dropped");
            response.extensions_mut().insert(LostResponse);
            self.record_dropped_response(&request.uri, response);
        }
    }

    fn record_dropped_response(&self, uri: &Uri, response: &Response) -> Option<()> {
        let key = key_from_path(uri.path()).ok()?;
        let etag = response.headers().get(ETAG)?.to_str().ok()?;
        self.panel.recorder()?.record_dropped_response(&key, etag.trim_matches('"').parse().ok()?);
        Some(())
    }

    fn may_log(&self) -> bool {
        let mut logged_until = self.rate_limit_clock.lock();
        let now = Instant::now();
        let may_log = *logged_until < now + LOG_BURST_ALLOWANCE;
        if may_log {
            *logged_until = now.max(*logged_until) + LOG_INTERVAL;
        }
        may_log
    }

    /// Logs why an origin is blocked, because the browser hides the reason from the page.
    fn warn_about_origin(&self, origin: &str) {
        // The warning includes the origin in a command that users paste into a shell, so ignore
        // origins with special characters.
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.:/[]".contains(c);
        if origin.len() > ORIGIN_BYTES_MAX || !origin.chars().all(is_plain) {
            return;
        }

        let mut recent_warnings = self.recent_warnings.lock();
        recent_warnings.retain(|_, at| at.elapsed() < WARNING_INTERVAL);
        if recent_warnings.len() >= WARNINGS_MAX || recent_warnings.contains_key(origin) {
            return;
        }
        recent_warnings.insert(origin.to_owned(), Instant::now());

        let advice = if origin == "null" {
            "If the page is a local file, serve it over HTTP and add its origin to CORS_ORIGINS"
                .to_owned()
        } else {
            let all = [&self.allowed_origins[..], &[origin.to_owned()]].concat().join(",");
            format!("If the page is yours, restart with: CORS_ORIGINS={all} a3 dev")
        };
        tracing::warn!(
            target: DEV_LOG_TARGET,
            "blocked a cross-origin request from {origin}. {advice}"
        );
    }
}
