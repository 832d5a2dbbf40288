//! `/tokens`: creates, lists and revokes access tokens.

use std::sync::Arc;

use a3_node::access::{AccessError, Acknowledgements};
use a3_node::kv::request::Outcome;
use a3_protocol::access::{AccessEntries, ListedToken};
use a3_types::limits::ACCESS_PREFIXES_MAX;
use a3_types::{AccessToken, AccessTokenId, ClusterId, Grants, Ttl, WarningCause};
use axum::extract::{Path, Request, State};
use axum::http::StatusCode;
use axum::{Extension, Json};
use serde_json::Value;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::problem::{Code, Problem};
use super::request::json::JsonFields;
use super::request::parameter::TTL;
use super::request::query::NoParameters;
use super::request::sender::TokenHolder;
use super::server::audit::TokenChange;
use super::server::credentials::extract_token;
use super::{Api, ApiState};
use crate::rest::tokens::{
    MissingMemberBody, NewTokenBody, RevocationBody, TOKENS_PER_RESTORE_MAX, TokenBody, TokensBody,
};
use crate::security::TokenSigner;

pub(super) fn routes() -> OpenApiRouter<Arc<ApiState>> {
    OpenApiRouter::new().routes(routes!(list, create, restore)).routes(routes!(revoke))
}

/// Create an access token
///
/// Returns a token for use in the `Authorization: Bearer` header. It is valid immediately on every
/// node. Access tokens are available only in clusters that set `CLUSTER_CA`.
#[utoipa::path(
    post, path = "/tokens", operation_id = "createToken", tag = "tokens",
    request_body(content = WantedToken, description = "The name and permissions of the new token."),
    responses((status = 201, description = "The token.", body = NewTokenBody)),
)]
async fn create(
    State(api): Api,
    _: NoParameters,
    request: Request,
) -> Result<(StatusCode, Extension<TokenChange>, Json<NewTokenBody>), Problem> {
    let creator = TokenHolder::from_extensions(request.extensions());
    let signer = signer_for(&api, &request);
    let (name, grants, ttl) =
        parse_token_request(&api.body_budget.read(request.into_body()).await?.bytes)?;
    let (signer, creator) = signer.zip(creator).ok_or_else(no_ca_problem)?;

    let access = api.node.access();
    let token = AccessToken { ca: signer.ca(), ..access.new_token(name, grants, ttl) };
    token.check().map_err(|reason| Problem::new(Code::BadBody, reason))?;
    let token = access
        .add(token, &creator.0)
        .await
        .map_err(|error| access_error_problem(&creator, error))?;

    let body = NewTokenBody { id: token.id.0.clone(), token: signer.sign(&token) };
    Ok((StatusCode::CREATED, Extension(TokenChange::Created(token.into())), Json(body)))
}

/// Returns the signer for the CA that issued the request's own token. Otherwise, a client with a
/// token from a CA that is being retired could create a new token that outlives that CA.
fn signer_for(api: &ApiState, request: &Request) -> Option<TokenSigner> {
    let signers = api.token_signer.as_ref()?;
    let token = extract_token(request).ok()??;
    signers.signer_of(&token)
}

/// List access tokens
///
/// Returns all of the cluster's tokens, without their secrets. Revoked tokens remain listed until
/// they expire.
#[utoipa::path(
    get, path = "/tokens", operation_id = "listTokens", tag = "tokens",
    responses((status = 200, description = "The tokens.", body = TokensBody)),
)]
async fn list(State(api): Api, _: NoParameters) -> Json<TokensBody> {
    let tokens = api.node.access().sync_and_list().await.0.into_iter();
    // Hide bogus entries from version 0.2.0, which accepted any text as the ID to revoke.
    let tokens =
        tokens.filter(|(id, entry)| entry.token.is_some() || AccessTokenId::parse(&id.0).is_some());
    Json(TokensBody { tokens: tokens.map(|(id, token)| token_body(&api, id, token)).collect() })
}

/// Restore access tokens
///
/// Imports up to 100 tokens from another cluster with the same CA, as `a3 restore` does. The tokens
/// become valid in this cluster unless either cluster has revoked them.
#[utoipa::path(
    patch, path = "/tokens", operation_id = "restoreTokens", tag = "tokens",
    request_body(content = TokensBody, description = "Up to 100 tokens from `GET /tokens`."),
    responses(
        (
            status = 200,
            description = "The tokens, as stored by a majority of the members.",
            body = TokensBody,
        ),
    ),
)]
async fn restore(
    State(api): Api,
    _: NoParameters,
    request: Request,
) -> Result<Json<TokensBody>, Problem> {
    let creator = TokenHolder::from_extensions(request.extensions()).ok_or_else(no_ca_problem)?;
    let mut fields =
        JsonFields::from_body(&api.body_budget.read(request.into_body()).await?.bytes)?;
    let cluster = api.node.identity().cluster;
    let entries = fields.take_field("tokens", None, "up to 100 tokens from GET /tokens", |value| {
        let tokens: Vec<TokenBody> = serde_json::from_value(value).ok()?;
        if tokens.len() > TOKENS_PER_RESTORE_MAX {
            return None;
        }
        tokens.into_iter().map(|body| listed_token(body, cluster)).collect()
    });
    let entries = AccessEntries(fields.finish(entries)?);

    let result = api.node.access().restore(entries, &creator.0).await;
    let tokens = result.map_err(|error| access_error_problem(&creator, error))?.0.into_iter();
    Ok(Json(TokensBody { tokens: tokens.map(|(id, token)| token_body(&api, id, token)).collect() }))
}

