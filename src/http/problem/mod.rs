//! Error responses in the `application/problem+json` format (RFC 9457).
//!
//! A handler fails with a [`Problem`], which travels in the response's extensions. The middleware
//! renders it, because only the middleware knows the request ID. It also turns the router's own
//! errors into problems.

mod codes;

use std::time::Duration;

use a3_node::kv::request::Outcome;
use a3_node::report::Check;
use a3_types::{NodeNum, ReplyError};
use axum::http::header::{
    ACCEPT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE,
};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};

use crate::rest::node_names;
use crate::rest::problem::{CheckBody, FailedReplica, ImportBody, ProblemBody};
use crate::rest::records::MERGE_PATCH_CONTENT_TYPE;

pub(in crate::http) use crate::rest::problem::BadParameter;
pub(in crate::http) use codes::Code;
pub(crate) use codes::{ProblemKind, problem_kinds};

impl From<Check> for CheckBody {
    fn from(check: Check) -> Self {
        Self { name: check.name.to_owned(), ok: check.ok, detail: check.detail }
    }
}

/// Why a request failed. It is boxed to keep `Result`s small.
#[derive(Clone, Debug, PartialEq)]
pub(in crate::http) struct Problem(Box<ProblemDetails>);

#[derive(Clone, Debug, PartialEq)]
struct ProblemDetails {
    code: Code,
    /// The response body, except for the request ID, which is added during rendering.
    body: ProblemBody,
    /// Whether the response already has a body, which is sent instead of the problem document.
    has_custom_body: bool,
    /// The value of `WWW-Authenticate` (RFC 6750, section 3).
    auth_challenge: Option<&'static str>,
    offers_basic_auth: bool,
}

