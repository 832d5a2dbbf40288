//! `PATCH /kv/{key}`: increments a counter, merges JSON, or changes the TTL.

use std::time::Duration;

use a3_types::limits::MERGE_BYTES_MAX;
use a3_types::{Addition, Edit, Key, Level, MergePatch, Ttl, Update};
use axum::extract::{Request, State};
use axum::http::HeaderMap;
use axum::http::header::CONTENT_TYPE;
use axum::response::Response;
use bytes::Bytes;

use super::write::WriteRequest;
use super::{TIMEOUT_HELP, WRITE_LEVEL_HELP};
use crate::http::Api;
use crate::http::problem::{Code, Problem};
use crate::http::request::body::{BodyBudget, reject_content_encoding};
use crate::http::request::conditions::WriteConditions;
use crate::http::request::digest::check_digests;
use crate::http::request::key::{KeyInPath, key_from_path};
use crate::http::request::parameter::{FLAG, INTEGER, PAXOS_WRITE_LEVEL, TIMEOUT, TTL_OR_NONE};
use crate::http::request::query::parameters;
use crate::http::request::shares::Requester;
use crate::http::traces::TRACE_HELP;
use crate::rest::records::{MERGE_PATCH_CONTENT_TYPE, ReceiptBody};

parameters! {
    #[expect(dead_code, reason = "`trace` is only read by the middleware")]
    PatchParameters {
        add: i64 = INTEGER,
            "The amount to add to the counter, which is a signed 64-bit integer stored as decimal \
             text. A missing key is treated as 0.";
        min: i64 = INTEGER,
            "The lower bound for `add`. If the result would fall below it, the request returns 409 \
             and nothing is written.";
        max: i64 = INTEGER,
            "The upper bound for `add`. If the result would exceed it, the request returns 409 and \
             nothing is written.";
        ttl: Option<Ttl> = TTL_OR_NONE,
            "On its own, sets a new time to live starting now, in the same format as for PUT; \
             `none` removes the expiration time. When combined with `add` or a merge patch, it \
             applies only if the request creates the key.";
        consistency: Level = PAXOS_WRITE_LEVEL, WRITE_LEVEL_HELP;
        timeout: Duration = TIMEOUT, TIMEOUT_HELP;
        trace: bool = FLAG, TRACE_HELP;
    }
}

/// Increment a counter, merge JSON, or change the TTL
///
/// Atomically increments a counter, merges JSON into a value, or changes its TTL.
///
/// Send one of the following:
///
/// - `add`, to increment a counter. The receipt contains the new total.
/// - A JSON merge patch (RFC 7396) as the body. A missing key is treated as `{}`. The receipt
///   contains the new value.
/// - `ttl` with the body `null` or no body, to change the expiration time. A missing key returns
///   404.
///
/// If your client sends `{}` for a missing body, as typescript-axios does, change the expiration
/// time by passing `null`, or with a batch's `touch`. With `{}`, `ttl` only creates a missing key:
/// an existing object keeps its expiration time, and any other value returns 409.
///
/// Every update is linearizable and creates a new version. Increments and merges preserve the
/// expiration time. Conditions and `Idempotency-Key` work as they do for PUT, so an increment with
/// an idempotency key is applied only once, no matter how often you retry it.
#[utoipa::path(
    patch, path = "/kv/{*key}", operation_id = "touchValue", tag = "kv",
    params(KeyInPath, PatchParameters, WriteConditions),
    request_body(
        content = serde_json::Value,
        description = "The merge patch, usually an object. Any other JSON replaces the value. To \
            use `add` or change only the TTL, send `null` or no body.",
        content_type = "application/merge-patch+json",
        // Tools such as Bruno send the first example along with `add` or `ttl`.
        examples(
            ("add-or-ttl" = (summary = "No patch, for add or ttl", value = json!(null))),
            ("merge" = (summary = "A merge patch", value = json!({"dark": true}))),
        ),
    ),
    responses(
        (
            status = 200,
            description = "The value or its expiry time was changed.",
            body = ReceiptBody,
            headers(
                ("ETag" = String, description = "The version in quotes."),
                ("A3-Version" = String, description = "The version."),
                (
                    "A3-Expires-At" = String,
                    description = "The expiry time (RFC 3339). Absent if the value does not \
                        expire."
                ),
            ),
        ),
        (
            status = 201,
            description = "The increment or merge created the key.",
            body = ReceiptBody,
            headers(
                ("ETag" = String, description = "The version in quotes."),
                ("A3-Version" = String, description = "The version."),
                (
                    "A3-Expires-At" = String,
                    description = "The expiry time (RFC 3339). Absent if the value does not \
                        expire."
                ),
            ),
        ),
    ),
)]
pub(super) async fn patch(State(api): Api, request: Request) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    let key = key_from_path(parts.uri.path())?;
    let conditions = WriteConditions::from_headers(&parts.headers)?;
    let (params, mut query) = PatchParameters::read(parts.uri.query());

    let client = Requester::from_extensions(&parts.extensions);
    let buffered = api.body_budget.read_value(&client, &key, body).await?;
    check_digests(&parts.headers, &buffered.bytes).await?;

    let has_edit_in_query = query.has("add") || query.has("ttl");
    let has_body = !buffered.bytes.is_empty();
    let is_patch = is_merge_patch(&parts.headers, &buffered.bytes);

    let addition =
        parse_addition(params.add, params.min, params.max).unwrap_or_else(|(name, reason)| {
            query.add_error(name, reason);
            None
        });
    if !(has_edit_in_query || has_body || is_patch) {
        query.add_error(
            "ttl",
            format!(
                "missing; a PATCH needs ttl, add, or a body with the Content-Type \
                 {MERGE_PATCH_CONTENT_TYPE}"
            ),
        );
    }
    query.finish()?;

    let ttl = params.ttl.flatten();
    let has_ttl = params.ttl.is_some();
    let edit = match (addition, BodyKind::of(&buffered.bytes)) {
        (Some(_), BodyKind::Other) => {
            let detail = "a PATCH with the add parameter must not have a body";
            return Err(Problem::new(Code::BadRequest, detail));
        }
        (Some(addition), _) => Edit::Update { update: Update::Add(addition), ttl },
        (None, BodyKind::Blank) if has_ttl => Edit::Touch { ttl },
        (None, _) if !is_patch => return Err(Problem::from_code(Code::UnsupportedPatch)),
        (None, _) if !has_body => {
            let detail = "the patch is empty; send JSON, or the parameter add or ttl";
            return Err(Problem::new(Code::BadRequest, detail));
        }
        (None, body_kind) => {
            reject_content_encoding(&parts.headers)?;

            // `{}` with a TTL gets or creates an object. But it may also be a placeholder, so it
            // must not replace anything else. Only the proposer can check that atomically.
            let needs_object = has_ttl && body_kind == BodyKind::EmptyObject;
            let update = parse_merge(buffered.bytes.clone(), needs_object, &key, &api.body_budget)?;
            Edit::Update { update, ttl }
        }
    };

    let write = WriteRequest { key, conditions, method: &parts.method, edit, has_ttl };
    write.respond(&api, &parts, params.consistency, params.timeout, None).await
}