/// Revoke an access token
///
/// Succeeds once a majority of the members have stored the revocation. Members listed in `informed`
/// reject the token immediately and close any streams opened with it. Members listed in `missing`
/// start rejecting it as soon as they reach another member or restart.
#[utoipa::path(
    delete, path = "/tokens/{id}", operation_id = "revokeToken", tag = "tokens",
    params(
        (
            "id" = String, Path,
            description = "The `id` of the token, or the whole token.",
            min_length = 1,
        ),
    ),
    responses((status = 200, description = "The token was revoked.", body = RevocationBody)),
)]
async fn revoke(
    State(api): Api,
    Path(text): Path<String>,
    _: NoParameters,
) -> Result<(Extension<TokenChange>, Json<RevocationBody>), Problem> {
    let token = api.token_signer.as_ref().ok_or_else(no_ca_problem)?.verify(&text);
    let id = token.as_ref().map(|token| token.id.clone()).or_else(|| AccessTokenId::parse(&text));
    let Some(id) = id else {
        // Do not echo the input, because it may be part of a secret.
        let detail = "expected a token ID or a complete token issued by this cluster; use \
            GET /tokens to look up the ID for a name";
        return Err(Problem::new(Code::NoSuchToken, detail));
    };

    let informed =
        api.node.access().revoke(&id, token).await.map_err(|error| to_problem(&error))?;

    let missing = informed.missing.into_iter();
    let body = RevocationBody {
        id: id.0.clone(),
        informed: informed.members.into_iter().map(Into::into).collect(),
        missing: missing
            .map(|(node, reason)| MissingMemberBody {
                node: node.into(),
                reason: reason.to_string(),
            })
            .collect(),
    };
    Ok((Extension(TokenChange::Revoked(id)), Json(body)))
}

fn no_ca_problem() -> Problem {
    Problem::from_code(Code::NoClusterCa)
}

fn access_error_problem(creator: &TokenHolder, error: AccessError) -> Problem {
    match error {
        AccessError::Creator(reason) => creator.rejection_problem(reason),
        error => to_problem(&error),
    }
}

fn to_problem(error: &AccessError) -> Problem {
    let problem = |code| Problem::new(code, error.to_string());
    let unavailable = |informed: &Acknowledgements, required| {
        let failed: Vec<_> = informed.missing.clone().into_iter().collect();
        problem(Code::Unavailable).with_replies(required, &informed.members, &failed)
    };

    match error {
        AccessError::Full(_) => problem(Code::TooManyTokens),
        AccessError::NotReady => problem(Code::NotReady),
        AccessError::UnknownToken => problem(Code::NoSuchToken),
        AccessError::Creator(_) => Problem::invalid_token(error.to_string()),
        AccessError::CreatorUnconfirmed => problem(Code::Unavailable),
        AccessError::NotListed(informed) => unavailable(informed, 1),
        AccessError::NoMajority(informed) => {
            unavailable(informed, informed.required()).with_outcome(Outcome::Unknown)
        }
    }
}

fn token_body(
    api: &ApiState,
    AccessTokenId(id): AccessTokenId,
    ListedToken { token, revoked }: ListedToken,
) -> TokenBody {
    let invalid = token.as_ref().and_then(|token| invalidity(api, token));
    let Some(AccessToken { name, created, expires, creator, grants, .. }) = token else {
        return TokenBody { id, revoked, ..TokenBody::default() };
    };

    let Grants { admin, metrics, read, write } = grants;
    let to_ms = |seconds: u64| seconds.saturating_mul(1000);
    let created_ms = Some(to_ms(created));
    let expires_ms = expires.map(to_ms);
    let created_by = creator.map(|AccessTokenId(id)| id);
    TokenBody {
        id,
        name,
        read,
        write,
        metrics,
        admin,
        created_ms,
        created_by,
        expires_ms,
        revoked,
        invalid: invalid.map(|cause| cause.as_str().to_owned()),
    }
}

