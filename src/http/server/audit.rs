//! The audit log of a secured cluster: which client did what.
//!
//! Each request is one line with the target `a3::audit`. `info` has refused requests, and all that
//! change or copy the whole cluster. `debug` has the others. A line has no value, no token and no
//! header, except the request id.

use std::borrow::Cow;
use std::net::IpAddr;
use std::time::Duration;

use a3_types::{AccessId, AccessToken};
use axum::extract::Request;
use axum::http::{HeaderValue, Method, StatusCode, Uri};
use axum::response::Response;
use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::level_filters::LevelFilter;
use tracing::{debug, info};

use super::access::{RefusedInPart, prefix_of};
use super::sites::is_safe;
use crate::http::options::URI_BYTES_MAX;
use crate::http::request::sender::{ConnectionAddresses, TokenHolder};
use crate::security::TokenSigner;

const TARGET: &str = "a3::audit";
/// Maximum number of refused requests that are logged within [`REFUSALS_PER`]. The others are
/// counted, so that a client cannot fill the log.
const REFUSALS_MAX: u32 = 10;
const REFUSALS_PER: Duration = Duration::from_secs(1);

/// Marks a response with what the request has done to a token.
#[derive(Clone, Debug)]
pub(in crate::http) enum TokenChange {
    Created(Box<AccessToken>),
    Revoked(AccessId),
}

/// A request that is logged when it is dropped. The log thus also has requests whose client has
/// gone.
#[derive(Debug)]
pub(super) struct AuditedRequest<'a> {
    log: &'a AuditLog,
    method: Method,
    uri: Uri,
    from: Option<IpAddr>,
    holder: Option<TokenHolder>,
    id: HeaderValue,
    /// Whether the request reached its handler.
    is_admitted: bool,
    /// `None` until there is a response.
    status: Option<StatusCode>,
    change: Option<TokenChange>,
}

impl AuditedRequest<'_> {
    pub(super) fn note(&mut self, response: &mut Response) {
        let is_refused = response.extensions().get::<RefusedInPart>().is_some();
        self.status = Some(if is_refused { StatusCode::FORBIDDEN } else { response.status() });
        self.change = response.extensions_mut().remove();
    }
}

impl Drop for AuditedRequest<'_> {
    fn drop(&mut self) {
        self.log.write(self);
    }
}

/// Writes the log, and counts what it leaves out.
#[derive(Debug, Default)]
pub(super) struct AuditLog(Mutex<Option<Refusals>>);

/// The refused requests since a moment.
#[derive(Debug)]
struct Refusals {
    since: Instant,
    count: u32,
}

impl AuditLog {
    /// Returns `None` if the request will get no line. Most requests thus pay nothing for the log.
    pub(super) fn begin(
        &self,
        request: &Request,
        id: &HeaderValue,
        holder: Option<&TokenHolder>,
        is_admitted: bool,
    ) -> Option<AuditedRequest<'_>> {
        let is_routine = is_admitted && is_prompt_for_one_key(request.uri());
        (!is_routine || LevelFilter::current() >= LevelFilter::DEBUG).then(|| AuditedRequest {
            log: self,
            method: request.method().clone(),
            uri: request.uri().clone(),
            from: ConnectionAddresses::of(request).map(|addresses| addresses.client),
            holder: holder.cloned(),
            id: id.clone(),
            is_admitted,
            status: None,
            change: None,
        })
    }

    fn write(&self, request: &AuditedRequest<'_>) {
        let AuditedRequest { method, uri, from, holder, id, is_admitted, status, .. } = request;
        let token = holder.as_ref().map(|TokenHolder(token)| token);
        let who = token.map_or("-", |token| token.name.as_str());
        let token = token.map_or("-", |token| token.id.0.as_str());
        let from = from.map(tracing::field::display);
        let (path, request_id) = (&*logged_path(uri.path()), id.to_str().unwrap_or_default());
        let prefix = prefix_of(uri.query());
        let prefix = prefix.as_deref().map(String::from_utf8_lossy);
        let prefix = prefix.as_deref().map(without_token);
        let prefix = prefix.as_deref();
        let (created, revoked) = match &request.change {
            Some(TokenChange::Created(token)) => (Some(token), None),
            Some(TokenChange::Revoked(id)) => (None, Some(id.0.as_str())),
            None => (None, None),
        };
        let name = created.map(|token| token.name.as_str());
        let admin = created.map(|token| token.grants.admin);
        let created = created.map(|token| token.id.0.as_str());
        let is_refused = !is_admitted
            || matches!(*status, Some(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN));
        // A request without a response may have been executed.
        let status = status.map_or(0, |status| status.as_u16());
        macro_rules! log {
            ($level:ident $($more:tt)*) => {
                $level!(
                    target: TARGET, who, token, from, %method, path, prefix, status, request_id,
                    created, name, admin, revoked $($more)*
                )
            };
        }
        let is_of_keys =
            path.starts_with("/kv") || matches!(path, "/batch" | "/watch" | "/metrics" | "/");
        match path {
            _ if is_refused => {
                if let Some(unlogged) = self.admit_refusal() {
                    log!(info, unlogged, "refused a request");
                }
            }
            "/export" => log!(info, "request"),
            _ if !is_safe(method) && !is_of_keys => log!(info, "request"),
            _ => log!(debug, "request"),
        }
    }

    /// Returns how many refusals were left out before this one. `None` if it is left out, too.
    fn admit_refusal(&self) -> Option<u32> {
        let mut refusals = self.0.lock();
        let now = Instant::now();
        match &mut *refusals {
            Some(Refusals { since, count }) if now - *since < REFUSALS_PER => {
                *count += 1;
                (*count <= REFUSALS_MAX).then_some(0)
            }
            last => {
                let before = last.replace(Refusals { since: now, count: 1 });
                Some(before.map_or(0, |before| before.count.saturating_sub(REFUSALS_MAX)))
            }
        }
    }
}

/// Returns a path without secrets. It is escaped, so it cannot break a line.
fn logged_path(path: &str) -> Cow<'_, str> {
    match path.strip_prefix("/tokens/") {
        // A client may send a token, or any part of it, in place of the id.
        Some(id) if AccessId::parse(id).is_none() => "/tokens/...".into(),
        _ => without_token(path),
    }
}

/// Cuts a text where an access token begins, or at the length of a URL.
pub(in crate::http) fn without_token(text: &str) -> Cow<'_, str> {
    let text = &text[..text.floor_char_boundary(URI_BYTES_MAX)];
    TokenSigner::find_in(text).map_or(text.into(), |at| format!("{}...", &text[..at]).into())
}

/// Whether a request concerns one key, and is certainly no long poll. A long poll is refused later
/// if its token ends. The name of its parameter may be percent-encoded.
fn is_prompt_for_one_key(uri: &Uri) -> bool {
    let may_wait = |query: &str| query.contains("wait") || query.contains('%');
    uri.path().starts_with("/kv/") && !uri.query().is_some_and(may_wait)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn excess_refusals_are_counted_and_not_logged() {
        let log = AuditLog::default();
        let first: Vec<_> = (0..15).map(|_| log.admit_refusal()).collect();
        assert_eq!(first.iter().filter(|logged| **logged == Some(0)).count(), 10);
        tokio::time::advance(REFUSALS_PER).await;
        assert_eq!([log.admit_refusal(), log.admit_refusal()], [Some(5), Some(0)]);
    }
}
