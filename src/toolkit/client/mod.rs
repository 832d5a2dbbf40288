//! The CLI's REST client.
//!
//! - Given several addresses, it uses the first node that is ready and not cut off from its peers.
//!   [`retry`] decides whether a failed request is sent again.
//! - A hung node accepts connections but never responds. To distinguish this from a slow request,
//!   the client polls `/livez` while it waits. A working node always answers that immediately.

mod call;
mod choice;
pub(crate) mod connector;
pub(crate) mod credentials;
pub(crate) mod dev_nodes;
mod early_response;
pub(crate) mod host;
pub(crate) mod membership;
mod retry;
pub(crate) mod test_clusters;

use std::future::Future;
use std::io;
use std::time::Duration;

use a3_types::Level;
use a3_types::limits::VALUE_BYTES_CEILING;
use a3_types::units::format_duration;
use bytes::Bytes;
use clap::Args;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Body as _, Incoming};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderValue, IF_MATCH};
use hyper::{Method, Request, Response};
use hyper_util::client::legacy::Client as HyperClient;
use hyper_util::rt::TokioExecutor;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::{sleep, timeout};
use tower::util::MapResponse;

use crate::rest::problem::A3_MAJORITY;
use crate::toolkit::CliError;
use crate::toolkit::arguments::KeyArg;
use call::Call;
use connector::{Connector, Stream};
use early_response::DiscardAfterClose;
pub(crate) use host::{Host, HostArgs};
pub(crate) use retry::IDEMPOTENCY_KEY;

/// How long to wait for a response. This exceeds the largest `?timeout=`, so that the node gets to
/// report a timeout first.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(70);
/// Extra time on top of `--timeout`. The node enforces that timeout itself, and needs a moment to
/// report it.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(1);
/// How often to check that the node is still alive while waiting for a response.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// How long a working node may take to answer a liveness probe.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(3);
/// Escapes every byte except RFC 3986's unreserved ones.
const KEY_ESCAPE_SET: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// The options shared by all single-key requests.
#[derive(Clone, Debug, Args)]
pub(crate) struct KeyRequestArgs {
    /// Consistency level: one, quorum, all or linearizable [default: quorum].
    #[arg(long)]
    consistency: Option<Level>,
    /// Require the value to have this version, or exit with code 4. Accepts a version from a
    /// receipt or from `a3 get --etag`, a list of ETags, or *.
    #[arg(long, value_name = "ETAG", value_parser = parse_etags)]
    if_match: Option<HeaderValue>,
    #[command(flatten)]
    pub(crate) target: HostArgs,
}

impl KeyRequestArgs {
    /// Returns the URL path and query for a key, with `extra` appended to the query.
    pub(crate) fn path(&self, key: &KeyArg, extra: Option<String>) -> String {
        let query: Vec<String> = self.query_parameters().into_iter().chain(extra).collect();
        let path = key_path(&key.0);
        if query.is_empty() { path } else { format!("{path}?{}", query.join("&")) }
    }

    /// Returns the query parameters that apply to both single-key and batch requests.
    pub(crate) fn query_parameters(&self) -> Vec<String> {
        let consistency = self.consistency.map(|level| format!("consistency={level}"));
        consistency.into_iter().chain(timeout_parameter(&self.target.host)).collect()
    }

    /// Whether the consistency level requires replies from home replicas rather than fallbacks.
    pub(crate) fn is_strict(&self) -> bool {
        matches!(self.consistency, Some(Level::Linearizable | Level::All))
    }

    pub(crate) fn is_quorum(&self) -> bool {
        matches!(self.consistency, None | Some(Level::Quorum))
    }

    pub(crate) fn headers(&self) -> HeaderMap {
        self.if_match.iter().map(|value| (IF_MATCH, value.clone())).collect()
    }
}

/// The consistency level of a command that only lists or exports keys.
#[derive(Clone, Copy, Debug, Default, Args)]
pub(crate) struct ListingLevelArgs {
    /// Consistency level: quorum, or one, which needs only one replica of each key but may be stale
    /// [default: quorum].
    #[arg(long, value_parser = parse_listing_level)]
    consistency: Option<Level>,
}

impl ListingLevelArgs {
    /// Returns the query parameter for the level, if the user has chosen one.
    pub(crate) fn query_parameter(self) -> Option<String> {
        self.consistency.map(|level| format!("consistency={level}"))
    }
}

fn parse_listing_level(text: &str) -> Result<Level, String> {
    let level = text.parse().ok().filter(|level| matches!(level, Level::One | Level::Quorum));
    level.ok_or_else(|| "must be one or quorum".into())
}

/// Returns the query parameter that passes `--timeout` on to the node.
pub(crate) fn timeout_parameter(host: &Host) -> Option<String> {
    host.timeout().map(|timeout| format!("timeout={}ms", timeout.as_millis()))
}

