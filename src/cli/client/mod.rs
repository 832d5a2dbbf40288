//! The REST client of the commands. It sends a request and returns the whole response.
//!
//! - If a command has several addresses, it uses the first one whose node is ready and not cut off.
//!   [`retry`] decides whether a request that has failed is sent again.
//! - A node that hangs accepts connections, but does not respond. While a response takes long, the
//!   client therefore also requests `/livez`, which every working node returns at once.

mod choice;
pub(in crate::cli) mod connector;
pub(in crate::cli) mod credentials;
pub(in crate::cli) mod dev_nodes;
pub(in crate::cli) mod host;
mod retry;

use std::future::Future;
use std::io;
use std::time::Duration;

use a3_types::Level;
use a3_types::units::show_duration;
use bytes::Bytes;
use clap::Args;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderValue, IF_MATCH};
use hyper::{Method, Request, Response};
use hyper_util::client::legacy::Client as HyperClient;
use hyper_util::rt::TokioExecutor;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::{sleep, timeout};

use super::CliError;
use super::arguments::KeyArg;
use crate::rest::problem::A3_MAJORITY;
use connector::Connector;
pub(super) use host::{Host, HostArgs};
pub(super) use retry::IDEMPOTENCY_KEY;

/// Timeout of a response. It exceeds the longest `?timeout=`, so that the node reports a timeout
/// first.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(70);
/// How long a node may take longer than `--timeout`, which it gets with the request.
const GRACE: Duration = Duration::from_secs(1);
/// How long a response may take before the client checks whether the node hangs.
const PROBE_AFTER: Duration = Duration::from_secs(2);
/// How long a working node may take to respond to this check.
const LIVE_TIMEOUT: Duration = Duration::from_secs(3);
/// Escapes every byte except RFC 3986's unreserved ones. `/` is escaped, too, so that no proxy
/// normalizes the path.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// The options of a request for one key.
#[derive(Clone, Debug, Args)]
pub(super) struct KeyRequestArgs {
    /// Consistency level: one, quorum, all or linearizable [default: quorum].
    #[arg(long)]
    consistency: Option<Level>,
    /// Run the request only if the value has this version, otherwise exit with code 4. Takes a
    /// version from a receipt or from `a3 get --etag`, a list of ETags, or *.
    #[arg(long, value_name = "ETAG", value_parser = etags)]
    if_match: Option<HeaderValue>,
    #[command(flatten)]
    pub(super) asked: HostArgs,
}

impl KeyRequestArgs {
    /// Returns the path of a key with the parameters of the request, and one more parameter.
    pub(super) fn path(&self, key: &KeyArg, more: Option<String>) -> String {
        let query: Vec<String> = self.parameters().into_iter().chain(more).collect();
        let path = key_path(&key.0);
        if query.is_empty() { path } else { format!("{path}?{}", query.join("&")) }
    }

    /// Returns the parameters that requests for one key and for many have in common.
    pub(super) fn parameters(&self) -> Vec<String> {
        let consistency = self.consistency.map(|level| format!("consistency={level}"));
        consistency.into_iter().chain(timeout_parameter(&self.asked.host)).collect()
    }

    /// Whether fallbacks do not count for this request.
    pub(super) fn is_strict(&self) -> bool {
        matches!(self.consistency, Some(Level::Linearizable | Level::All))
    }

    pub(super) fn headers(&self) -> HeaderMap {
        self.if_match.iter().map(|value| (IF_MATCH, value.clone())).collect()
    }
}

/// Returns the parameter that gives a node the time of `--timeout`.
pub(super) fn timeout_parameter(host: &Host) -> Option<String> {
    host.timeout().map(|timeout| format!("timeout={}ms", timeout.as_millis()))
}

/// Converts a version, or the value of an ETag header, to a header value.
fn etags(text: &str) -> Result<HeaderValue, String> {
    let is_unquoted = !text.contains('"') && text != "*";
    let value = if is_unquoted { format!("\"{text}\"") } else { text.to_owned() };
    value.parse().map_err(|_| "must be a version or an ETag".into())
}

/// Returns `/kv/` and the escaped bytes of the key.
pub(super) fn key_path(key: &[u8]) -> String {
    format!("/kv/{}", percent_encode(key, ESCAPED))
}

/// A whole response, whatever its status.
#[derive(Debug)]
pub(super) struct RestResponse {
    pub(super) status: u16,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
}

impl RestResponse {
    /// Returns the response if its status is 2xx, otherwise an error.
    pub(super) fn success(self) -> Result<Self, CliError> {
        if (200..300).contains(&self.status) {
            Ok(self)
        } else {
            Err(CliError::from_response(self.status, &self.body))
        }
    }