impl Problem {
    pub(in crate::http) fn new(code: Code, detail: impl Into<String>) -> Self {
        let kind = code.kind();
        let body = ProblemBody {
            r#type: format!("/problems/{}", kind.name),
            title: kind.title.to_owned(),
            status: kind.status.as_u16(),
            detail: detail.into(),
            code: kind.name.to_owned(),
            retryable: kind.retryable,
            ..ProblemBody::default()
        };

        let auth_challenge = match code {
            Code::NeedsToken => Some("Bearer"),
            Code::NotAllowed => Some(r#"Bearer error="insufficient_scope""#),
            _ => None,
        };
        Self(Box::new(ProblemDetails {
            code,
            body,
            has_custom_body: false,
            auth_challenge,
            offers_basic_auth: false,
        }))
    }

    /// Returns a problem whose detail is the help text of its code.
    pub(in crate::http) fn from_code(code: Code) -> Self {
        Self::new(code, code.kind().help)
    }

    /// Returns a 401 for a token that was sent but is not valid.
    pub(in crate::http) fn invalid_token(detail: impl Into<String>) -> Self {
        let mut problem = Self::new(Code::NeedsToken, detail);
        problem.0.auth_challenge = Some(r#"Bearer error="invalid_token""#);
        problem
    }

    /// Adds a Basic challenge to a 401, because some tools send credentials only when challenged.
    pub(in crate::http) fn with_basic_challenge(mut self) -> Self {
        self.0.offers_basic_auth = self.0.code == Code::NeedsToken;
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
    pub(in crate::http) fn bad_fields(fields: Vec<BadParameter>) -> Self {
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
        self.0.body.acked = Some(node_names(acked));

        let describe = |failure: &(NodeNum, ReplyError)| FailedReplica {
            skipped: (failure.1 == ReplyError::NotAsked).then_some(true),
            ..failure.into()
        };
        self.0.body.failed = Some(failed.iter().map(describe).collect());
        self
    }

    /// Records that the request failed because the key has only two replicas and one is
    /// unavailable.
    pub(in crate::http) fn with_third_copy_needed(mut self) -> Self {
        self.0.body.needs_third_copy = Some(true);
        self
    }

    /// Records how long too many replicas have been down for the request to succeed.
    pub(in crate::http) fn with_outage(mut self, down_for: Option<Duration>) -> Self {
        self.0.body.down_for_ms = down_for.map(|time| time.as_millis() as u64);
        self
    }

    pub(in crate::http) fn with_checks(mut self, checks: Vec<CheckBody>) -> Self {
        self.0.body.checks = checks;
        self
    }

    /// Adds the slots that lack a quorum, and the replicas that did not reply.
    pub(in crate::http) fn with_unreachable_slots(
        mut self,
        slots: Vec<String>,
        failed: Vec<(NodeNum, impl ToString)>,
    ) -> Self {
        self.0.body.unreachable_slots = slots;
        self.0.body.failed =
            (!failed.is_empty()).then(|| failed.iter().map(FailedReplica::from).collect());
        self
    }

    /// Prefixes the error detail with `part`, the part of the request that caused the error.
    pub(in crate::http) fn with_context(mut self, part: &str) -> Self {
        self.0.body.detail = format!("{part}: {}", self.0.body.detail);
        self
    }

    /// Adds the progress that an import made before it failed.
    pub(in crate::http) fn with_import(mut self, import: ImportBody) -> Self {
        self.0.body.import = Some(import);
        self
    }

    /// Sets the status of `response` from this problem, leaving the body unchanged. Used for errors
    /// that return something more useful than a problem document, such as the current value or a
    /// lock's holder.
    pub(in crate::http) fn attach_to(mut self, mut response: Response) -> Response {
        *response.status_mut() = self.0.code.kind().status;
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

    /// Removes and returns the problem that is attached to an error response. If none is attached,
    /// builds one from the status code.
    pub(in crate::http) fn from_response(response: &mut Response) -> Self {
        if let Some(problem) = response.extensions_mut().remove::<Problem>() {
            return problem;
        }

        let status = response.status();
        match Code::from_status(status) {
            Code::BadRequest => {
                let reason = status.canonical_reason();
                Self::new(
                    Code::BadRequest,
                    reason.unwrap_or("the node could not parse the request"),
                )
            }
            code => Self::from_code(code),
        }
    }

    /// Sets the outcome of a write, unless it is already set.
    pub(in crate::http) fn with_default_outcome(mut self, outcome: Outcome) -> Self {
        self.0.body.outcome.get_or_insert_with(|| outcome.as_str().into());
        self
    }

    /// Serializes the problem as JSON.
    pub(in crate::http) fn body(&self, request_id: &str) -> Vec<u8> {
        // Serializing to memory cannot fail, because all map keys are strings.
        serde_json::to_vec(&self.to_document(Some(request_id))).unwrap_or_default()
    }

    /// Returns the problem document. Omit the request ID when embedding it in another response.
    pub(in crate::http) fn to_document(&self, request_id: Option<&str>) -> ProblemBody {
        ProblemBody { request_id: request_id.map(str::to_owned), ..self.0.body.clone() }
    }

    /// Sets the response's status, headers and body from this problem, keeping unrelated headers.
    /// Does nothing if the response has a custom body.
    pub(in crate::http) fn render(&self, request_id: &str, response: &mut Response) {
        if self.0.has_custom_body {
            return;
        }

        let kind = self.0.code.kind();
        *response.status_mut() = kind.status;
        let headers = response.headers_mut();
        headers.remove(CONTENT_LENGTH);
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));

        if kind.status == StatusCode::SERVICE_UNAVAILABLE {
            headers.entry(RETRY_AFTER).or_insert(HeaderValue::from_static("1"));
        }
        if let Some(challenge) = self.0.auth_challenge {
            headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static(challenge));
        }
        if self.0.offers_basic_auth {
            headers.append(WWW_AUTHENTICATE, HeaderValue::from_static(r#"Basic realm="a3.store""#));
        }
        if self.0.code == Code::UnsupportedEncoding {
            // Tells the client that the encoding is at fault rather than the content type (RFC
            // 9110, section 15.5.16).
            headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        }
        if self.0.code == Code::UnsupportedPatch {
            headers.insert("accept-patch", HeaderValue::from_static(MERGE_PATCH_CONTENT_TYPE));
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
        let mut response = self.0.code.kind().status.into_response();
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
        let names: BTreeSet<_> = Code::ALL.iter().map(|code| code.kind().name).collect();
        assert_eq!(names.len(), Code::ALL.len());
        for code in Code::ALL {
            assert_eq!(Code::from_name(code.kind().name), Some(*code));
            assert!(code.kind().status.as_u16() >= 400);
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

        let problem = Problem::from_response(&mut response);
        assert_eq!(problem.code(), Code::MethodNotAllowed);
        problem.render("r", &mut response);

        assert_eq!(response.headers()["allow"], "GET");
        assert_eq!(response.headers()[CONTENT_TYPE], "application/problem+json");
        assert!(!response.headers().contains_key(RETRY_AFTER));
    }

    #[test]
    fn retryable_problem_has_retry_after() {
        let mut response = Problem::new(Code::Overloaded, "").into_response();
        let problem = Problem::from_response(&mut response);
        problem.render("r", &mut response);
        assert_eq!(response.headers()[RETRY_AFTER], "1");
    }

    #[test]
    fn known_outcome_is_not_overwritten() {
        let known = Problem::new(Code::TimedOut, "")
            .with_outcome(Outcome::Applied)
            .with_default_outcome(Outcome::NotApplied);
        assert_eq!(known.0.body.outcome, Some("applied".into()));

        let unknown = Problem::new(Code::BadKey, "").with_default_outcome(Outcome::NotApplied);
        assert_eq!(unknown.0.body.outcome, Some("not_applied".into()));
    }
}