/// Returns why this node would refuse the token even if it were not revoked.
fn invalidity(api: &ApiState, token: &AccessToken) -> Option<WarningCause> {
    if api.token_signer.as_ref()?.has_retired_ca(token) {
        return Some(WarningCause::TokenOfRetiredCa);
    }
    token.is_expired(api.node.wall_ms()).then_some(WarningCause::TokenExpired)
}

/// Converts a token's JSON back to a list entry, reversing [`token_body`], and assigns it to
/// `cluster`. Returns `None` if the token is invalid.
fn listed_token(
    body: TokenBody,
    cluster: Option<ClusterId>,
) -> Option<(AccessTokenId, ListedToken)> {
    let TokenBody { read, write, metrics, admin, revoked, .. } = body;
    let token = AccessToken {
        id: AccessTokenId::parse(&body.id)?,
        name: body.name,
        created: body.created_ms? / 1000,
        expires: body.expires_ms.map(|ms| ms / 1000),
        cluster,
        creator: body.created_by.as_deref().and_then(AccessTokenId::parse),
        ca: None,
        // A revoked token has no permissions left, but `check` requires at least one. Grant
        // `metrics` as a placeholder, which is removed when the token is added to the list.
        grants: Grants { admin, metrics: metrics || revoked, read, write },
    };

    token.check().ok()?;
    Some((token.id.clone(), ListedToken { token: Some(token), revoked }))
}

/// The access token to create. It needs at least one permission.
#[derive(Debug, serde::Deserialize, utoipa::ToSchema)]
#[schema(example = json!({"name": "shop", "write": ["orders/"], "ttl": "30d"}))]
#[serde(deny_unknown_fields)]
#[expect(
    dead_code,
    reason = "only used for OpenAPI, because serde cannot report more than one error"
)]
struct WantedToken {
    /// A human-readable name.
    #[schema(example = "shop", min_length = 1, max_length = 64)]
    name: String,
    /// The prefixes of the keys that the token may read. An empty prefix matches every key.
    #[schema(required = false, max_items = 32)]
    read: Vec<String>,
    /// The prefixes of the keys that the token may read and write.
    #[schema(required = false, max_items = 32)]
    write: Vec<String>,
    /// Permits reading the metrics.
    #[schema(required = false)]
    metrics: bool,
    /// Permits everything.
    #[schema(required = false)]
    admin: bool,
    /// The time until the token expires, such as `30d`. By default it does not expire.
    #[schema(
        required = false,
        example = "30d",
        pattern = "^[1-9]([0-9]{0,11}ms|[0-9]{0,8}s|[0-9]{0,6}m|[0-9]{0,4}h|[0-9]{0,3}d)$"
    )]
    ttl: Option<String>,
}

fn parse_token_request(body: &[u8]) -> Result<(String, Grants, Option<Ttl>), Problem> {
    let mut fields = JsonFields::from_body(body)?;
    let name =
        fields.take_field("name", None, "a string", |value| value.as_str().map(str::to_owned));

    let expected = "a list of at most 32 strings";
    let mut prefixes = |name| fields.take_field(name, Some(Vec::new()), expected, parse_prefixes);
    let read = prefixes("read");
    let write = prefixes("write");

    let mut flag =
        |name| fields.take_field(name, Some(false), "true or false", |value| value.as_bool());
    let metrics = flag("metrics");
    let admin = flag("admin");

    let ttl = fields.take_parameter("ttl", &TTL);
    let build = || {
        let grants = Grants { admin: admin?, metrics: metrics?, read: read?, write: write? };
        Some((name?, grants, ttl))
    };
    fields.finish(build())
}

fn parse_prefixes(value: Value) -> Option<Vec<String>> {
    let Value::Array(list) = value else { return None };
    if list.len() > ACCESS_PREFIXES_MAX {
        return None;
    }
    list.iter().map(|value| value.as_str().map(str::to_owned)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_invalid_fields_of_token_request_are_listed() {
        let invalid_fields = |body: &str| {
            let problem = parse_token_request(body.as_bytes()).unwrap_err();
            let body: Value = serde_json::from_slice(&problem.body("r")).unwrap();
            let listed = body["parameters"].as_array().unwrap();
            listed.iter().map(|p| p["name"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
        };

        assert_eq!(invalid_fields("{}"), ["name"]);
        let bad = r#"{"name":1,"read":"a","write":[1],"metrics":"x","admin":null,"ttl":"9","x":1}"#;
        assert_eq!(invalid_fields(bad), ["name", "read", "write", "metrics", "admin", "ttl", "x"]);

        let (name, grants, ttl) =
            parse_token_request(br#"{"name":"shop","write":["orders/"],"ttl":"30d"}"#).unwrap();
        assert_eq!((name.as_str(), ttl.is_some()), ("shop", true));
        assert_eq!(grants, Grants { write: vec!["orders/".into()], ..Grants::default() });
    }
}
