//! Responses to requests for a key: a value, a receipt, or a problem.

pub(super) mod budget;
pub(super) mod documents;
pub(super) mod event_stream;
pub(super) mod failure;
pub(super) mod missing;
pub(super) mod operation;
pub(super) mod wait;

use std::time::{Duration, UNIX_EPOCH};

use a3_node::kv::request::{FailedCondition, Failure, FailureKind, Outcome, ReadResult, Receipt};
use a3_types::{Content, Hlc, Key, Record, Version};
use axum::body::Body;
use axum::http::header::{
    ACCEPT_RANGES, CACHE_CONTROL, CONTENT_RANGE, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG,
    LAST_MODIFIED, LOCATION, RETRY_AFTER, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;

use super::problem::{Code, Problem};
use super::request::conditions::{ReadConditions, ReadDecision, prefers_representation};
use super::request::etag::VersionHeaders;
use super::request::range::requested_range;
use crate::rest::date::rfc3339;
use crate::rest::records::{ReceiptBody, RecordBody};
use failure::{condition_failed, failure_problem};
use operation::FailedOperation;
use wait::Wait;

static A3_VERSION: HeaderName = HeaderName::from_static("a3-version");
pub(super) static A3_STRICT: HeaderName = HeaderName::from_static("a3-strict");
static A3_DELETED: HeaderName = HeaderName::from_static("a3-deleted");
static A3_EXPIRES_AT: HeaderName = HeaderName::from_static("a3-expires-at");
static PREFERENCE_APPLIED: HeaderName = HeaderName::from_static("preference-applied");

/// The response headers that scripts from an allowed origin may read.
pub(super) static EXPOSED_HEADERS: [HeaderName; 17] = [
    ACCEPT_RANGES,
    CONTENT_RANGE,
    ETAG,
    LOCATION,
    RETRY_AFTER,
    HeaderName::from_static("a3-version"),
    HeaderName::from_static("a3-strict"),
    HeaderName::from_static("a3-deleted"),
    HeaderName::from_static("a3-expires-at"),
    HeaderName::from_static("a3-node"),
    HeaderName::from_static("a3-home"),
    HeaderName::from_static("a3-time"),
    HeaderName::from_static("a3-cluster"),
    HeaderName::from_static("a3-ticket"),
    HeaderName::from_static("preference-applied"),
    HeaderName::from_static("www-authenticate"),
    HeaderName::from_static("x-request-id"),
];

/// How many headers the response to a read usually has, so that their map need not grow.
const READ_RESPONSE_HEADERS: usize = 12;

/// The latest time that an HTTP date can represent (the end of 9999), in Unix milliseconds.
const HTTP_DATE_MS_MAX: u64 = 253_402_300_799_000;

/// Sandboxes stored pages: they cannot run scripts, share this node's origin, or be framed.
const VALUE_SANDBOX_POLICY: &str = "sandbox; frame-ancestors 'none'";
/// The sandbox for stored audio and video. To play a video, Chromium generates a page that fetches
/// the video again. That fetch works only if the page keeps the node's origin.
const MEDIA_SANDBOX_POLICY: &str = "sandbox allow-same-origin; frame-ancestors 'none'";

/// Returns the response to a successful write.
pub(super) fn receipt_response(
    status: StatusCode,
    key: &Key,
    receipt: &Receipt,
    message: &'static str,
) -> Response {
    // Serializing strings, booleans and lists to memory cannot fail.
    let body =
        serde_json::to_vec(&ReceiptBody::from_receipt(key, receipt, message)).unwrap_or_default();
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = status;

    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    insert_version(headers, &receipt.version);
    headers.insert(A3_STRICT.clone(), bool_header(receipt.strict));
    insert_expiry(headers, receipt.expires_at_ms);
    response
}

/// Returns the response to a read: the value, or a 304, 404 or 412.
pub(super) fn read_response(
    key: &Key,
    found: &ReadResult,
    conditions: &ReadConditions,
    record_view: bool,
    read_at_ms: u64,
) -> Response {
    let record = match &found.record {
        Some(record) if found.live => record,
        absent => return not_found(key, absent.as_ref(), found.strict),
    };

    let mut response = match conditions.evaluate(record) {
        ReadDecision::PreconditionFailed => {
            let mut response = condition_failed(Some(&record.version)).into_response();
            insert_version(response.headers_mut(), &record.version);
            response.headers_mut().insert(A3_STRICT.clone(), bool_header(found.strict));
            return response;
        }
        // Never return 304 for `view=record`. That view lists each replica's copy, and the copies
        // may have changed even if the value has not.
        ReadDecision::NotModified if !record_view => StatusCode::NOT_MODIFIED.into_response(),
        _ if record_view => {
            let body = RecordBody::from_record(key, record, found)
                .map(|body| {
                    budget::serialize_json(&body, budget::estimated_json_bytes(found.value()))
                })
                .unwrap_or_default();
            response_with_content_type(body.into(), HeaderValue::from_static("application/json"))
        }
        _ => advertise_ranges(value_response(record)),
    };

    let headers = response.headers_mut();
    insert_version(headers, &record.version);
    headers.insert(A3_STRICT.clone(), bool_header(found.strict));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    insert_last_modified(headers, record, read_at_ms);
    insert_expiry(headers, record.expires_at_ms());
    response
}

fn advertise_ranges(mut response: Response) -> Response {
    response.headers_mut().insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    response
}

/// Narrows a response that contains the whole value to the requested byte range.
pub(super) fn apply_range(
    mut response: Response,
    record: &Record,
    request: &HeaderMap,
) -> Response {
    let Content::Value { bytes, .. } = &record.content else { return response };
    let Some(etag) = response.headers().get(ETAG) else { return response };

    let range = match requested_range(request, etag, bytes.len()) {
        Ok(None) => return response,
        Ok(Some(part)) => {
            let range = format!("{}-{}", part.start, part.end - 1);
            // If the range is small, copy it. A slice would keep the whole value in memory until
            // the client has read the response.
            let is_most_of_value = part.len() > bytes.len() / 2;
            let part = if is_most_of_value {
                bytes.slice(part)
            } else {
                Bytes::copy_from_slice(&bytes[part])
            };
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
            *response.body_mut() = part.into();
            range
        }
        Err(problem) => {
            response = problem.into_response();
            "*".to_owned()
        }
    };

    if let Ok(content_range) = HeaderValue::try_from(format!("bytes {range}/{}", bytes.len())) {
        response.headers_mut().insert(CONTENT_RANGE, content_range);
    }
    response
}

/// Returns the response to a failed write. If a condition failed, the headers contain the current
/// version. If the client asked for the current value and that value is known, it is sent instead
/// of the problem document.
pub(super) fn failed_write_response(
    request_headers: &HeaderMap,
    failure: Failure,
    wait: &Wait,
    read_at_ms: u64,
) -> Response {
    let failed_condition = failure.failed_condition.clone();
    let kind = failure.kind;
    let problem = failure_problem(FailedOperation::Write, failure, Some(wait));
    let Some(failed_condition) = failed_condition else {
        let mut response = problem.into_response();
        if let FailureKind::Unfit { expires_at_ms, .. } = kind {
            insert_expiry(response.headers_mut(), expires_at_ms);
        }
        return response;
    };

    let FailedCondition { version, record } = *failed_condition;
    let mut response = match record {
        Some(record) if prefers_representation(request_headers) => {
            let mut response = problem.attach_to(value_response(&record));
            let applied = HeaderValue::from_static("return=representation");
            response.headers_mut().insert(PREFERENCE_APPLIED.clone(), applied);
            insert_last_modified(response.headers_mut(), &record, read_at_ms);
            insert_expiry(response.headers_mut(), record.expires_at_ms());
            response
        }
        _ => problem.into_response(),
    };

    if let Some(version) = version {
        insert_version(response.headers_mut(), &version);
    }
    response
}

/// Refuses the patch `{}` with `ttl`, which was probably meant to change only the expiry time.
pub(super) fn not_an_object_response(expires_at_ms: Option<u64>) -> Response {
    let detail = "the value is not a JSON object, so the patch {} would replace it. To change only \
        the expiry time, send null or no body";
    let problem = Problem::new(Code::NotJson, detail).with_outcome(Outcome::NotApplied);

    let mut response = problem.into_response();
    insert_expiry(response.headers_mut(), expires_at_ms);
    response
}

/// Returns the problem for a key that was never written, was deleted, or has expired.
pub(super) fn no_value_problem(key: &Key, record: Option<&Record>) -> Problem {
    let reason = match record {
        None => "",
        Some(record) if record.version.is_expiry() => ": it has expired",
        Some(_) => ": it was deleted",
    };
    let key = String::from_utf8_lossy(key.as_bytes());
    Problem::new(Code::NoSuchKey, format!("key {key:?} not found{reason}"))
}

/// Renders a 405 again so that it suggests the supported methods. The middleware cannot do this,
/// because the router adds the `Allow` header only after the middleware has run.
pub(super) fn suggest_allowed_methods(method: &Method, response: &mut Response) {
    let header = |name| response.headers().get(name).and_then(|value| value.to_str().ok());
    let Some(id) = header("x-request-id") else { return };
    let Some(allowed) = header("allow") else { return };
    let allowed: Vec<&str> = allowed.split(',').filter(|name| *name != "HEAD").collect();

    // `curl -d` sends a POST by default, so the user probably meant PUT.
    let meant_put = method == Method::POST && allowed.contains(&"PUT");
    let suggestion = if meant_put { "PUT".to_owned() } else { allowed.join(" or ") };
    let detail = format!("{method} is not allowed here; use {suggestion}");
    let mut problem = Problem::new(Code::MethodNotAllowed, detail);
    if !method.is_safe() {
        problem = problem.with_outcome(Outcome::NotApplied);
    }

    let id = id.to_owned();
    problem.render(&id, response);
}

fn not_found(key: &Key, record: Option<&Record>, strict: bool) -> Response {
    let mut response = no_value_problem(key, record).into_response();
    let headers = response.headers_mut();
    headers.insert(A3_STRICT.clone(), bool_header(strict));
    if let Some(record) = record {
        headers.insert(A3_VERSION.clone(), VersionHeaders::from_version(&record.version).version);
        headers.insert(A3_DELETED.clone(), bool_header(true));
    }
    response
}

/// Returns the value exactly as it was stored, with headers that keep a browser from sniffing its
/// type or running scripts.
fn value_response(record: &Record) -> Response {
    let (bytes, content_type) = match &record.content {
        Content::Value { bytes, content_type, .. } => (bytes.clone(), content_type.as_ref()),
        Content::Tombstone => (Bytes::new(), None),
    };

    // A content type is always printable ASCII and thus a valid header value.
    let content_type = content_type
        .and_then(|stored| HeaderValue::from_maybe_shared(stored.bytes().clone()).ok())
        .unwrap_or(HeaderValue::from_static("application/octet-stream"));
    let policy =
        if is_media(content_type.as_bytes()) { MEDIA_SANDBOX_POLICY } else { VALUE_SANDBOX_POLICY };

    let mut response = response_with_content_type(bytes.into(), content_type);

    let headers = response.headers_mut();
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(policy));
    response
}

