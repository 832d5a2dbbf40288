//! The audit log of a secured cluster: which client did what.
//!
//! Each request is logged as one line with the target `a3::audit`. Refused requests, and those that
//! change or copy the whole cluster, are logged at `info`, and all others at `debug`. A line never
//! contains a value, a secret, or any header other than the request ID.

use std::borrow::Cow;
use std::net::IpAddr;
use std::time::Duration;

use a3_types::{AccessToken, AccessTokenId};
use axum::extract::Request;
use axum::http::{HeaderValue, Method, StatusCode, Uri};
use axum::response::Response;
use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::level_filters::LevelFilter;
use tracing::{debug, info};

use super::access::{is_forbidden, prefix_from_query};
use super::sites::is_safe_method;
use crate::http::options::URI_BYTES_MAX;
use crate::http::request::sender::{ConnectionAddresses, TokenHolder};
use crate::security::TokenSigner;

const LOG_TARGET: &str = "a3::audit";
/// Maximum number of refused requests that are logged per [`REFUSAL_WINDOW`]. The rest are only
/// counted, so that a client cannot flood the log.
const LOGGED_REFUSALS_MAX: u32 = 10;
const REFUSAL_WINDOW: Duration = Duration::from_secs(1);

/// Attached to a response to tell the audit log that a token was created or revoked.
#[derive(Clone, Debug)]
pub(in crate::http) enum TokenChange {
    Created(Box<AccessToken>),
    Revoked(AccessTokenId),
}

/// A guard that logs a request when dropped, so that the request is recorded even if the client
/// disconnects before the response.
#[derive(Debug)]
pub(super) struct AuditedRequest<'a> {
    log: &'a AuditLog,
    method: Method,
    uri: Uri,
    client_address: Option<IpAddr>,
    token_holder: Option<TokenHolder>,
    id: HeaderValue,
    /// Whether the request reached its handler.
    is_admitted: bool,
    /// `None` until there is a response.
    status: Option<StatusCode>,
    token_change: Option<TokenChange>,
}

impl AuditedRequest<'_> {
    pub(super) fn record_response(&mut self, response: &mut Response) {
        self.status =
            Some(if is_forbidden(response) { StatusCode::FORBIDDEN } else { response.status() });
        self.token_change = response.extensions_mut().remove();
    }

    fn is_refused(&self) -> bool {
        !self.is_admitted
            || matches!(self.status, Some(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN))
    }
}

impl Drop for AuditedRequest<'_> {
    fn drop(&mut self) {
        self.log.write(self);
    }
}

/// Writes the audit log, and rate-limits the entries for refused requests.
#[derive(Debug, Default)]
pub(super) struct AuditLog(Mutex<Option<RefusalWindow>>);

/// Counts the refused requests in the current rate-limiting window.
#[derive(Debug)]
struct RefusalWindow {
    started_at: Instant,
    count: u32,
}

impl AuditLog {
    /// Starts the audit entry for a request. Returns `None` for routine requests that would not be
    /// logged, so that they incur no overhead.
    pub(super) fn begin(
        &self,
        request: &Request,
        id: &HeaderValue,
        holder: Option<&TokenHolder>,
        is_admitted: bool,
    ) -> Option<AuditedRequest<'_>> {
        let is_routine = is_admitted && is_simple_key_request(request.uri());
        if is_routine && LevelFilter::current() < LevelFilter::DEBUG {
            return None;
        }