    pub(super) fn json(&self) -> Result<Value, CliError> {
        serde_json::from_slice(&self.body)
            .map_err(|_| CliError::Failed("the response is not JSON: is this an a3 node?".into()))
    }

    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Probe {
    Live,
    Ready,
    /// Ready, and not cut off.
    Majority,
}

/// Sends requests and reuses connections.
#[derive(Clone)]
pub(super) struct Client {
    http: HyperClient<Connector, Full<Bytes>>,
}

impl Client {
    pub(super) fn new() -> Self {
        Self { http: HyperClient::builder(TokioExecutor::new()).build(Connector::new()) }
    }

    pub(super) async fn get(&self, host: &Host, path: &str) -> Result<RestResponse, CliError> {
        self.send(Method::GET, host, path, HeaderMap::new(), Bytes::new()).await
    }

    /// Sends a JSON document, or nothing, and returns the response if it is a success.
    pub(super) async fn send_json(
        &self,
        method: Method,
        host: &Host,
        path: &str,
        document: Option<Value>,
    ) -> Result<RestResponse, CliError> {
        let json = (CONTENT_TYPE, HeaderValue::from_static("application/json"));
        let body = document.map_or_else(Bytes::new, |document| document.to_string().into());
        self.send(method, host, path, HeaderMap::from_iter([json]), body).await?.success()
    }

    async fn exchange(
        &self,
        address: &str,
        request: Request<Full<Bytes>>,
    ) -> Result<RestResponse, CliError> {
        let response = self.http.request(request).await.map_err(|e| failed(address, &e))?;
        let (head, body) = response.into_parts();
        let body = body.collect().await.map_err(|e| ended_early(address, &e))?;
        Ok(RestResponse {
            status: head.status.as_u16(),
            headers: head.headers,
            body: body.to_bytes(),
        })
    }