/// Parses the argument of `--if-match` into a header value, adding quotes around a bare version.
fn parse_etags(text: &str) -> Result<HeaderValue, String> {
    let is_unquoted = !text.contains('"') && text != "*";
    let value = if is_unquoted { format!("\"{text}\"") } else { text.to_owned() };
    value.parse().map_err(|_| "must be a version or an ETag".into())
}

/// Percent-encodes a key, including its slashes.
pub(crate) fn escape_key(key: &[u8]) -> String {
    percent_encode(key, KEY_ESCAPE_SET).to_string()
}

/// Returns the URL path for a key: `/kv/` followed by the percent-encoded key.
///
/// Some proxies reject `%2F`, so slashes are encoded only if a proxy might otherwise merge or
/// resolve them, as in `a//b` and `a/../b`.
pub(crate) fn key_path(key: &[u8]) -> String {
    let segments: Vec<String> = key.split(|byte| *byte == b'/').map(escape_key).collect();
    let has_dot_segment = segments.iter().any(|segment| segment == "." || segment == "..");
    let has_double_slash = segments.iter().rev().skip(1).any(String::is_empty);

    let slash = if has_dot_segment || has_double_slash { "%2F" } else { "/" };
    format!("/kv/{}", segments.join(slash))
}

/// Enough for a page with the largest value, which JSON escaping can double.
const PREALLOCATED_BYTES_MAX: usize = 3 * VALUE_BYTES_CEILING;

/// A fully buffered response, which may have any status.
#[derive(Debug)]
pub(crate) struct RestResponse {
    pub(crate) status: u16,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

impl RestResponse {
    /// Returns the response if its status is 2xx, otherwise an error.
    pub(crate) fn error_for_status(self) -> Result<Self, CliError> {
        if (200..300).contains(&self.status) {
            Ok(self)
        } else {
            Err(CliError::from_response(self.status, &self.body))
        }
    }

    pub(crate) fn json(&self) -> Result<Value, CliError> {
        serde_json::from_slice(&self.body)
            .map_err(|_| CliError::Failed("the response is not JSON: is this an a3 node?".into()))
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Probe {
    Live,
    Ready,
    /// Passes only if the node is ready and can reach a majority of the members.
    Majority,
}

/// The connector for requests whose body is already in memory. Streamed requests do not discard
/// writes, because they must stop consuming their input when the node closes the connection.
type BufferedConnector = MapResponse<Connector, fn(Stream) -> DiscardAfterClose<Stream>>;

/// Sends requests and reuses connections.
#[derive(Clone)]
pub(crate) struct Client {
    http_client: HyperClient<BufferedConnector, Full<Bytes>>,
}

impl Client {
    pub(crate) fn new() -> Self {
        let connector = BufferedConnector::new(Connector::new(), DiscardAfterClose);
        Self { http_client: HyperClient::builder(TokioExecutor::new()).build(connector) }
    }

    pub(crate) async fn get(&self, host: &Host, path: &str) -> Result<RestResponse, CliError> {
        self.send(Method::GET, host, path, HeaderMap::new(), Bytes::new()).await
    }

    /// Sends a request with an optional JSON body. Any status other than 2xx becomes an error.
    pub(crate) async fn send_json(
        &self,
        method: Method,
        host: &Host,
        path: &str,
        document: Option<Value>,
    ) -> Result<RestResponse, CliError> {
        let json = (CONTENT_TYPE, HeaderValue::from_static("application/json"));
        let body = document.map_or_else(Bytes::new, |document| document.to_string().into());
        self.send(method, host, path, HeaderMap::from_iter([json]), body).await?.error_for_status()
    }

    async fn exchange(
        &self,
        address: &str,
        request: Request<Full<Bytes>>,
    ) -> Result<RestResponse, CliError> {
        let response =
            self.http_client.request(request).await.map_err(|e| transport_error(address, &e))?;
        let (head, mut body) = response.into_parts();

        // Append each chunk as it arrives. Collecting them first would hold a large value twice.
        let announced_bytes = body.size_hint().lower() as usize;
        let mut bytes = Vec::with_capacity(announced_bytes.min(PREALLOCATED_BYTES_MAX));
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|e| truncated_response_error(address, &e))?;
            bytes.extend_from_slice(&frame.into_data().unwrap_or_default());
        }

        Ok(RestResponse { status: head.status.as_u16(), headers: head.headers, body: bytes.into() })
    }