        Some(AuditedRequest {
            log: self,
            method: request.method().clone(),
            uri: request.uri().clone(),
            client_address: ConnectionAddresses::from_request(request)
                .map(|addresses| addresses.client),
            token_holder: holder.cloned(),
            id: id.clone(),
            is_admitted,
            status: None,
            token_change: None,
        })
    }

    fn write(&self, request: &AuditedRequest<'_>) {
        // The names of these variables become the names of the log fields.
        let AuditedRequest { method, uri, client_address: from, token_holder, id, status, .. } =
            request;
        let token = token_holder.as_ref().map(|TokenHolder(token)| token);
        let who = token.map_or("-", |token| token.name.as_str());
        let token = token.map_or("-", |token| token.id.0.as_str());
        let from = from.map(tracing::field::display);

        let request_id = id.to_str().unwrap_or_default();
        let path = &*redacted_path(uri.path());
        let prefix = redacted_prefix(uri);
        let prefix = prefix.as_deref();
        // Status 0 means that there was no response. The request may still have been executed.
        let status = status.map_or(0, |status| status.as_u16());

        let (created, revoked) = match &request.token_change {
            Some(TokenChange::Created(token)) => (Some(token), None),
            Some(TokenChange::Revoked(id)) => (None, Some(id.0.as_str())),
            None => (None, None),
        };
        let name = created.map(|token| token.name.as_str());
        let admin = created.map(|token| token.grants.admin);
        let created = created.map(|token| token.id.0.as_str());

        macro_rules! log {
            ($level:ident $($more:tt)*) => {
                $level!(
                    target: LOG_TARGET, who, token, from, %method, path, prefix, status, request_id,
                    created, name, admin, revoked $($more)*
                )
            };
        }
        if request.is_refused() {
            if let Some(unlogged) = self.rate_limit_refusal() {
                log!(info, unlogged, "refused a request");
            }
        } else if affects_whole_cluster(method, path) {
            log!(info, "request");
        } else {
            log!(debug, "request");
        }
    }

    /// Applies the rate limit for logging refused requests. If this request may be logged, returns
    /// how many were suppressed since the last log entry. Otherwise returns `None`.
    fn rate_limit_refusal(&self) -> Option<u32> {
        let mut refusals = self.0.lock();
        let now = Instant::now();

        match &mut *refusals {
            Some(RefusalWindow { started_at, count }) if now - *started_at < REFUSAL_WINDOW => {
                *count += 1;
                (*count <= LOGGED_REFUSALS_MAX).then_some(0)
            }
            window => {
                let previous = window.replace(RefusalWindow { started_at: now, count: 1 });
                Some(
                    previous
                        .map_or(0, |previous| previous.count.saturating_sub(LOGGED_REFUSALS_MAX)),
                )
            }
        }
    }
}

/// Whether a request changes or copies the cluster as a whole, as opposed to individual keys.
fn affects_whole_cluster(method: &Method, path: &str) -> bool {
    let is_routine =
        path.starts_with("/kv") || matches!(path, "/batch" | "/watch" | "/metrics" | "/");
    path == "/export" || (!is_safe_method(method) && !is_routine)
}

fn redacted_prefix(uri: &Uri) -> Option<String> {
    let prefix = prefix_from_query(uri.query())?;
    Some(redact_token(&String::from_utf8_lossy(&prefix)).into_owned())
}

/// Removes secrets from a path. The path is still percent-encoded, so it cannot contain a newline.
fn redacted_path(path: &str) -> Cow<'_, str> {
    match path.strip_prefix("/tokens/") {
        // Hide anything that is not a token ID, because the client may have sent all or part of the
        // secret token instead.
        Some(id) if AccessTokenId::parse(id).is_none() => "/tokens/...".into(),
        _ => redact_token(path),
    }
}

/// Truncates `text` just before the first access token, if any, and limits the result to the
/// maximum URL length.
pub(in crate::http) fn redact_token(text: &str) -> Cow<'_, str> {
    let text = &text[..text.floor_char_boundary(URI_BYTES_MAX)];
    TokenSigner::find_token_offset(text)
        .map_or(text.into(), |at| format!("{}...", &text[..at]).into())
}

/// Whether a request is for a single key and is certainly not a long poll. Long polls are excluded
/// because they can be refused later, when the token expires. A query that contains `%` is treated
/// as a long poll, because the `wait` parameter may be percent-encoded.
fn is_simple_key_request(uri: &Uri) -> bool {
    let may_wait = |query: &str| query.contains("wait") || query.contains('%');
    uri.path().starts_with("/kv/") && !uri.query().is_some_and(may_wait)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn excess_refusals_are_counted_and_not_logged() {
        let log = AuditLog::default();

        let first: Vec<_> = (0..15).map(|_| log.rate_limit_refusal()).collect();
        assert_eq!(first.iter().filter(|logged| **logged == Some(0)).count(), 10);

        tokio::time::advance(REFUSAL_WINDOW).await;
        assert_eq!([log.rate_limit_refusal(), log.rate_limit_refusal()], [Some(5), Some(0)]);
    }
}
