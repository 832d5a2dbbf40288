//! `PATCH /kv/{key}`: an addition, a merge patch, or a new expiry time.

use std::time::Duration;

use a3_types::limits::MERGE_BYTES_MAX;
use a3_types::{Addition, Edit, Key, Level, MergePatch, Ttl, Update};
use axum::extract::{Request, State};
use axum::http::HeaderMap;
use axum::http::header::CONTENT_TYPE;
use axum::response::Response;
use bytes::Bytes;

use super::{TIMEOUT_HELP, WRITE_LEVEL_HELP, WriteRequest};
use crate::http::Api;
use crate::http::problem::{Code, Problem};
use crate::http::request::body::{BodyBudget, check_unencoded};
use crate::http::request::conditions::WriteConditions;
use crate::http::request::digest::check_digests;
use crate::http::request::key::{KeyInPath, key_of_path};
use crate::http::request::parameter::{FLAG, INTEGER, NEW_TTL, REGISTER_LEVEL, TIMEOUT};
use crate::http::request::query::parameters;
use crate::http::request::shares::Requester;
use crate::http::traces::TRACE_HELP;
use crate::rest::records::{MERGE_PATCH, ReceiptBody};

parameters! {
    #[expect(dead_code, reason = "the middleware reads `trace`")]
    PatchParameters {
        add: i64 = INTEGER, "Adds this number to the counter, which is a signed 64-bit number as decimal text. A key without a value counts as 0.";
        min: i64 = INTEGER, "With `add`: if the sum would be lower, nothing is written, and the response is 409.";
        max: i64 = INTEGER, "With `add`: if the sum would be higher, nothing is written, and the response is 409.";
        ttl: Option<Ttl> = NEW_TTL, "Alone: the time to live of the value from now on, as for PUT, and `none` removes the expiry time. With `add` or a patch, it counts only if the request creates the key.";
        consistency: Level = REGISTER_LEVEL, WRITE_LEVEL_HELP;
        timeout: Duration = TIMEOUT, TIMEOUT_HELP;
        trace: bool = FLAG, TRACE_HELP;
    }
}

/// Add to a counter, merge JSON, or change the expiry time
///
/// Changes a value in one step: adds to a counter with `add`, merges the JSON in the body, or sets
/// the expiry time with `ttl`.
///
/// Send one of these:
/// - `add`, to change a counter. The receipt has the sum.
/// - A JSON merge patch (RFC 7396) as the body. A key without a value counts as `{}`. The receipt
///   has the new value.
/// - `ttl` alone, to change the expiry time. If the key has no value, the response is 404.
///
/// The value gets a new version. An addition and a merge keep its expiry time. The request is
/// linearizable, and accepts the conditions and the `Idempotency-Key` of a PUT. With such a key, an
/// addition counts once, however often you send it.
#[utoipa::path(
    patch, path = "/kv/{*key}", operation_id = "touchValue", tag = "kv",
    params(KeyInPath, PatchParameters, WriteConditions),
    request_body(content = serde_json::Value, description = "The merge patch, usually an object. Any other JSON replaces the value. For `add`, and for `ttl` alone, send neither a body nor this content type.", content_type = "application/merge-patch+json", example = json!({})),
    responses(
        (status = 200, description = "The value or its expiry time was changed.", body = ReceiptBody,
            headers(("ETag" = String, description = "The version in quotes."), ("A3-Version" = String, description = "The version."),
                ("A3-Expires-At" = String, description = "The expiry time (RFC 3339). Absent if the value does not expire."))),
        (status = 201, description = "The addition or the merge has created the key.", body = ReceiptBody,
            headers(("ETag" = String, description = "The version in quotes."), ("A3-Version" = String, description = "The version."),
                ("A3-Expires-At" = String, description = "The expiry time (RFC 3339). Absent if the value does not expire."))),
    ),
)]
pub(super) async fn patch(State(api): Api, request: Request) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    let key = key_of_path(parts.uri.path())?;
    let conditions = WriteConditions::of(&parts.headers)?;
    let (params, mut query) = PatchParameters::read(parts.uri.query());
    let client = Requester::of(&parts.extensions);
    let buffered = api.bodies.read_value(&client, &key, body).await?;
    check_digests(&parts.headers, &buffered.bytes).await?;
    let (has_body, is_patch) = (!buffered.bytes.is_empty(), is_merge_patch(&parts.headers));
    let addition = addition_of(params.add, params.min, params.max).unwrap_or_else(|(name, why)| {
        query.fault(name, why);
        None
    });
    if !(query.has("add") || query.has("ttl") || has_body || is_patch) {
        query.fault(
            "ttl",
            format!(
                "missing; a PATCH needs ttl, add, or a body with the Content-Type {MERGE_PATCH}"
            ),
        );
    }
    query.finish()?;
    let ttl = params.ttl.flatten();
    let bad = |detail| Err(Problem::new(Code::BadRequest, detail));
    let edit = match (addition, has_body, is_patch) {
        (Some(addition), false, _) => Edit::Update { update: Update::Add(addition), ttl },
        (Some(_), true, _) => return bad("a PATCH with add must have no body"),
        (None, false, false) => Edit::Touch { ttl },
        (None, false, true) => {
            return bad("the patch is empty; to change only the expiry time, send no Content-Type");
        }
        (None, true, false) => return Err(Problem::of(Code::UnsupportedPatch)),
        (None, true, true) => {
            check_unencoded(&parts.headers)?;
            Edit::Update { update: merge_of(buffered.bytes.clone(), &key, &api.bodies)?, ttl }
        }
    };
    let has_ttl = params.ttl.is_some();
    let write = WriteRequest { key, conditions, method: &parts.method, edit, has_ttl };
    write.respond(&api, &parts, params.consistency, params.timeout).await
}

/// # Errors
/// The name of a parameter that does not fit the others, and the reason.
pub(super) fn addition_of(
    amount: Option<i64>,
    min: Option<i64>,
    max: Option<i64>,
) -> Result<Option<Addition>, (&'static str, &'static str)> {
    match (amount, min, max) {
        (None, None, None) => Ok(None),
        (None, ..) => Err(("add", "missing; min and max are the bounds of an addition")),
        (_, Some(min), Some(max)) if min > max => Err(("min", "must not be above max")),
        (Some(amount), ..) => {
            let (min, max) = (min.unwrap_or(i64::MIN), max.unwrap_or(i64::MAX));
            Ok(Some(Addition { amount, min, max }))
        }
    }
}

/// # Errors
/// If the patch is too long, is not JSON, or is nested too deeply.
pub(super) fn merge_of(patch: Bytes, key: &Key, bodies: &BodyBudget) -> Result<Update, Problem> {
    bodies.check_value(key, &patch)?;
    if patch.len() > MERGE_BYTES_MAX {
        let detail = format!("a patch can be at most {MERGE_BYTES_MAX} bytes long");
        return Err(Problem::new(Code::ValueTooLarge, detail));
    }
    let patch =
        MergePatch::new(patch).map_err(|e| Problem::new(Code::BadRequest, e.to_string()))?;
    Ok(Update::Merge { patch, bytes_max: bodies.limit_of(key).min(MERGE_BYTES_MAX) })
}

fn is_merge_patch(headers: &HeaderMap) -> bool {
    let essence = headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()?.split(';').next());
    essence.is_some_and(|essence| essence.trim().eq_ignore_ascii_case(MERGE_PATCH))
}
