//! Error responses in the `application/problem+json` format (RFC 9457).
//!
//! A handler fails with a [`Problem`], which travels in the response's extensions. The middleware
//! renders it, because only the middleware knows the request ID. It also turns the router's own
//! errors into problems.

use std::time::Duration;

use a3_node::kv::request::Outcome;
use a3_node::report::Check;
use axum::http::header::{
    ACCEPT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE,
};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};

use crate::rest::names;
pub(in crate::http) use crate::rest::problem::BadParameter;
use a3_types::{NodeNum, ReplyError};

use crate::rest::problem::{CheckBody, FailedReplica, ImportBody, ProblemBody};
use crate::rest::records::MERGE_PATCH;

/// The description of a problem code, as shown on its help page and by `a3 explain`.
#[derive(Clone, Copy, Debug)]
pub struct About {
    pub name: &'static str,
    pub status: StatusCode,
    pub title: &'static str,
    /// Whether the same request may succeed later. Whether a retry is safe depends on the outcome.
    pub retryable: bool,
    pub help: &'static str,
}

impl About {
    /// Returns the sentence that says whether trying again may help.
    pub fn retry_help(&self) -> &'static str {
        if self.retryable {
            "The same request may succeed later."
        } else {
            "The same request will fail again."
        }
    }
}

/// Describes every problem code that the API can return.
pub fn problem_kinds() -> impl Iterator<Item = About> {
    Code::ALL.iter().map(|code| code.about())
}

/// Defines [`Code`]. Each row gives the name, the status, whether a retry can help, the title and
/// the help text.
macro_rules! codes {
    ($(
        $variant:ident = $name:literal, $status:ident, $retryable:literal, $title:literal,
            $help:literal;
    )*) => {
        /// Identifies what went wrong. The names are part of the public API.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(in crate::http) enum Code { $($variant),* }

        impl Code {
            pub(in crate::http) const ALL: &'static [Code] = &[$(Code::$variant),*];

            pub(in crate::http) fn about(self) -> About {
                match self {
                    $(Code::$variant => About {
                        name: $name,
                        status: StatusCode::$status,
                        title: $title,
                        retryable: $retryable,
                        help: $help,
                    },)*
                }
            }
        }
    };
}