/// Whether every browser treats this content type as audio or video. Types that contain `+` are
/// excluded because browsers render `+xml` types as pages. Types that contain `,` are excluded
/// because browsers treat them as a list and use only the last entry.
fn is_media(content_type: &[u8]) -> bool {
    (content_type.starts_with(b"video/") || content_type.starts_with(b"audio/"))
        && !content_type.iter().any(|byte| b"+,".contains(byte))
}

fn response_with_content_type(body: Body, content_type: HeaderValue) -> Response {
    let mut response = Response::new(body);
    response.headers_mut().reserve(READ_RESPONSE_HEADERS);
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}

pub(super) fn insert_version(headers: &mut HeaderMap, version: &Version) {
    let version = VersionHeaders::from_version(version);
    headers.insert(ETAG, version.etag);
    headers.insert(A3_VERSION.clone(), version.version);
}

/// Returns the time to report as a value's last modification, given when its read began.
///
/// Clients send it back in conditions, which compare whole seconds. It therefore has to lie in a
/// second that had ended before the read, or a later write could share its date. This also keeps it
/// out of the future if the writer's clock was ahead, as HTTP requires.
pub(super) fn last_modified_ms(written: Hlc, read_at_ms: u64) -> u64 {
    written.ms().min(read_at_ms.saturating_sub(read_at_ms % 1000 + 1))
}

