//! The requests of clients at a node of `a3 dev`. Only such a node loses a response for
//! `a3 dev drop`, logs the requests for keys, and logs why a page cannot use it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use axum::http::header::{ETAG, ORIGIN, USER_AGENT};
use axum::http::{Method, Uri};
use axum::response::Response;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::kv::batch::WithoutWrites;
use super::options::{DevPanel, Options};
use super::request::key::key_of_path;
use super::server::accept::LostResponse;
use super::server::audit::without_token;
use super::server::sites::{is_from_other_site, is_safe};

/// The target of the log lines that `a3 dev` repeats in its terminal.
pub const DEV_LOG_TARGET: &str = "a3::dev::advice";
/// The User-Agent of the writes of `a3 dev` itself, whose responses are never lost.
pub const DEV_USER_AGENT: &str = "a3-dev";
/// Minimum time between two warnings about an origin.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of origins with a warning in this time.
const WARNINGS_MAX: usize = 8;
/// Maximum length of an origin in a warning, in bytes.
const ORIGIN_BYTES_MAX: usize = 300;
/// So that a benchmark does not fill the disk with its log, a node logs one request for each
/// interval. It may be ahead of this by the burst, which is 10,000 requests.
const LOG_INTERVAL: Duration = Duration::from_millis(100);
const LOG_BURST: Duration = Duration::from_secs(1000);

/// A client's request for keys.
pub(super) struct KeyRequest(Method, Uri);

pub(super) struct DevClients {
    panel: Arc<dyn DevPanel>,
    origins: Vec<String>,
    warned: Mutex<BTreeMap<String, Instant>>,
    /// The end of the last interval that a logged request has used.
    logged_until: Mutex<Instant>,
}

impl DevClients {
    /// Returns `None` unless `a3 dev` started this node.
    pub(super) fn of(options: &Options) -> Option<Arc<Self>> {
        let (panel, origins) = (options.dev.clone()?, options.cors_origins.clone());
        let logged_until = Mutex::new(Instant::now());
        Some(Arc::new(Self { panel, origins, warned: Mutex::default(), logged_until }))
    }

    pub(super) fn on_request(&self, request: &Request) -> Option<KeyRequest> {
        let header = |name| request.headers().get(name).and_then(|value| value.to_str().ok());
        if let Some(origin) = header(ORIGIN)
            && is_from_other_site(request)
            && !self.origins.iter().any(|listed| listed == origin)
        {
            self.warn_of(origin);
        }
        let resource = request.uri().path().split('/').nth(1);
        let is_for_keys = matches!(resource, Some("kv" | "batch" | "import" | "tfstate"));
        (is_for_keys && header(USER_AGENT) != Some(DEV_USER_AGENT))
            .then(|| KeyRequest(request.method().clone(), request.uri().clone()))
    }

    /// Marks the response as lost, if a write was applied and `a3 dev drop` waits for one.
    pub(super) async fn on_response(
        &self,
        KeyRequest(method, uri): KeyRequest,
        response: &mut Response,
    ) {
        if self.may_log() {
            let etag = response.headers().get(ETAG).and_then(|etag| etag.to_str().ok());
            let (status, etag) = (response.status().as_u16(), etag.unwrap_or_default());
            tracing::info!(target: "a3::dev::requests", "{method} {} {status} {etag}", without_token(&uri.to_string()));
        }
        let mut parameters = uri.query().unwrap_or_default().split('&');
        let is_applied = !is_safe(&method)
            && !parameters.any(|one| matches!(one, "dry_run" | "dry_run=" | "dry_run=true"))
            && response.status().is_success()
            && response.extensions().get::<WithoutWrites>().is_none();
        if is_applied && self.panel.take_drop().await {
            tracing::info!("a3 dev drop: a write was applied, and its response is lost");
            response.extensions_mut().insert(LostResponse);
            self.record_drop(&uri, response);
        }
    }

    fn record_drop(&self, uri: &Uri, response: &Response) -> Option<()> {
        let key = key_of_path(uri.path()).ok()?;
        let etag = response.headers().get(ETAG)?.to_str().ok()?;
        self.panel.recorder()?.response_dropped(&key, etag.trim_matches('"').parse().ok()?);
        Some(())
    }

    fn may_log(&self) -> bool {
        let (mut until, now) = (self.logged_until.lock(), Instant::now());
        let may_log = *until < now + LOG_BURST;
        if may_log {
            *until = now.max(*until) + LOG_INTERVAL;
        }
        may_log
    }

    /// A browser hides the reason from the page.
    fn warn_of(&self, origin: &str) {
        // People paste the advice into a shell.
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.:/[]".contains(c);
        if origin.len() > ORIGIN_BYTES_MAX || !origin.chars().all(is_plain) {
            return;
        }
        let mut warned = self.warned.lock();
        warned.retain(|_, at| at.elapsed() < WARNING_INTERVAL);
        if warned.len() >= WARNINGS_MAX || warned.contains_key(origin) {
            return;
        }
        warned.insert(origin.to_owned(), Instant::now());
        let advice = if origin == "null" {
            "If it is a file, serve it over HTTP, and add that origin to CORS_ORIGINS".to_owned()
        } else {
            let all = [&self.origins[..], &[origin.to_owned()]].concat().join(",");
            format!("If the page is yours, start again with: CORS_ORIGINS={all} a3 dev")
        };
        tracing::warn!(target: DEV_LOG_TARGET, "a page with the origin {origin} may not use this node. {advice}");
    }
}