codes! {
    BadRequest = "bad-request", BAD_REQUEST, false, "The request is malformed",
        "The node could not parse the request. See `detail` for the reason.";
    BadKey = "bad-key", BAD_REQUEST, false, "Invalid key",
        "A key must be 1 to 1024 bytes long. It is everything after /kv/, percent-decoded once. \
         Each % must be followed by two hexadecimal digits.";
    BadParameters = "bad-parameters", BAD_REQUEST, false, "Invalid query parameters",
        "The `parameters` field lists each invalid, unknown or repeated query parameter.";
    BadBody = "bad-body", BAD_REQUEST, false, "Invalid request body",
        "The `parameters` field lists each invalid or unknown field in the body. Nothing was \
         started.";
    BadLine = "bad-line", BAD_REQUEST, false, "Invalid line in an import",
        "This line of the import is not a valid record; see `detail` for the reason. Correct the \
         line and import it again. The other lines are not affected. If every line is rejected, \
         the whole import fails with this code.";
    WrongDigest = "wrong-digest", BAD_REQUEST, false, "The body does not match its digest",
        "The Content-Digest, Repr-Digest or Content-MD5 header does not match the body that \
         arrived. Nothing was written.";
    CrossSite = "cross-site", FORBIDDEN, false, "Cross-site request refused",
        "Pages from other origins may not write, open streams or send expensive requests. List the \
         origin in CORS_ORIGINS, or send the request without a browser. The node's own pages \
         cannot load a stored value as a script or style sheet.";
    NoSuchKey = "no-such-key", NOT_FOUND, false, "Key not found",
        "Nothing is stored under the key. If the response includes A3-Deleted: true, the value was \
         deleted or has expired, and A3-Version is the version of the tombstone.";
    NoSuchPage = "no-such-page", NOT_FOUND, false, "Path not found",
        "The API has no such path. GET / lists the most important paths, and /openapi.json \
         describes all of them.";
    NoSuchOperation = "no-such-operation", NOT_FOUND, false, "Operation not found",
        "An operation is known only to the node that started it. Each node remembers its last 100 \
         finished operations until it restarts.";
    NoSuchTrace = "no-such-trace", NOT_FOUND, false, "Trace not found",
        "The trace of a request with trace=true is available only on the node that coordinated it. \
         Each node keeps its last 64 traces until it restarts.";
    NoSuchToken = "no-such-token", NOT_FOUND, false, "Access token not found",
        "The cluster has no access token with this ID. Use GET /tokens to list the IDs, or send \
         the whole token instead of its ID. Nothing was revoked.";
    NoSuchMember = "no-such-member", NOT_FOUND, false, "Member not found",
        "No member of the cluster has this name. GET /cluster lists the members.";
    NoSuchChange = "no-such-change", NOT_FOUND, false, "No topology change is in progress",
        "The last change has finished or was aborted. If a new one was just started elsewhere, \
         this node has not heard about it yet.";
    MethodNotAllowed = "method-not-allowed", METHOD_NOT_ALLOWED, false, "Method not allowed",
        "The Allow header lists the methods that the path supports.";
    BodyTimeout = "body-timeout", REQUEST_TIMEOUT, true, "The body did not arrive in time",
        "The body was not complete before the timeout, or an import received no data for too long. \
         Nothing was written, except what the `import` field reports.";
    Mistimed = "mistimed", REQUEST_TIMEOUT, true, "The write arrived outside its time window",
        "The cluster's clock is past the A3-Deadline of the request, or has not reached its \
         A3-Not-Before. Nothing was written. Retry with a new deadline, computed from the A3-Time \
         header of this response.";
    Conflict = "conflict", CONFLICT, true, "Too many competing writes",
        "The request kept losing to other conditional writes to this key until it timed out. Your \
         write was not applied and never will be. Read the key, then send the write again with a \
         condition on the current version.";
    VersionConflict = "version-conflict", CONFLICT, false, "This version has a different value",
        "The key already has this version with a different value, and was left unchanged. This \
         happens if two clusters continue from the same export, or if an exported line was edited. \
         To write the line as a newer version, import it with restamp=true, or remove its \
         `version` and `written` fields.";
    Exhausted = "condition-count-exhausted", CONFLICT, false,
        "The key cannot take another conditional write",
        "The key was imported with a version that cannot be incremented any further. PUT the key \
         once without a condition and without an Idempotency-Key.";
    OutOfRange = "out-of-range", CONFLICT, false, "The sum is out of range",
        "The sum would be below min or above max, or would not fit in 64 bits. Nothing was \
         written. If the counter expires, A3-Expires-At says when.";
    NotANumber = "not-a-number", CONFLICT, false, "The value is not a number",
        "To be incremented, a key must be absent or contain a 64-bit integer as decimal text. \
         Nothing was written.";
    NotJson = "not-json", CONFLICT, false, "The value is not JSON",
        "To accept a merge patch, a key must be absent or contain valid JSON. Nothing was written.";
    LockLost = "lock-lost", CONFLICT, false, "The run does not hold the lock of the state",
        "The lock with this ID was broken or released. Another run may have changed the state \
         since. Plan again.";
    ChangeUnderWay = "change-under-way", CONFLICT, true, "Another topology change is in progress",
        "Only one topology change can be in progress. GET /cluster/change reports its progress, \
         and DELETE /cluster/change aborts it. Nothing was started.";
    ChangeUnfit = "change-unfit", CONFLICT, false, "This topology change is not possible",
        "See `detail` for the reason. For example, the change would have no effect, there would be \
         fewer members than copies, or the node is already a member. Nothing was started.";
    WatchGone = "watch-gone", GONE, false, "The cursor is too old",
        "Each node remembers its last 100,000 changes until it restarts. Too few nodes still have \
         all the changes since this cursor, or the topology has changed, so the watch may have \
         missed some. Start a new watch without a cursor, and then list the keys that you need \
         (GET /kv?prefix=).";
    PreconditionFailed = "precondition-failed", PRECONDITION_FAILED, false, "The condition is false",
        "The condition in If-Match, If-None-Match or If-Unmodified-Since was not met. Nothing was \
         written. The ETag header contains the current version, and is absent if the key has no \
         value. With Prefer: return=representation, a write returns the current value instead of \
         this problem.";
    ValueTooLarge = "value-too-large", PAYLOAD_TOO_LARGE, false, "The value is too large",
        "The value exceeds VALUE_BYTES_MAX, the limit for its prefix, or the limit for merges. See \
         `detail` for the exact limit. Nothing was written.";
    BodyTooLarge = "body-too-large", PAYLOAD_TOO_LARGE, false, "The request body is too large",
        "The body is larger than this endpoint accepts. See `detail` for the limit. Nothing was \
         started.";
    LineTooLong = "line-too-long", PAYLOAD_TOO_LARGE, false, "A line of an import is too long",
        "This line of the import is too long, even for the largest allowed value. It was not \
         written. The other lines are not affected.";
    BatchFull = "batch-answer-full", PAYLOAD_TOO_LARGE, true, "The batch response is full",
        "Earlier reads in this batch have already returned 16 MiB of values, or the node is out of \
         memory for responses. Retry this read on its own or in another batch.";
    KeyTooLong = "key-too-long", URI_TOO_LONG, false, "The key is too long",
        "A key can be at most 1024 bytes long after percent-decoding.";
    UriTooLong = "uri-too-long", URI_TOO_LONG, false, "The URL is too long",
        "The path and the query together can be at most 8192 bytes long.";
    UnsupportedEncoding = "unsupported-encoding", UNSUPPORTED_MEDIA_TYPE, false, "Content-Encoding is not supported",
        "The node stores the Content-Type of a value, but not its Content-Encoding. Send the bytes \
         without this header.";
    UnsupportedPatch = "unsupported-patch", UNSUPPORTED_MEDIA_TYPE, false,
        "The body is not a merge patch",
        "A PATCH with a body needs the Content-Type application/merge-patch+json. To replace the \
         value, use PUT. Nothing was written.";
    BadRange = "bad-range", RANGE_NOT_SATISFIABLE, false, "The range is not in the value",
        "The Range header is malformed, lists too many ranges, or starts past the end of the \
         value. Content-Range gives the length of the value.";
    StateLocked = "state-locked", LOCKED, true, "Another run has locked the state",
        "The response body describes the run that holds the lock. Wait for that run to finish, or \
         use force-unlock if it has died.";
    NeedsToken = "needs-token", UNAUTHORIZED, false, "This node requires an access token",
        "This node requires an access token, because it has a CLUSTER_CA. Send it in the header \
         `Authorization: Bearer ...`, or as the Basic password; a token in the URL is ignored. To \
         get a new token, run `a3 token create` with CLUSTER_CA set to the cluster's CA file.";
    NotAllowed = "not-allowed", FORBIDDEN, false, "The access token does not permit this",
        "See `detail` for what the token permits. Use `a3 token create` to create a token with \
         more permissions.";
    TooManyTokens = "too-many-tokens", CONFLICT, false, "The cluster has too many access tokens",
        "See `detail` for the limit. Revoke the tokens that you no longer need, and give new ones \
         a TTL. Nothing was created.";
    NoClusterCa = "no-cluster-ca", CONFLICT, false, "This cluster has no access tokens",
        "Access tokens are disabled because the nodes have no CLUSTER_CA. Nothing was changed.";
    NeedsHttps = "needs-https", BAD_REQUEST, false, "This node requires HTTPS",
        "The node has a CLUSTER_CA, so other machines must use https:// instead of http://. Run \
         `a3 ca cert` on a node to print the certificate that clients must trust. To allow \
         requests without TLS or an access token, set HTTP_INSECURE.";
    UnknownHost = "unknown-host", MISDIRECTED_REQUEST, false, "Unknown host name",
        "This node does not know the host name in the URL. A web page may have pointed its own \
         name at the node's address (DNS rebinding). If the name is yours, add it to HTTP_HOSTS. \
         IP addresses, localhost and names without a dot always work.";
    KeyReused = "idempotency-key-reused", UNPROCESSABLE_ENTITY, false,
        "The Idempotency-Key belongs to another request",
        "This Idempotency-Key was already used on this key with a different method, condition, \
         content type, TTL or body. Nothing was written. Use a new Idempotency-Key for each \
         request.";
    HeadersTooLarge = "headers-too-large", REQUEST_HEADER_FIELDS_TOO_LARGE, false,
        "The headers are too large",
        "The headers can be at most 16384 bytes long in total.";
    Internal = "internal", INTERNAL_SERVER_ERROR, true, "Internal error",
        "This is a bug in the node. Search its log for the request ID.";
    StoreDamaged = "store-damaged", INTERNAL_SERVER_ERROR, true, "The stored data is damaged",
        "This node's database contains a damaged page or row, so it cannot be backed up. Start a \
         repair (POST /repair, or GET /cluster/convergence?deep=true), then try again.";
    Overloaded = "overloaded", SERVICE_UNAVAILABLE, true, "Too many requests",
        "The node or its replicas have reached a limit. Send the request again later.";
    Unavailable = "unavailable", SERVICE_UNAVAILABLE, true, "Not enough replicas",
        "Too few replicas are reachable for the consistency level. `required` is the number of \
         replies needed, `acked` lists the home replicas that replied, and `failed` explains why \
         the others did not. While a slot is moving, both its old and its new replicas must reply. \
         With only two copies, both are needed for conditional writes, linearizable requests and \
         requests with an Idempotency-Key. To let these survive a dead node, run `a3 \
         replication-factor 3`.";
    NotOkToStop = "not-ok-to-stop", SERVICE_UNAVAILABLE, true, "The member is needed",
        "Requests would fail without this member, or another member has not caught up yet. See \
         `detail` for the reasons. If there is only one copy of each key, or only two members, \
         stopping any member causes failures.";
    NotReady = "not-ready", SERVICE_UNAVAILABLE, true, "The node is not ready",
        "The node has not joined a cluster yet, has not yet learned which access tokens are \
         revoked, or is shutting down. /readyz?verbose shows what it is waiting for.";
    NotUpgraded = "not-upgraded", SERVICE_UNAVAILABLE, true, "Not all members are upgraded",
        "At least one member runs a version that does not support this request. Nothing was \
         written. The request will work a few seconds after the last member is upgraded.";
    ClockSkew = "clock-skew", SERVICE_UNAVAILABLE, true, "This node's clock is off",
        "This node's clock differs too much from its peers' clocks, so it refuses to coordinate \
         writes. Send the request to another node, and correct the clock.";
    BackupRunning = "backup-running", SERVICE_UNAVAILABLE, true, "Another backup is in progress",
        "A node runs only one backup at a time. Try again when the other backup has finished.";
    TimedOut = "timed-out", GATEWAY_TIMEOUT, true, "Not enough replicas answered in time",
        "Too few replicas replied before the timeout. For a write, `outcome` says whether it was \
         applied. `unknown` means that it may still take effect later, even if a read does not see \
         it now. Retry an update or a conditional write only with its original Idempotency-Key or \
         If-Match header.";
    ChangeUndecided = "change-undecided", GATEWAY_TIMEOUT, true,
        "No majority of the members decided in time",
        "The change may already be committed, or may be committed later. Check GET /cluster/change \
         once a majority of the members is reachable again.";
    DiskFull = "disk-full", INSUFFICIENT_STORAGE, true, "The replicas' disks are full",
        "The replicas do not have enough disk space for the write.";
}