    /// Probes a node and returns the HTTP status.
    async fn probe(&self, address: &str, probe: Probe, limit: Duration) -> Result<u16, CliError> {
        let path = if probe == Probe::Live { "/livez" } else { "/readyz" };
        let mut request =
            build_request(Method::GET, address, path, HeaderMap::new(), Full::default())?;
        if probe == Probe::Majority {
            request.headers_mut().insert(A3_MAJORITY, HeaderValue::from_static("true"));
        }

        let response = timeout(limit, self.exchange(address, request)).await;
        response.map_err(|_| no_response_error(address, limit))?.map(|response| response.status)
    }
}

fn build_request<B>(
    method: Method,
    address: &str,
    path: &str,
    headers: HeaderMap,
    body: B,
) -> Result<Request<B>, CliError> {
    let url = credentials::base_url(address)?;
    let uri = format!("{url}{path}")
        .parse()
        .map_err(|e| CliError::Usage(format!("{address}{path}: {e}")))?;

    let mut request = Request::new(body);
    *request.method_mut() = method;
    *request.uri_mut() = uri;
    *request.headers_mut() = headers;
    if let Some(header) = credentials::authorization_header(&url)? {
        request.headers_mut().insert(AUTHORIZATION, header);
    }

    Ok(request)
}

fn no_response_error(host: &str, limit: Duration) -> CliError {
    CliError::Unanswered(format!("{host}: no response within {}", format_duration(limit)))
}

/// Awaits a request, but fails as soon as the node stops answering liveness probes.
async fn with_liveness_probes<T>(
    host: &Host,
    request: impl Future<Output = Result<T, CliError>>,
) -> Result<T, CliError> {
    let (probe_interval, limit) = match host.timeout() {
        Some(timeout) => (timeout.max(TIMEOUT_MARGIN), TIMEOUT_MARGIN),
        None => (PROBE_INTERVAL, LIVENESS_TIMEOUT),
    };

    let watchdog = async {
        loop {
            sleep(probe_interval).await;
            let Some(address) = host.current_address() else { continue };
            if Client::new().probe(&address, Probe::Live, limit).await.is_err() {
                return Err(no_response_error(&address, probe_interval + limit));
            }
        }
    };

    tokio::select! {
        biased;
        response = request => response,
        error = watchdog => error,
    }
}

/// Fetches JSON from a node and deserializes it, typically into a type from [`crate::rest`].
pub(crate) async fn fetch<T: DeserializeOwned>(
    client: &Client,
    host: &Host,
    path: &str,
) -> Result<T, CliError> {
    let response = client.get(host, path).await?.error_for_status()?;
    serde_json::from_slice(&response.body).map_err(|e| {
        CliError::Failed(format!("{host}{path}: unexpected response ({e}); is this an a3 node?"))
    })
}

/// Checks whether a node is ready. If it responds but is not ready, the error says what it is
/// waiting for.
pub(crate) async fn check_ready(
    client: &Client,
    host: &Host,
    timeout: Duration,
) -> Result<(), CliError> {
    let response = with_timeout(timeout, host, client.get(host, "/readyz?verbose")).await?;
    response.error_for_status().map(|_| ())
}

/// Awaits a request for up to `limit`, unless `--timeout` overrides it. Fails early if the node
/// hangs.
pub(crate) async fn with_timeout<T>(
    limit: Duration,
    host: &Host,
    request: impl Future<Output = Result<T, CliError>>,
) -> Result<T, CliError> {
    let limit = host.timeout().map_or(limit, |timeout| timeout + TIMEOUT_MARGIN);
    timeout(limit, Box::pin(with_liveness_probes(host, request)))
        .await
        .map_err(|_| no_response_error(&host.to_string(), limit))?
}

/// Awaits the next frame of a streamed response for up to `limit`, unless `--timeout` overrides it.
/// Liveness is not probed here, because aborting when the node pauses briefly would throw away
/// everything downloaded so far.
pub(crate) async fn next_frame_with_timeout<T>(
    limit: Duration,
    host: &Host,
    frame: impl Future<Output = T>,
) -> Result<T, CliError> {
    let limit = host.timeout().map_or(limit, |timeout| timeout + TIMEOUT_MARGIN);
    timeout(limit, frame).await.map_err(|_| no_response_error(&host.to_string(), limit))
}

/// The body of a streamed request, of any length.
pub(crate) type RequestBody = UnsyncBoxBody<Bytes, io::Error>;

pub(crate) fn empty_body() -> RequestBody {
    Full::new(Bytes::new()).map_err(|never| match never {}).boxed_unsync()
}

/// Sends a request with a streamed body, and returns as soon as the response headers arrive.
///
/// The caller is responsible for any timeout. The node is probed for liveness only if `--timeout`
/// is set, because a short pause should not abort a long import.
pub(crate) async fn send_streaming(
    method: Method,
    host: &Host,
    path: &str,
    headers: HeaderMap,
    body: RequestBody,
) -> Result<Response<Incoming>, CliError> {
    let client = Client::new();
    let streaming_client = HyperClient::builder(TokioExecutor::new()).build(Connector::new());
    let address = client.choose_address(host).await?;
    let call = Call { method: &method, host, address: &address, path };
    let request = call.request(headers, body)?;

    let exchange = async {
        let response =
            streaming_client.request(request).await.map_err(|e| transport_error(&address, &e))?;
        call.check_response(response.status().as_u16(), response.headers())?;
        Ok(response)
    };
    let response = match host.timeout() {
        Some(_) => with_liveness_probes(host, exchange).await,
        None => exchange.await,
    };

    if response.is_err() {
        host.set_current_address(None);
    }
    response
}

/// Sends a GET request and returns the response body as a stream. The timeout applies only to the
/// headers.
///
/// # Errors
/// Fails with [`CliError::Unreachable`] or [`CliError::Unanswered`] if there is no response, or the
/// node's error if the status is not 2xx.
pub(crate) async fn download(
    host: &Host,
    path: &str,
    headers: HeaderMap,
) -> Result<Incoming, CliError> {
    let request = send_streaming(Method::GET, host, path, headers, empty_body());
    let response = with_timeout(RESPONSE_TIMEOUT, host, request).await?;
    let (head, body) = response.into_parts();
    if head.status.is_success() {
        return Ok(body);
    }

    let read_body =
        async { body.collect().await.map_err(|e| truncated_response_error(&host.to_string(), &e)) };
    let problem = with_timeout(RESPONSE_TIMEOUT, host, read_body).await?.to_bytes();
    Err(CliError::from_response(head.status.as_u16(), &problem))
}

/// Returns the innermost cause. The outer errors only say that a request failed.
pub(crate) fn root_cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}