fn insert_last_modified(headers: &mut HeaderMap, record: &Record, read_at_ms: u64) {
    let date = http_date(last_modified_ms(record.written, read_at_ms));
    if let Ok(date) = HeaderValue::from_maybe_shared(Bytes::from(date)) {
        headers.insert(LAST_MODIFIED, date);
    }
}

pub(super) fn http_date(ms: u64) -> String {
    httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_millis(ms.min(HTTP_DATE_MS_MAX)))
}

fn insert_expiry(headers: &mut HeaderMap, expires_at_ms: Option<u64>) {
    if let Some(ms) = expires_at_ms
        && let Ok(date) = HeaderValue::from_maybe_shared(Bytes::from(rfc3339(ms)))
    {
        headers.insert(A3_EXPIRES_AT.clone(), date);
    }
}

fn bool_header(value: bool) -> HeaderValue {
    HeaderValue::from_static(if value { "true" } else { "false" })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use a3_node::kv::request::Outcome;
    use a3_protocol::peers::patience::Timeout;
    use a3_types::{ContentType, Level, NodeNum, WriterId};
    use axum::http::header::RETRY_AFTER;
    use http_body_util::BodyExt as _;

    use super::*;

    const ETAG_TEXT: &str = "\"0000000000050000-1-2\"";
    const NOW_MS: u64 = 60_000;
    const TIMEOUT: Timeout = Timeout { duration: Duration::from_secs(1), patience: Duration::ZERO };

    fn record() -> Record {
        let version = Version::plain(Hlc::from_ms(5), WriterId(1)).next_conditional().unwrap();
        let content_type = Some(ContentType::new("text/html").unwrap());
        let content = Content::Value { bytes: "<b>".into(), content_type, expires_at_ms: None };
        Record::new(&Key::new("k").unwrap(), version, Hlc::from_ms(5_000), content)
    }

    fn failed(version: Option<Version>, record: Option<Record>) -> Failure {
        Failure {
            kind: FailureKind::ConditionFailed,
            outcome: Some(Outcome::NotApplied),
            level: Level::Linearizable,
            required: 2,
            placement: None,
            acked: vec![NodeNum(1), NodeNum(2)],
            failed: Vec::new(),
            down_for: None,
            failed_condition: Some(Box::new(FailedCondition { version, record })),
        }
    }

    fn preferring(representation: bool) -> HeaderMap {
        let mut headers = HeaderMap::new();
        if representation {
            headers.insert("prefer", HeaderValue::from_static("return=representation"));
        }
        headers
    }

    /// Returns the response as the middleware sends it.
    async fn render(mut response: Response) -> (StatusCode, HeaderMap, Bytes) {
        let problem = Problem::from_response(&mut response);
        problem.render("r", &mut response);
        let (parts, body) = response.into_parts();
        (parts.status, parts.headers, body.collect().await.unwrap().to_bytes())
    }

    #[tokio::test]
    async fn failed_condition_returns_current_version() {
        let version = record().version;
        let cases = [
            (Some(version), Some(record()), false),
            (Some(version), None, true),
            (None, None, true),
        ];

        for (version, record, prefers) in cases {
            let (status, headers, body) = render(failed_write_response(
                &preferring(prefers),
                failed(version, record),
                &TIMEOUT.into(),
                NOW_MS,
            ))
            .await;

            assert_eq!(
                (status.as_u16(), headers[CONTENT_TYPE].as_bytes()),
                (412, &b"application/problem+json"[..])
            );
            let etag = headers.get(ETAG).map(HeaderValue::as_bytes);
            assert_eq!(etag, version.map(|_| ETAG_TEXT.as_bytes()));
            assert!(!headers.contains_key(&PREFERENCE_APPLIED));
            assert!(!headers.contains_key(RETRY_AFTER));

            let body: serde_json::Value = serde_json::from_slice(&body).unwrap();
            assert_eq!(
                (&body["code"], &body["outcome"]),
                (&"precondition-failed".into(), &"not_applied".into())
            );
            assert_eq!((&body["retryable"], body.get("acked")), (&false.into(), None));
        }
    }

    #[tokio::test]
    async fn failed_condition_returns_current_value_if_preferred() {
        let (status, headers, body) = render(failed_write_response(
            &preferring(true),
            failed(Some(record().version), Some(record())),
            &TIMEOUT.into(),
            NOW_MS,
        ))
        .await;

        assert_eq!((status.as_u16(), &body[..]), (412, &b"<b>"[..]));
        let expected = [
            (CONTENT_TYPE, "text/html"),
            (ETAG, ETAG_TEXT),
            (A3_VERSION.clone(), ETAG_TEXT.trim_matches('"')),
            (PREFERENCE_APPLIED.clone(), "return=representation"),
            (X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (CONTENT_SECURITY_POLICY, VALUE_SANDBOX_POLICY),
            (LAST_MODIFIED, "Thu, 01 Jan 1970 00:00:05 GMT"),
        ];
        for (name, value) in expected {
            assert_eq!(headers[&name], value, "{name}");
        }
    }

    #[tokio::test]
    async fn other_failures_return_no_version_or_value() {
        let failure =
            Failure { kind: FailureKind::Conflict, failed_condition: None, ..failed(None, None) };
        let (status, headers, body) =
            render(failed_write_response(&preferring(true), failure, &TIMEOUT.into(), NOW_MS))
                .await;
        assert_eq!((status.as_u16(), headers.get(ETAG)), (409, None));
        assert!(body.starts_with(br#"{"type":"/problems/conflict""#));
    }

    #[tokio::test]
    async fn read_conditions_apply_only_to_successful_responses() {
        let key = Key::new("k").unwrap();
        let of = |record: Option<Record>, live| ReadResult {
            record,
            live,
            strict: true,
            replicas: vec![NodeNum(1)],
            copies: Vec::new(),
            purged_up_to: Version::default(),
        };
        let read =
            async |name: &'static str, value: &'static str, found: &ReadResult, record_view| {
                let mut headers = HeaderMap::new();
                headers.insert(name, HeaderValue::from_static(value));
                let conditions = ReadConditions::from_headers(&headers).unwrap();
                status_and_has_etag(read_response(&key, found, &conditions, record_view, NOW_MS))
                    .await
            };

        let present = of(Some(record()), true);
        assert_eq!(read("if-match", ETAG_TEXT, &present, false).await, (200, true));
        assert_eq!(read("if-match", "\"x\"", &present, false).await, (412, true));
        assert_eq!(read("if-match", "\"x\"", &present, true).await, (412, true));
        assert_eq!(read("if-none-match", ETAG_TEXT, &present, false).await, (304, true));
        assert_eq!(read("if-none-match", ETAG_TEXT, &present, true).await, (200, true));

        // Conditions are not evaluated if the read would fail without them.
        assert_eq!(read("if-match", "*", &of(None, false), false).await, (404, false));
        assert_eq!(
            read("if-none-match", "*", &of(Some(record()), false), false).await,
            (404, false)
        );
    }

    #[test]
    fn only_video_and_audio_keep_their_origin() {
        let kinds = ["video/mp4", "audio/ogg", "video/a+xml", "video/mp4, text/html", "text/html"];
        assert_eq!(kinds.map(|kind| is_media(kind.as_bytes())), [true, true, false, false, false]);
    }

    #[test]
    fn last_modified_is_a_second_that_has_ended() {
        let date = |now_ms| {
            let mut headers = HeaderMap::new();
            insert_last_modified(&mut headers, &record(), now_ms);
            headers[LAST_MODIFIED].to_str().unwrap().to_owned()
        };
        assert_eq!(date(6_000), "Thu, 01 Jan 1970 00:00:05 GMT");
        assert_eq!(date(5_999), "Thu, 01 Jan 1970 00:00:04 GMT");
        assert_eq!(date(3_999), "Thu, 01 Jan 1970 00:00:02 GMT");
    }

    async fn status_and_has_etag(response: Response) -> (u16, bool) {
        let status = response.status();
        let (status, headers) = if status.is_client_error() {
            let (status, headers, _) = render(response).await;
            (status, headers)
        } else {
            (status, response.headers().clone())
        };
        (status.as_u16(), headers.contains_key(ETAG))
    }
}
