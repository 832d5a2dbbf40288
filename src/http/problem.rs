//! Problems: every response without success, as `application/problem+json` (RFC 9457).
//!
//! A handler fails with a [`Problem`], which travels in the extensions of a response. Only the
//! middleware renders it, because only it knows the request id. It also renders errors of the
//! router.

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

/// A kind of problem, as its page and `a3 explain` describe it.
#[derive(Clone, Copy, Debug)]
pub struct About {
    pub name: &'static str,
    pub status: StatusCode,
    pub title: &'static str,
    /// Whether the same request may succeed later. The outcome says whether a repeat is safe.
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

/// Returns all kinds of problems that a client may meet.
pub fn problem_kinds() -> impl Iterator<Item = About> {
    Code::ALL.iter().map(|code| code.about())
}

macro_rules! codes {
    ($(
        $variant:ident = $name:literal, $status:ident, $retryable:literal, $title:literal,
            $help:literal;
    )*) => {
        /// The kinds of problems a client may meet. The names are part of the API.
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
        "The node could not parse the request. The detail has the reason.";
    BadKey = "bad-key", BAD_REQUEST, false, "Invalid key",
        "A key has 1 to 1024 bytes. It is everything after /kv/, percent-decoded once. Two hexadecimal digits must follow a %.";
    BadParameters = "bad-parameters", BAD_REQUEST, false, "Invalid query parameters",
        "The member `parameters` lists each invalid, unknown or repeated query parameter.";
    BadBody = "bad-body", BAD_REQUEST, false, "Invalid request body",
        "The member `parameters` lists each invalid or unknown member of the body. Nothing was started.";
    BadLine = "bad-line", BAD_REQUEST, false, "Invalid line in an import",
        "This line of the import is not a valid record. The detail has the reason. Correct the line and import it again. The other lines are not affected. An import as a whole has this problem if every line was refused.";
    WrongDigest = "wrong-digest", BAD_REQUEST, false, "The body does not match its digest",
        "Content-Digest, Repr-Digest or Content-MD5 is not the digest of the body that arrived. Nothing was written.";
    CrossSite = "cross-site", FORBIDDEN, false, "Cross-site request refused",
        "Pages of other origins may not write, open streams or send expensive requests. List the origin in CORS_ORIGINS, or send the request without a browser. The node's own pages cannot load a stored value as a script or a style.";
    NoSuchKey = "no-such-key", NOT_FOUND, false, "Key not found",
        "Nothing is stored under the key. If the response has the header A3-Deleted: true, the value was deleted or has expired, and A3-Version is the version of the tombstone.";
    NoSuchPage = "no-such-page", NOT_FOUND, false, "Path not found",
        "The API has no such path. GET / lists the most important paths, and /openapi.json describes all of them.";
    NoSuchOperation = "no-such-operation", NOT_FOUND, false, "Operation not found",
        "Only the node that started an operation knows it, until the node stops. It remembers the last hundred ended operations.";
    NoSuchTrace = "no-such-trace", NOT_FOUND, false, "Trace not found",
        "Only the node that coordinated a request with trace=true has its trace. It keeps the last 64 traces until it stops.";
    NoSuchToken = "no-such-token", NOT_FOUND, false, "Access token not found",
        "The cluster knows no access token with this id. GET /tokens lists the ids. You can also send the whole token in place of its id. Nothing was revoked.";
    NoSuchMember = "no-such-member", NOT_FOUND, false, "Member not found",
        "No member of the cluster has this name. GET /cluster lists the members.";
    NoSuchChange = "no-such-change", NOT_FOUND, false, "No topology change is in progress",
        "The last change has ended or was aborted, or this node has not yet received a new one from another node.";
    MethodNotAllowed = "method-not-allowed", METHOD_NOT_ALLOWED, false, "Method not allowed",
        "The header Allow lists the methods that the path supports.";
    BodyTimeout = "body-timeout", REQUEST_TIMEOUT, true, "The body did not arrive in time",
        "The body was not complete before the timeout, or an import received no data for too long. Nothing was written, except what the member `import` reports.";
    Mistimed = "mistimed", REQUEST_TIMEOUT, true, "The write arrived outside its time window",
        "The cluster's clock is past the A3-Deadline of the request, or has not reached its A3-Not-Before. Nothing was written. Retry with a new deadline, computed from the A3-Time header of this response.";
    Conflict = "conflict", CONFLICT, true, "Too many competing writes",
        "Other conditional writes of this key were chosen first, until the timeout. Your write was not applied and never will be. Read the key, then send the write again with a condition on the current version.";
    VersionConflict = "version-conflict", CONFLICT, false, "This version has a different value",
        "The key has the same version with another value, and keeps it. This happens if two clusters continue from one export, or if an exported line was edited. To write the line as a newer version, import it with restamp=true, or remove its version and written.";
    Exhausted = "condition-count-exhausted", CONFLICT, false, "The key cannot take another conditional write",
        "The key was imported with a version that has no next one. PUT the key once without a condition and without an Idempotency-Key.";
    OutOfRange = "out-of-range", CONFLICT, false, "The sum is out of range",
        "The sum would be below min, above max, or beyond 64 bits. Nothing was written. If the counter expires, A3-Expires-At says when.";
    NotANumber = "not-a-number", CONFLICT, false, "The value is not a number",
        "An addition needs a key without a value, or with a whole number of at most 64 bits as decimal text. Nothing was written.";
    NotJson = "not-json", CONFLICT, false, "The value is not JSON",
        "A merge needs a key without a value, or with JSON. Nothing was written.";
    LockLost = "lock-lost", CONFLICT, false, "The run does not hold the lock of the state",
        "The lock with this ID was broken or released. Another run may have changed the state since. Plan again.";
    ChangeUnderWay = "change-under-way", CONFLICT, true, "Another topology change is in progress",
        "Only one topology change can be in progress. GET /cluster/change reports its progress, and DELETE /cluster/change aborts it. Nothing was started.";
    ChangeUnfit = "change-unfit", CONFLICT, false, "This topology change is not possible",
        "The detail has the reason. For example, the change would have no effect, there would be fewer members than copies, or the node is already a member. Nothing was started.";
    WatchGone = "watch-gone", GONE, false, "The cursor is too old",
        "Each node remembers its last 100,000 changes until it restarts. Too few nodes remember all changes since this cursor, or the topology has changed. The watch may have missed changes. Begin a new watch without a cursor. When it has begun, list the keys that you need (GET /kv?prefix=).";
    PreconditionFailed = "precondition-failed", PRECONDITION_FAILED, false, "The condition is false",
        "The condition in If-Match, If-None-Match or If-Unmodified-Since is false. Nothing was written. ETag has the current version, and is absent if the key has no value. With Prefer: return=representation a write returns the current value instead of this problem.";
    ValueTooLarge = "value-too-large", PAYLOAD_TOO_LARGE, false, "The value is too large",
        "The value is longer than VALUE_BYTES_MAX, or than the limit of its prefix or of a merge. The detail has the limit. Nothing was written.";
    BodyTooLarge = "body-too-large", PAYLOAD_TOO_LARGE, false, "The request body is too large",
        "The body is longer than this path accepts. The detail has the limit. Nothing was started.";
    LineTooLong = "line-too-long", PAYLOAD_TOO_LARGE, false, "A line of an import is too long",
        "This line of the import is longer than a line with the longest value can be. It was not written. The other lines are not affected.";
    BatchFull = "batch-answer-full", PAYLOAD_TOO_LARGE, true, "The batch response is full",
        "The gets before this one have returned 16 MiB of values, or the node has no memory for more responses. Send this get again in another batch, or alone.";
    KeyTooLong = "key-too-long", URI_TOO_LONG, false, "The key is too long",
        "A key has at most 1024 bytes after percent-decoding.";
    UriTooLong = "uri-too-long", URI_TOO_LONG, false, "The URL is too long",
        "The path and the query have at most 8192 bytes together.";
    UnsupportedEncoding = "unsupported-encoding", UNSUPPORTED_MEDIA_TYPE, false, "Content-Encoding is not supported",
        "The node stores the Content-Type of a value, but not its Content-Encoding. Send the bytes without this header.";
    UnsupportedPatch = "unsupported-patch", UNSUPPORTED_MEDIA_TYPE, false, "The body is not a merge patch",
        "A PATCH with a body needs the Content-Type application/merge-patch+json. To replace the value, use PUT. Nothing was written.";
    BadRange = "bad-range", RANGE_NOT_SATISFIABLE, false, "The range is not in the value",
        "The header Range is malformed, has too many ranges, or begins after the end of the value. Content-Range has the length of the value.";
    StateLocked = "state-locked", LOCKED, true, "Another run has locked the state",
        "Instead of this problem, the body has the JSON of the run that holds the lock. Wait for it. If it has died, use force-unlock.";
    NeedsToken = "needs-token", UNAUTHORIZED, false, "This node requires an access token",
        "This node requires an access token, because it has a CLUSTER_CA. Send it in the header `Authorization: Bearer ...`, or as the password of Basic; a token in the URL does not count. `a3 token create` returns a new one, if CLUSTER_CA names the file of the cluster.";
    NotAllowed = "not-allowed", FORBIDDEN, false, "The access token does not permit this",
        "The detail has the permissions of the token. Create a token with more permissions with `a3 token create`.";
    TooManyTokens = "too-many-tokens", CONFLICT, false, "The cluster has too many access tokens",
        "The detail has the limit. Revoke tokens that you do not need, and create new ones with a ttl. Nothing was created.";
    NoClusterCa = "no-cluster-ca", CONFLICT, false, "This cluster has no access tokens",
        "Nobody needs a token, because the nodes have no CLUSTER_CA. Nothing was changed.";
    NeedsHttps = "needs-https", BAD_REQUEST, false, "This node requires HTTPS",
        "The node has a CLUSTER_CA, so other machines must use https:// instead of http://. On the machine of a node, `a3 ca cert` prints the certificate that clients must trust. The setting HTTP_INSECURE permits requests without TLS and without an access token.";
    UnknownHost = "unknown-host", MISDIRECTED_REQUEST, false, "Unknown host name",
        "This node does not know the host name in the URL. A web page may have made its own name resolve to the address of the node. If the name is yours, add it to the setting HTTP_HOSTS. IP addresses, localhost and names without a dot always work.";
    KeyReused = "idempotency-key-reused", UNPROCESSABLE_ENTITY, false, "The Idempotency-Key belongs to another request",
        "The same Idempotency-Key was used for another request on this key, with another method, condition, content type, ttl or body. Nothing was written. Use a new Idempotency-Key for each request.";
    HeadersTooLarge = "headers-too-large", REQUEST_HEADER_FIELDS_TOO_LARGE, false, "The headers are too large",
        "All header fields have at most 16384 bytes together.";
    Internal = "internal", INTERNAL_SERVER_ERROR, true, "Internal error",
        "This is a bug in the node. Its log has an entry with the same request id.";
    StoreDamaged = "store-damaged", INTERNAL_SERVER_ERROR, true, "The stored data is damaged",
        "A page or a row in the database of this node is damaged, so the node makes no backup. Start a repair (POST /repair, or GET /cluster/convergence?deep=true), then try again.";
    Overloaded = "overloaded", SERVICE_UNAVAILABLE, true, "Too many requests",
        "The node or its replicas have reached a limit. Send the request again later.";
    Unavailable = "unavailable", SERVICE_UNAVAILABLE, true, "Not enough replicas",
        "Too few replicas are reachable for the consistency level. `required` has the number of replies that the level needs, `acked` the home replicas that replied, and `failed` the others with the reason. If the slot moves, both its old and its new replicas must reply. With two copies, conditions, linearizable requests and requests with an Idempotency-Key need both. They survive a dead node after `a3 replication-factor 3`.";
    NotOkToStop = "not-ok-to-stop", SERVICE_UNAVAILABLE, true, "The member is needed",
        "Requests would fail without this member, or another member has not caught up yet. The detail has the reasons. With one copy of each key, or with two members, no member can stop without failures.";
    NotReady = "not-ready", SERVICE_UNAVAILABLE, true, "The node is not ready",
        "The node has not joined a cluster yet, does not know yet which access tokens are revoked, or is stopping. /readyz?verbose lists what it waits for.";
    NotUpgraded = "not-upgraded", SERVICE_UNAVAILABLE, true, "Not all members are upgraded",
        "Some member runs a version that does not know this request. Nothing was written. It works some seconds after the last member was upgraded.";
    ClockSkew = "clock-skew", SERVICE_UNAVAILABLE, true, "This node's clock is off",
        "The clock of this node differs too much from those of its peers, so it coordinates no writes. Send the request to another node, and correct the clock.";
    BackupRunning = "backup-running", SERVICE_UNAVAILABLE, true, "Another backup is in progress",
        "A node makes and sends one backup of itself at a time. Try again when the other backup has ended.";
    TimedOut = "timed-out", GATEWAY_TIMEOUT, true, "Not enough replicas answered in time",
        "Too few replicas replied before the timeout. After a write, `outcome` says whether it was applied. `unknown` means that it may become visible later, or never. A read cannot show which. Repeat an update or a conditional write only with its Idempotency-Key or its If-Match.";
    ChangeUndecided = "change-undecided", GATEWAY_TIMEOUT, true, "No majority of the members decided in time",
        "The change may have been decided, or may be decided later. When a majority of the members replies again, check GET /cluster/change.";
    DiskFull = "disk-full", INSUFFICIENT_STORAGE, true, "The replicas' disks are full",
        "The disks of the replicas have no room for the write.";
}

impl Code {
    pub(in crate::http) fn named(name: &str) -> Option<Code> {
        Self::ALL.iter().copied().find(|c| c.about().name == name)
    }

    /// Returns the code of an error response that did not come from a handler.
    fn of_status(status: StatusCode) -> Code {
        match status {
            StatusCode::NOT_FOUND => Code::NoSuchPage,
            StatusCode::METHOD_NOT_ALLOWED => Code::MethodNotAllowed,
            s if s.is_client_error() => Code::BadRequest,
            _ => Code::Internal,
        }
    }
}

impl From<Check> for CheckBody {
    fn from(check: Check) -> Self {
        Self { name: check.name.to_owned(), ok: check.ok, detail: check.detail }
    }
}

/// The reason why a request has no success.
#[derive(Clone, Debug, PartialEq)]
pub(in crate::http) struct Problem(Box<Inner>);

#[derive(Clone, Debug, PartialEq)]
struct Inner {
    code: Code,
    /// The JSON, without the request id.
    body: ProblemBody,
    /// Whether the response has its own body, which replaces the problem.
    rendered: bool,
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
        Self(Box::new(Inner { code, body, rendered: false, challenge, offers_basic: false }))
    }

    /// Returns a problem whose detail is the help text of its code.
    pub(in crate::http) fn of(code: Code) -> Self {
        Self::new(code, code.about().help)
    }

    /// Returns the problem of a request with a token that is not valid.
    pub(in crate::http) fn invalid_token(detail: impl Into<String>) -> Self {
        let mut problem = Self::new(Code::NeedsToken, detail);
        problem.0.challenge = Some(r#"Bearer error="invalid_token""#);
        problem
    }

    /// Asks for Basic credentials, too. Some programs send them only then.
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

    /// Members of a request body.
    pub(in crate::http) fn bad_members(members: Vec<BadParameter>) -> Self {
        let detail = match members.as_slice() {
            [one] => format!("{}: {}", one.name, one.reason),
            many => format!("{} members of the body are invalid", many.len()),
        };
        let mut problem = Self::new(Code::BadBody, detail);
        problem.0.body.parameters = members;
        problem
    }

    pub(in crate::http) fn with_outcome(mut self, outcome: Outcome) -> Self {
        self.0.body.outcome = Some(outcome.as_str().into());
        self
    }

    /// Adds the replies of the replicas to a failed operation.
    pub(in crate::http) fn with_replies(
        mut self,
        required: usize,
        acked: &[NodeNum],
        failed: &[(NodeNum, ReplyError)],
    ) -> Self {
        self.0.body.required = Some(required);
        self.0.body.acked = Some(names(acked));
        let typed = |one: &(NodeNum, ReplyError)| FailedReplica {
            skipped: (one.1 == ReplyError::NotAsked).then_some(true),
            ..one.into()
        };
        self.0.body.failed = Some(failed.iter().map(typed).collect());
        self
    }

    /// Marks a request that needs both of two replicas. `down_for` is the outage of the missing one.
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

    /// Puts the name of a part of the request before the detail.
    pub(in crate::http) fn about(mut self, part: &str) -> Self {
        self.0.body.detail = format!("{part}: {}", self.0.body.detail);
        self
    }

    /// Adds what an import did before this problem ended it.
    pub(in crate::http) fn with_import(mut self, import: ImportBody) -> Self {
        self.0.body.import = Some(import);
        self
    }

    /// Turns a response whose own body is more useful into an error with this problem.
    pub(in crate::http) fn attach_to(mut self, mut response: Response) -> Response {
        *response.status_mut() = self.0.code.about().status;
        self.0.rendered = true;
        response.extensions_mut().insert(self);
        response
    }

    pub(in crate::http) fn code(&self) -> Code {
        self.0.code
    }

    pub(in crate::http) fn detail(&self) -> &str {
        &self.0.body.detail
    }

    /// Returns the problem of a response without success, whatever created it. Its headers stay.
    pub(in crate::http) fn of_response(response: &mut Response) -> Self {
        response.extensions_mut().remove::<Problem>().unwrap_or_else(|| {
            let status = response.status();
            let code = Code::of_status(status);
            let detail = match code {
                Code::BadRequest => {
                    status.canonical_reason().unwrap_or("the node could not parse the request")
                }
                _ => code.about().help,
            };
            Self::new(code, detail)
        })
    }

    /// Sets the outcome of a write, unless it is already set.
    pub(in crate::http) fn or_outcome(mut self, outcome: Outcome) -> Self {
        self.0.body.outcome.get_or_insert_with(|| outcome.as_str().into());
        self
    }

    /// Returns the body for a client.
    pub(in crate::http) fn body(&self, request_id: &str) -> Vec<u8> {
        // Strings and numbers under string keys: serializing them to memory cannot fail.
        serde_json::to_vec(&self.shown(Some(request_id))).unwrap_or_default()
    }

    /// Returns the JSON. A problem that is part of another response has no request id.
    pub(in crate::http) fn shown(&self, request_id: Option<&str>) -> ProblemBody {
        ProblemBody { request_id: request_id.map(str::to_owned), ..self.0.body.clone() }
    }

    /// Turns a response into this problem, unless it has its own body. Its headers stay.
    pub(in crate::http) fn render(&self, request_id: &str, response: &mut Response) {
        if self.0.rendered {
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
            // Shows that the encoding is wrong, and not the type (RFC 9110, section 15.5.16).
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
        let names: BTreeSet<_> = Code::ALL.iter().map(|c| c.about().name).collect();
        assert_eq!(names.len(), Code::ALL.len());
        for code in Code::ALL {
            assert_eq!(Code::named(code.about().name), Some(*code));
            assert!(code.about().status.as_u16() >= 400);
        }
        assert_eq!(Code::named("no-such-code"), None);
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