impl Code {
    pub(in crate::http) fn from_name(name: &str) -> Option<Code> {
        Self::ALL.iter().copied().find(|code| code.about().name == name)
    }

    /// Returns the code of an error response that did not come from a handler.
    pub(super) fn of_status(status: StatusCode) -> Code {
        match status {
            StatusCode::NOT_FOUND => Code::NoSuchPage,
            StatusCode::METHOD_NOT_ALLOWED => Code::MethodNotAllowed,
            _ if status.is_client_error() => Code::BadRequest,
            _ => Code::Internal,
        }
    }
}

impl From<Check> for CheckBody {
    fn from(check: Check) -> Self {
        Self { name: check.name.to_owned(), ok: check.ok, detail: check.detail }
    }
}

/// Why a request failed. It is boxed to keep `Result`s small.
#[derive(Clone, Debug, PartialEq)]
pub(in crate::http) struct Problem(Box<Inner>);

#[derive(Clone, Debug, PartialEq)]
struct Inner {
    code: Code,
    /// The response body, except for the request ID, which is added during rendering.
    body: ProblemBody,
    /// Whether the response has its own body, which replaces the problem.
    has_custom_body: bool,
    /// The value of `WWW-Authenticate` (RFC 6750, section 3).
    challenge: Option<&'static str>,
    offers_basic: bool,
}