/// Explains why a request got no response, with advice for common TLS mistakes.
fn transport_error(address: &str, error: &hyper_util::client::legacy::Error) -> CliError {
    let mut cause = root_cause(error);

    // This is how rustls reports a certificate that was signed by an unknown CA.
    if cause.contains("UnknownIssuer") {
        cause.push_str(match credentials::cluster_ca() {
            Ok(Some(_)) => "; the node's CA is not the one in CLUSTER_CA",
            _ => {
                "; set SSL_CERT_FILE or A3_CA_FILE to a file containing the output of `a3 ca cert`"
            }
        });
    }
    if cause.contains("corrupt message") {
        cause =
            "the node does not use TLS; if that is intended, run the command without CLUSTER_CA"
                .to_owned();
    }

    if error.is_connect() {
        CliError::Unreachable(format!("{address}: cannot connect: {cause}"))
    } else {
        CliError::Unanswered(format!("{address}: no response: {cause}"))
    }
}

fn truncated_response_error(address: &str, error: &hyper::Error) -> CliError {
    CliError::Unanswered(format!("{address}: the response was truncated: {error}"))
}

/// Runs an async command to completion on a new single-threaded runtime.
pub(crate) fn block_on<T>(work: impl Future<Output = Result<T, CliError>>) -> Result<T, CliError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|e| CliError::Failed(format!("cannot start the async runtime: {e}")))?;
    runtime.block_on(work)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_quoted_and_etags_stay_unchanged() {
        let parse = |text: &str| parse_etags(text).unwrap();
        assert_eq!(parse("018f3c5a1b2c0000-1-0"), "\"018f3c5a1b2c0000-1-0\"");
        for etag in ["\"018f3c5a1b2c0000-1-0\"", "\"a\", W/\"b\"", "*"] {
            assert_eq!(parse(etag), etag);
        }
        assert!(parse_etags("a\nb").is_err());
    }

    #[test]
    fn slashes_are_encoded_only_if_a_proxy_might_normalize_them() {
        for key in ["a/b", "a/", "a/.b/c.."] {
            assert_eq!(key_path(key.as_bytes()), format!("/kv/{key}"));
        }
        for key in ["/a", "/", "a//b", "a//", "a/../b", "a/.", "./a"] {
            assert_eq!(key_path(key.as_bytes()), format!("/kv/{}", key.replace('/', "%2F")));
        }
    }

    #[test]
    fn key_path_round_trips_every_byte() {
        assert_eq!(key_path(b"a/b c%?#"), "/kv/a/b%20c%25%3F%23");
        assert_eq!(key_path("\u{1f980}~".as_bytes()), "/kv/%F0%9F%A6%80~");

        let all_bytes: Vec<u8> = (0..=255).collect();
        let path = key_path(&all_bytes);
        let decoded: Vec<u8> =
            percent_encoding::percent_decode_str(&path["/kv/".len()..]).collect();
        assert_eq!(decoded, all_bytes);
        assert!(path.parse::<hyper::Uri>().is_ok_and(|uri| uri.path() == path));
    }
}