/// Generated clients cannot omit a body, so they send a placeholder that names no field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BodyKind {
    /// Nothing, or `null`.
    Blank,
    EmptyObject,
    Other,
}

impl BodyKind {
    fn of(body: &[u8]) -> Self {
        match body.trim_ascii() {
            b"" | b"null" => Self::Blank,
            [b'{', fields @ .., b'}'] if fields.trim_ascii().is_empty() => Self::EmptyObject,
            _ => Self::Other,
        }
    }
}

/// Combines the `add`, `min` and `max` parameters. Returns `None` if all three are absent.
///
/// # Errors
/// Fails if they are inconsistent, returning the name of the offending parameter and the reason.
pub(super) fn parse_addition(
    amount: Option<i64>,
    min: Option<i64>,
    max: Option<i64>,
) -> Result<Option<Addition>, (&'static str, &'static str)> {
    match (amount, min, max) {
        (None, None, None) => Ok(None),
        (None, ..) => Err(("add", "missing; min and max can only be used with add")),
        (_, Some(min), Some(max)) if min > max => Err(("min", "must not be greater than max")),
        (Some(amount), ..) => {
            let min = min.unwrap_or(i64::MIN);
            let max = max.unwrap_or(i64::MAX);
            Ok(Some(Addition { amount, min, max }))
        }
    }
}

/// Parses a JSON merge patch (RFC 7396) for `key`.
///
/// # Errors
/// Fails if the patch is too long, is not JSON, or is nested too deeply.
pub(super) fn parse_merge(
    patch: Bytes,
    needs_object: bool,
    key: &Key,
    bodies: &BodyBudget,
) -> Result<Update, Problem> {
    bodies.check_value(key, &patch)?;
    if patch.len() > MERGE_BYTES_MAX {
        let detail = format!("a patch can be at most {MERGE_BYTES_MAX} bytes long");
        return Err(Problem::new(Code::ValueTooLarge, detail));
    }

    let patch = MergePatch::new(patch)
        .map_err(|error| Problem::new(Code::BadRequest, error.to_string()))?
        .with_needs_object(needs_object);
    Ok(Update::Merge { patch, bytes_max: bodies.limit_for(key).min(MERGE_BYTES_MAX) })
}

/// Whether the body is meant as a merge patch. Many clients can only send `application/json`. That
/// counts only for an object, because the array of a JSON Patch (RFC 6902) would replace the value.
fn is_merge_patch(headers: &HeaderMap, body: &[u8]) -> bool {
    let media_type =
        headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()?.split(';').next());
    let has_type = |name| media_type.is_some_and(|found| found.trim().eq_ignore_ascii_case(name));
    let is_object = body.trim_ascii_start().starts_with(b"{");

    has_type(MERGE_PATCH_CONTENT_TYPE) || (has_type("application/json") && is_object)
}