impl Problem {
    pub(in crate::http) fn new(code: Code, detail: impl Into<String>) -> Self {
        let about = code.about();
        let body = ProblemBody {
            r#type: format!("/problems/{}", about.name),
            title: about.title.to_owned(),
            status: about.status.as_u16(),
            detail: detail.into(),
            code: about.name.to_owned(),
            retryable: about.retryable,
            ..ProblemBody::default()
        };

        let challenge = match code {
            Code::NeedsToken => Some("Bearer"),
            Code::NotAllowed => Some(r#"Bearer error="insufficient_scope""#),
            _ => None,
        };
        Self(Box::new(Inner { code, body, has_custom_body: false, challenge, offers_basic: false }))
    }

    /// Returns a problem whose detail is the help text of its code.
    pub(in crate::http) fn of(code: Code) -> Self {
        Self::new(code, code.about().help)
    }

    /// Returns a 401 for a token that was sent but is not valid.
    pub(in crate::http) fn invalid_token(detail: impl Into<String>) -> Self {
        let mut problem = Self::new(Code::NeedsToken, detail);
        problem.0.challenge = Some(r#"Bearer error="invalid_token""#);
        problem
    }

    /// Adds a Basic challenge to a 401, because some tools send credentials only when challenged.
    pub(in crate::http) fn offer_basic(mut self) -> Self {
        self.0.offers_basic = self.0.code == Code::NeedsToken;
        self
    }

    pub(in crate::http) fn bad_parameters(parameters: Vec<BadParameter>) -> Self {
        let detail = match parameters.as_slice() {
            [one] => format!("{}: {}", one.name, one.reason),
            many => format!("{} query parameters are invalid", many.len()),
        };
        let mut problem = Self::new(Code::BadParameters, detail);
        problem.0.body.parameters = parameters;
        problem
    }

    /// Like [`Self::bad_parameters`], but for the fields of a JSON body.
    pub(in crate::http) fn bad_members(fields: Vec<BadParameter>) -> Self {
        let detail = match fields.as_slice() {
            [one] => format!("{}: {}", one.name, one.reason),
            many => format!("{} fields in the body are invalid", many.len()),
        };
        let mut problem = Self::new(Code::BadBody, detail);
        problem.0.body.parameters = fields;
        problem
    }

    pub(in crate::http) fn with_outcome(mut self, outcome: Outcome) -> Self {
        self.0.body.outcome = Some(outcome.as_str().into());
        self
    }

    /// Adds how many replies were required, and which replicas succeeded and failed.
    pub(in crate::http) fn with_replies(
        mut self,
        required: usize,
        acked: &[NodeNum],
        failed: &[(NodeNum, ReplyError)],
    ) -> Self {
        self.0.body.required = Some(required);
        self.0.body.acked = Some(names(acked));

        let describe = |failure: &(NodeNum, ReplyError)| FailedReplica {
            skipped: (failure.1 == ReplyError::NotAsked).then_some(true),
            ..failure.into()
        };
        self.0.body.failed = Some(failed.iter().map(describe).collect());
        self
    }

    /// Notes that the request failed because it needed both of only two replicas. `down_for` is how
    /// long the missing one has been down.
    pub(in crate::http) fn needing_third_copy(mut self, down_for: Option<Duration>) -> Self {
        self.0.body.needs_third_copy = Some(true);
        self.0.body.down_for_ms = down_for.map(|time| time.as_millis() as u64);
        self
    }

    pub(in crate::http) fn with_checks(mut self, checks: Vec<CheckBody>) -> Self {
        self.0.body.checks = checks;
        self
    }

    /// Adds slots without a quorum, and the replicas that did not answer.
    pub(in crate::http) fn with_slots(
        mut self,
        slots: Vec<String>,
        failed: Vec<(NodeNum, String)>,
    ) -> Self {
        self.0.body.unreachable_slots = slots;
        self.0.body.failed =
            (!failed.is_empty()).then(|| failed.iter().map(FailedReplica::from).collect());
        self
    }

    /// Prefixes the detail with the part of the request that it refers to.
    pub(in crate::http) fn about(mut self, part: &str) -> Self {
        self.0.body.detail = format!("{part}: {}", self.0.body.detail);
        self
    }

    /// Adds the progress that an import made before it failed.
    pub(in crate::http) fn with_import(mut self, import: ImportBody) -> Self {
        self.0.body.import = Some(import);
        self
    }

    /// Gives a response this problem's status but keeps its body, for cases where that body is more
    /// useful to the client.
    pub(in crate::http) fn attach_to(mut self, mut response: Response) -> Response {
        *response.status_mut() = self.0.code.about().status;
        self.0.has_custom_body = true;
        response.extensions_mut().insert(self);
        response
    }

    pub(in crate::http) fn code(&self) -> Code {
        self.0.code
    }

    pub(in crate::http) fn detail(&self) -> &str {
        &self.0.body.detail
    }

    /// Takes the problem out of an error response, or derives one from the status if there is none.
    pub(in crate::http) fn of_response(response: &mut Response) -> Self {
        if let Some(problem) = response.extensions_mut().remove::<Problem>() {
            return problem;
        }

        let status = response.status();
        match Code::of_status(status) {
            Code::BadRequest => {
                let reason = status.canonical_reason();
                Self::new(
                    Code::BadRequest,
                    reason.unwrap_or("the node could not parse the request"),
                )
            }
            code => Self::of(code),
        }
    }

    /// Sets the outcome of a write, unless it is already set.
    pub(in crate::http) fn or_outcome(mut self, outcome: Outcome) -> Self {
        self.0.body.outcome.get_or_insert_with(|| outcome.as_str().into());
        self
    }

    /// Serializes the problem as JSON.
    pub(in crate::http) fn body(&self, request_id: &str) -> Vec<u8> {
        // Serializing to memory cannot fail, because all map keys are strings.
        serde_json::to_vec(&self.shown(Some(request_id))).unwrap_or_default()
    }

    /// Returns the problem document. Omit the request ID when embedding it in another response.
    pub(in crate::http) fn shown(&self, request_id: Option<&str>) -> ProblemBody {
        ProblemBody { request_id: request_id.map(str::to_owned), ..self.0.body.clone() }
    }

    /// Writes the problem into a response, unless that has a custom body. Unrelated headers are
    /// kept.
    pub(in crate::http) fn render(&self, request_id: &str, response: &mut Response) {
        if self.0.has_custom_body {
            return;
        }

        let about = self.0.code.about();
        *response.status_mut() = about.status;
        let headers = response.headers_mut();
        headers.remove(CONTENT_LENGTH);
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));

        if about.status == StatusCode::SERVICE_UNAVAILABLE {
            headers.entry(RETRY_AFTER).or_insert(HeaderValue::from_static("1"));
        }
        if let Some(challenge) = self.0.challenge {
            headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static(challenge));
        }
        if self.0.offers_basic {
            headers.append(WWW_AUTHENTICATE, HeaderValue::from_static(r#"Basic realm="a3.store""#));
        }
        if self.0.code == Code::UnsupportedEncoding {
            // Tells the client that the encoding is at fault rather than the content type (RFC
            // 9110, section 15.5.16).
            headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        }
        if self.0.code == Code::UnsupportedPatch {
            headers.insert("accept-patch", HeaderValue::from_static(MERGE_PATCH));
        }

        *response.body_mut() = self.body(request_id).into();
    }
}

impl<Reason: ToString> From<&(NodeNum, Reason)> for FailedReplica {
    fn from((node, reason): &(NodeNum, Reason)) -> Self {
        Self { node: (*node).into(), reason: reason.to_string(), skipped: None }
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let mut response = self.0.code.about().status.into_response();
        response.extensions_mut().insert(self);
        response
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn problem_codes_have_unique_names() {
        let names: BTreeSet<_> = Code::ALL.iter().map(|code| code.about().name).collect();
        assert_eq!(names.len(), Code::ALL.len());
        for code in Code::ALL {
            assert_eq!(Code::from_name(code.about().name), Some(*code));
            assert!(code.about().status.as_u16() >= 400);
        }
        assert_eq!(Code::from_name("no-such-code"), None);
    }

    #[test]
    fn failed_write_reports_outcome_and_replicas() {
        let problem = Problem::new(Code::Unavailable, "1 of 2 replicas answered")
            .with_outcome(Outcome::Unknown)
            .with_replies(
                2,
                &[NodeNum(1)],
                &[(NodeNum(2), ReplyError::Peer(a3_types::PeerError::Unreachable))],
            );

        let body: serde_json::Value = serde_json::from_slice(&problem.body("r-1")).unwrap();
        assert_eq!(
            body,
            serde_json::json!({
                "type": "/problems/unavailable", "title": "Not enough replicas", "status": 503,
                "detail": "1 of 2 replicas answered", "code": "unavailable", "retryable": true, "request_id": "r-1",
                "outcome": "unknown", "required": 2, "acked": ["n1"],
                "failed": [{"node": "n2", "reason": "unreachable"}],
            })
        );
    }

    #[test]
    fn framework_error_becomes_problem_and_keeps_its_headers() {
        let mut response =
            (StatusCode::METHOD_NOT_ALLOWED, [("allow", "GET")], "nope").into_response();

        let problem = Problem::of_response(&mut response);
        assert_eq!(problem.code(), Code::MethodNotAllowed);
        problem.render("r", &mut response);

        assert_eq!(response.headers()["allow"], "GET");
        assert_eq!(response.headers()[CONTENT_TYPE], "application/problem+json");
        assert!(!response.headers().contains_key(RETRY_AFTER));
    }

    #[test]
    fn retryable_problem_has_retry_after() {
        let mut response = Problem::new(Code::Overloaded, "").into_response();
        let problem = Problem::of_response(&mut response);
        problem.render("r", &mut response);
        assert_eq!(response.headers()[RETRY_AFTER], "1");
    }

    #[test]
    fn known_outcome_is_not_overwritten() {
        let known = Problem::new(Code::TimedOut, "")
            .with_outcome(Outcome::Applied)
            .or_outcome(Outcome::NotApplied);
        assert_eq!(known.0.body.outcome, Some("applied".into()));

        let unknown = Problem::new(Code::BadKey, "").or_outcome(Outcome::NotApplied);
        assert_eq!(unknown.0.body.outcome, Some("not_applied".into()));
    }
}