    /// Returns the status of the response to a probe.
    async fn probe(&self, address: &str, probe: Probe, limit: Duration) -> Result<u16, CliError> {
        let path = if probe == Probe::Live { "/livez" } else { "/readyz" };
        let mut request = request(Method::GET, address, path, HeaderMap::new(), Full::default())?;
        if probe == Probe::Majority {
            request.headers_mut().insert(A3_MAJORITY, HeaderValue::from_static("true"));
        }
        let response = timeout(limit, self.exchange(address, request)).await;
        response.map_err(|_| no_response(address, limit))?.map(|response| response.status)
    }
}

fn request<B>(
    method: Method,
    address: &str,
    path: &str,
    headers: HeaderMap,
    body: B,
) -> Result<Request<B>, CliError> {
    let mut request = Request::new(body);
    *request.method_mut() = method;
    let url = credentials::url(address)?;
    *request.uri_mut() = format!("{url}{path}")
        .parse()
        .map_err(|e| CliError::Usage(format!("{address}{path}: {e}")))?;
    *request.headers_mut() = headers;
    if let Some(header) = credentials::authorization(&url)? {
        request.headers_mut().insert(AUTHORIZATION, header);
    }
    Ok(request)
}

fn no_response(host: &str, limit: Duration) -> CliError {
    CliError::Unanswered(format!("{host}: no response within {}", show_duration(limit)))
}

/// Returns the result of a request, or an error as soon as the node hangs.
async fn while_live<T>(
    host: &Host,
    request: impl Future<Output = Result<T, CliError>>,
) -> Result<T, CliError> {
    let (probe_after, limit) = match host.timeout() {
        Some(timeout) => (timeout.max(GRACE), GRACE),
        None => (PROBE_AFTER, LIVE_TIMEOUT),
    };
    let hangs = async {
        loop {
            sleep(probe_after).await;
            let Some(address) = host.in_use() else { continue };
            if Client::new().probe(&address, Probe::Live, limit).await.is_err() {
                return Err(no_response(&address, probe_after + limit));
            }
        }
    };
    tokio::select! {
        biased;
        response = request => response,
        error = hangs => error,
    }
}

/// Fetches a document of [`crate::rest`], or any JSON, from a node.
pub(super) async fn fetch<T: DeserializeOwned>(
    client: &Client,
    host: &Host,
    path: &str,
) -> Result<T, CliError> {
    let response = client.get(host, path).await?.success()?;
    serde_json::from_slice(&response.body).map_err(|e| {
        CliError::Failed(format!("{host}{path}: unexpected response ({e}); is this an a3 node?"))
    })
}

/// Applies a timeout to a request, or that of `--timeout`. Also fails as soon as the node hangs.
pub(super) async fn within<T>(
    limit: Duration,
    host: &Host,
    request: impl Future<Output = Result<T, CliError>>,
) -> Result<T, CliError> {
    let limit = host.timeout().map_or(limit, |timeout| timeout + GRACE);
    timeout(limit, Box::pin(while_live(host, request)))
        .await
        .map_err(|_| no_response(&host.to_string(), limit))?
}

/// Returns the next piece of a long response, with the same timeouts. Without `--timeout`, the node
/// may pause, because what has arrived would be lost.
pub(super) async fn piece_within<T>(
    limit: Duration,
    host: &Host,
    piece: impl Future<Output = T>,
) -> Result<T, CliError> {
    let limit = host.timeout().map_or(limit, |timeout| timeout + GRACE);
    timeout(limit, piece).await.map_err(|_| no_response(&host.to_string(), limit))
}

/// The body of a streamed request, of any length.
pub(super) type RequestBody = UnsyncBoxBody<Bytes, io::Error>;

pub(super) fn empty_body() -> RequestBody {
    Full::new(Bytes::new()).map_err(|never| match never {}).boxed_unsync()
}

/// Sends a request with a streamed body and returns the head of the response. There is no timeout,
/// because the caller decides how long the response may take. Only with `--timeout`, it fails when
/// the node hangs: a short pause must not end a long import.
pub(super) async fn open(
    method: Method,
    host: &Host,
    path: &str,
    headers: HeaderMap,
    body: RequestBody,
) -> Result<Response<Incoming>, CliError> {
    let (client, streams): (_, HyperClient<_, RequestBody>) =
        (Client::new(), HyperClient::builder(TokioExecutor::new()).build(Connector::new()));
    let address = client.address(host).await?;
    let request = request(method, &address, path, headers, body)?;
    let exchange = async {
        let response = streams.request(request).await;
        response.map_err(|e| failed(&address, &e))
    };
    let response = match host.timeout() {
        Some(_) => while_live(host, exchange).await,
        None => exchange.await,
    };
    if response.is_err() {
        host.set_in_use(None);
    }
    response
}

/// Returns the body of a successful response, which may take any time. Its head has the usual
/// timeout.
///
/// # Errors
/// [`CliError::Unreachable`] or [`CliError::Unanswered`] if there is no response, or the error of a
/// response without success.
pub(super) async fn download(
    host: &Host,
    path: &str,
    headers: HeaderMap,
) -> Result<Incoming, CliError> {
    let request = open(Method::GET, host, path, headers, empty_body());
    let response = within(RESPONSE_TIMEOUT, host, request).await?;
    let (head, body) = response.into_parts();
    if head.status.is_success() {
        return Ok(body);
    }
    let broken = |e| ended_early(&host.to_string(), &e);
    let problem = within(RESPONSE_TIMEOUT, host, async { body.collect().await.map_err(broken) })
        .await?
        .to_bytes();
    Err(CliError::from_response(head.status.as_u16(), &problem))
}

/// Returns the innermost cause. The outer errors only say that a request failed.
pub(super) fn innermost(error: &dyn std::error::Error) -> String {
    let mut inner = error;
    while let Some(source) = inner.source() {
        inner = source;
    }
    inner.to_string()
}

/// Returns why there is no response.
fn failed(address: &str, error: &hyper_util::client::legacy::Error) -> CliError {
    let mut inner = innermost(error);
    // The text of rustls for a certificate of an unknown CA.
    if inner.contains("UnknownIssuer") {
        inner.push_str(match credentials::cluster_ca() {
            Ok(Some(_)) => "; the node's CA is not the one in CLUSTER_CA",
            _ => "; set SSL_CERT_FILE or A3_CA_FILE to a file with the output of `a3 ca cert`",
        });
    }
    if inner.contains("corrupt message") {
        inner = "it does not use TLS; if that is intended, run the command without CLUSTER_CA"
            .to_owned();
    }
    if error.is_connect() {
        CliError::Unreachable(format!("{address}: cannot connect: {inner}"))
    } else {
        CliError::Unanswered(format!("{address}: no response: {inner}"))
    }
}

fn ended_early(address: &str, error: &hyper::Error) -> CliError {
    CliError::Unanswered(format!("{address}: the response ended early: {error}"))
}

/// Runs a command's requests on this thread.
pub(super) fn block_on<T>(work: impl Future<Output = Result<T, CliError>>) -> Result<T, CliError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|e| CliError::Failed(format!("cannot start the runtime: {e}")))?.block_on(work)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_quoted_and_etags_stay_unchanged() {
        let of = |text: &str| etags(text).unwrap();
        assert_eq!(of("018f3c5a1b2c0000-1-0"), "\"018f3c5a1b2c0000-1-0\"");
        for whole in ["\"018f3c5a1b2c0000-1-0\"", "\"a\", W/\"b\"", "*"] {
            assert_eq!(of(whole), whole);
        }
        assert!(etags("a\nb").is_err());
    }

    #[test]
    fn key_path_round_trips_every_byte() {
        assert_eq!(key_path(b"a/b c%?#"), "/kv/a%2Fb%20c%25%3F%23");
        assert_eq!(key_path("\u{1f980}~".as_bytes()), "/kv/%F0%9F%A6%80~");
        let every: Vec<u8> = (0..=255).collect();
        let path = key_path(&every);
        let back: Vec<u8> = percent_encoding::percent_decode_str(&path["/kv/".len()..]).collect();
        assert_eq!(back, every);
        assert!(path.parse::<hyper::Uri>().is_ok_and(|uri| uri.path() == path));
    }
}
