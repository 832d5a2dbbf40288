//! Generates the OpenAPI document from the routes, and serves a help page for each problem code.

mod errors;

use std::sync::{Arc, LazyLock};

use axum::http::Uri;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::response::{Html, IntoResponse};
use bytes::Bytes;
use utoipa::openapi::path::{Operation, ParameterBuilder, ParameterIn};
use utoipa::openapi::security::{HttpAuthScheme, HttpBuilder, SecurityRequirement, SecurityScheme};
use utoipa::openapi::tag::TagBuilder;
use utoipa::openapi::{
    Components, ContentBuilder, Header, InfoBuilder, LicenseBuilder, Object, OpenApi,
    OpenApiBuilder, Ref, RefOr, Required, Response, ResponseBuilder, ServerBuilder, Type,
};
use utoipa::{PartialSchema, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::kv::route::is_replica_result;
use super::problem::{Code, Problem};
use super::request::query::NoParameters;
use super::{ApiState, routes as all_routes};
use crate::rest::NodeName;
use crate::rest::problem::{BadParameter, CheckBody, FailedReplica, ProblemBody};
use errors::{DEADLINE_MISSED, ErrorResponse, LOCKED, WRITE_CONDITION_FAILED, errors_for};

/// The `id` of an operation.
#[derive(Debug, ToSchema)]
#[schema(value_type = String, format = "uuid")]
#[expect(dead_code, reason = "only used for OpenAPI")]
pub(super) struct OperationId(String);

pub(super) fn routes() -> OpenApiRouter<Arc<ApiState>> {
    OpenApiRouter::new().routes(routes!(openapi)).routes(routes!(problem_page))
}

/// Get the OpenAPI document
///
/// Returns the OpenAPI 3.1 description of this API.
#[utoipa::path(
    get, path = "/openapi.json", operation_id = "getOpenApi", tag = "docs",
    responses(
        (
            status = 200,
            description = "The OpenAPI document.",
            body = Object, content_type = "application/json",
        ),
    ),
)]
async fn openapi(_: NoParameters) -> Result<impl IntoResponse, Problem> {
    static TEXT: LazyLock<Bytes> = LazyLock::new(|| Bytes::from(openapi_json()));
    Ok(([(CONTENT_TYPE, "application/json"), (CACHE_CONTROL, "no-cache")], TEXT.clone()))
}

/// Explain an error code
///
/// Returns the help page that an error's `type` field links to.
#[utoipa::path(
    get, path = "/problems/{code}", operation_id = "getProblemPage", tag = "docs",
    params(
        (
            "code" = String, Path,
            description = "The `code` of the problem.",
            example = "unavailable",
        ),
    ),
    responses((status = 200, description = "The page.", body = String, content_type = "text/html")),
)]
async fn problem_page(_: NoParameters, uri: Uri) -> Result<impl IntoResponse, Problem> {
    let code = uri
        .path()
        .strip_prefix("/problems/")
        .and_then(Code::from_name)
        .ok_or_else(|| Problem::new(Code::NoSuchPage, "unknown error code"))?;

    let kind = code.kind();
    let retry_help = kind.retry_help();
    Ok(Html(format!(
        "<!doctype html>\n<html lang=\"en\"><meta charset=\"utf-8\"><title>{title}</title>\n\
         <h1>{title}</h1>\n<p>Status {status}, code <code>{name}</code>.</p>\n\
         <p>{help}</p>\n<p>{retry_help}</p>\n</html>\n",
        title = kind.title,
        status = kind.status,
        name = kind.name,
        help = kind.help,
    )))
}

/// Returns the skeleton of the OpenAPI document, to which the routes add their paths and schemas.
pub(super) fn base_document() -> OpenApi {
    let tag = |name: &str, help: &str| TagBuilder::new().name(name).description(Some(help)).build();
    let info = InfoBuilder::new()
        .title("a3.store")
        .version(env!("CARGO_PKG_VERSION"))
        .description(Some(INTRODUCTION))
        .license(Some(LicenseBuilder::new().name("MIT").identifier(Some("MIT")).build()))
        .build();

    OpenApiBuilder::new()
        .info(info)
        .servers(Some([ServerBuilder::new()
            .url("/")
            .description(Some("The node that serves this page"))
            .build()]))
        .tags(Some([
            tag("kv", "Read, write, list and watch keys."),
            tag("export-import", "Export and import all keys."),
            tag("tfstate", "Store Terraform and OpenTofu state."),
            tag("cluster", "Inspect the cluster and change its topology."),
            tag("operations", "Start repairs and track their progress."),
            tag("tokens", "Create and revoke client access tokens."),
            tag("observe", "Check a node's health and metrics."),
            tag("docs", "Read the API documentation."),
        ]))
        .build()
}

const INTRODUCTION: &str = "A distributed key-value store. Any node can serve any key. Try this:

1. Open **PUT /kv/{key}** and press *Execute*. The receipt lists the nodes that stored your value.
2. Read it with **GET /kv/{key}**, from this node or any other.
3. Kill a node that the receipt lists under `replicas`, other than the one that serves this page \
(for example, `a3 dev kill n2`), and store the value again.";

/// Returns the OpenAPI 3.1 document as JSON with a trailing newline. It is served at
/// `/openapi.json` and checked in as `openapi/openapi.json`.
pub fn openapi_json() -> String {
    let mut api = all_routes().into_openapi();
    add_problem_schemas(&mut api);
    add_security(&mut api);

    // OpenAPI has no wildcards, so `{*key}` becomes an ordinary path parameter.
    let paths = std::mem::take(&mut api.paths.paths).into_iter();
    api.paths.paths = paths.map(|(path, item)| (path.replace("{*", "{"), item)).collect();

    let components = api.components.get_or_insert_default();
    for (path, item) in &mut api.paths.paths {
        if let Some(head) = &mut item.head {
            complete_operation(path, head, false);
        }
        let others =
            [&mut item.get, &mut item.put, &mut item.post, &mut item.patch, &mut item.delete];
        for operation in others.into_iter().flatten() {
            complete_operation(path, operation, true);
            share_error_responses(operation, components);
        }
    }

    // Serializing strings, maps and lists to memory cannot fail.
    let mut text = serde_json::to_string_pretty(&api).unwrap_or_default();
    text.push('\n');
    text
}

fn add_problem_schemas(api: &mut OpenApi) {
    let schemas = [
        ("Problem", ProblemBody::schema()),
        ("FailedReplica", FailedReplica::schema()),
        ("BadParameter", BadParameter::schema()),
        ("Check", CheckBody::schema()),
        ("NodeName", NodeName::schema()),
    ];

    let components = api.components.get_or_insert_default();
    components.schemas.extend(schemas.map(|(name, schema)| (name.to_owned(), schema)));
}

fn add_security(api: &mut OpenApi) {
    let bearer = HttpBuilder::new()
        .scheme(HttpAuthScheme::Bearer)
        .bearer_format("JWT")
        .description(Some("An access token, required in a secured cluster."));
    let components = api.components.get_or_insert_default();
    components.add_security_scheme(BEARER_SCHEME, SecurityScheme::Http(bearer.build()));

    // The empty requirement makes the token optional, because a cluster without a CA needs none.
    api.security = Some(vec![
        SecurityRequirement::default(),
        SecurityRequirement::new(BEARER_SCHEME, [""; 0]),
    ]);
}

/// The name of the API's only security scheme.
const BEARER_SCHEME: &str = "bearer";

const OPERATIONS_WITH_REQUIRED_BODY: &[&str] = &[
    "batch",
    "storeState",
    "createToken",
    "restoreTokens",
    "planChange",
    "changeMember",
    "changeReplicationFactor",
    "recoverCluster",
];

/// Adds everything that the `utoipa::path` attributes leave out. `has_body` is false for HEAD,
/// whose responses are empty.
fn complete_operation(path: &str, operation: &mut Operation, has_body: bool) {
    let id = operation.operation_id.clone().unwrap_or_default();
    mark_optional_inputs(operation, &id);
    add_error_responses(operation, &id, has_body);

    describe_request_id(operation);
    if errors_for(&id).contains(&DEADLINE_MISSED) {
        describe_deadline(operation);
    }
    if path == "/kv/{key}" {
        describe_routing_hints(operation);
    }
}

/// Marks request headers, and any body that is not required, as optional. `utoipa::path` can only
/// express this by also making them nullable.
fn mark_optional_inputs(operation: &mut Operation, id: &str) {
    if let Some(RefOr::T(body)) = &mut operation.request_body
        && !OPERATIONS_WITH_REQUIRED_BODY.contains(&id)
    {
        body.required = Some(Required::False);
    }

    // No operation requires a header.
    for parameter in operation.parameters.iter_mut().flatten() {
        if let RefOr::T(parameter) = parameter
            && matches!(parameter.parameter_in, ParameterIn::Header)
        {
            parameter.required = Required::False;
        }
    }
}

fn add_error_responses(operation: &mut Operation, id: &str, has_body: bool) {
    for error in errors_for(id) {
        let mut response = problem_response(error.help, has_body);
        if error.status == 412 {
            describe_failed_condition(&mut response, error == WRITE_CONDITION_FAILED);
        }
        if error.status == 421 {
            describe_cluster_header(&mut response);
        }
        if error == LOCKED {
            let holder = ContentBuilder::new().schema(Some(Object::new())).build();
            response.content =
                [("application/json".to_owned(), RefOr::T(holder))].into_iter().collect();
        }
        operation.responses.responses.insert(error.status.to_string(), RefOr::T(response));
    }
}

/// Replaces an operation's error responses with references to shared ones. A response stays inline
/// if it differs from the shared one, for example in its headers.
fn share_error_responses(operation: &mut Operation, components: &mut Components) {
    let id = operation.operation_id.as_deref().unwrap_or_default();
    for ErrorResponse { status, name, .. } in errors_for(id) {
        let Some(response) = operation.responses.responses.get_mut(&status.to_string()) else {
            continue;
        };

        let shared = components.responses.entry(name.to_owned()).or_insert(response.clone());
        if shared == response {
            *response = RefOr::Ref(Ref::from_response_name(name));
        }
    }
}

fn describe_request_id(operation: &mut Operation) {
    for response in operation.responses.responses.values_mut() {
        if let RefOr::T(response) = response {
            response.headers.insert(
                "X-Request-Id".to_owned(),
                RefOr::T(header("The ID that identifies this request in the node's log.")),
            );
        }
    }
}

fn add_request_header(operation: &mut Operation, name: &str, schema: Object, help: &str) {
    let parameter = ParameterBuilder::new()
        .parameter_in(ParameterIn::Header)
        .name(name)
        .required(Required::False)
        .schema(Some(schema))
        .description(Some(help));
    operation.parameters.get_or_insert_default().push(RefOr::T(parameter.build()));
}

/// Documents the headers that keep a delayed or repeated write from undoing later ones. Listing
/// `A3-First-Attempt` as a parameter would change the signatures in generated clients.
fn describe_deadline(operation: &mut Operation) {
    let headers = [
        (
            "A3-Deadline",
            "The Unix time in milliseconds after which the write is rejected. It is compared with \
             the cluster's clock, which is reported in the A3-Time response header. The retry of \
             an unconditional write can also send the time of its first attempt in \
             A3-First-Attempt, so that it does not undo a conditional write on top of that attempt.",
        ),
        ("A3-Not-Before", "The time before which the write is rejected. Used with A3-Deadline."),
    ];
    for (name, help) in headers {
        let time = Object::builder().schema_type(Type::String).pattern(Some("^[0-9]{1,19}$"));
        add_request_header(operation, name, time.build(), help);
    }
}

/// Documents `A3-Cluster` with the refusal that it causes. Listing it as a parameter would change
/// the signature of every function in generated clients.
fn describe_cluster_header(response: &mut Response) {
    let help = "The ID of the node's cluster. Any request may include this header too. If it lists \
                cluster IDs, separated by commas, the nodes of all other clusters refuse the \
                request. If it is `*`, any node serves the request and returns its cluster's ID.";
    response.headers.insert("A3-Cluster".to_owned(), RefOr::T(header(help)));
}

/// Describes the routing hints that direct a client to a home replica for its key.
fn describe_routing_hints(operation: &mut Operation) {
    add_request_header(
        operation,
        "A3-Route",
        Object::with_type(Type::String),
        "Set to `true` to receive the A3-Node and A3-Home response headers.",
    );

    for (status, response) in &mut operation.responses.responses {
        if let RefOr::T(response) = response
            && status.parse().is_ok_and(is_replica_result)
        {
            let headers = [
                (
                    "A3-Node",
                    "The node that sent this response. Sent only if the request includes A3-Route.",
                ),
                (
                    "A3-Home",
                    "The best node to contact for this key. Sent only if the request \
                 includes A3-Route.",
                ),
            ];
            response
                .headers
                .extend(headers.map(|(name, help)| (name.to_owned(), RefOr::T(header(help)))));
        }
    }
}

fn problem_response(help: &str, has_body: bool) -> Response {
    let problem = ContentBuilder::new().schema(Some(Ref::from_schema_name("Problem"))).build();
    let response = ResponseBuilder::new().description(help);
    if has_body { response.content("application/problem+json", problem) } else { response }.build()
}

/// Documents the headers of a 412 response. For a write, also documents that the body may be the
/// key's current value.
fn describe_failed_condition(response: &mut Response, is_write: bool) {
    let mut describe = |name: &str, help: &str| {
        response.headers.insert(name.to_owned(), RefOr::T(header(help)));
    };
    describe("ETag", "The current version, in quotes. Absent if the key has no value.");
    describe("A3-Version", "The current version.");

    if is_write {
        describe(
            "Preference-Applied",
            "Set to `return=representation` when the body contains the current value.",
        );
        let value = ContentBuilder::new().schema(Some(Ref::from_schema_name("Value"))).build();
        response.content.insert("*/*".to_owned(), RefOr::T(value));
    }
}

fn header(help: &str) -> Header {
    let mut header = Header::new(Object::with_type(Type::String));
    header.description = Some(help.to_owned());
    header
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn api() -> Value {
        serde_json::from_str(&openapi_json()).unwrap()
    }

    /// Returns one of an operation's responses, whether it is inline or shared.
    fn response<'a>(api: &'a Value, operation: &'a Value, status: &str) -> &'a Value {
        let response = &operation["responses"][status];
        match response["$ref"].as_str() {
            Some(target) => api.pointer(target.trim_start_matches('#')).unwrap(),
            None => response,
        }
    }

    #[test]
    fn checked_in_description_is_current() {
        let current = openapi_json() == include_str!("../../../openapi/openapi.json");
        assert!(current, "run `a3 openapi > openapi/openapi.json`");
    }

    #[test]
    fn every_operation_is_fully_described() {
        let api = api();
        assert!(api["openapi"].as_str().unwrap().starts_with("3.1"));
        for (path, item) in api["paths"].as_object().unwrap() {
            for (method, operation) in item.as_object().unwrap() {
                let endpoint = format!("{method} {path}");
                for field in ["operationId", "description", "summary"] {
                    assert!(
                        operation[field].as_str().is_some_and(|t| !t.is_empty()),
                        "{endpoint}: {field}"
                    );
                }
                assert_eq!(operation["tags"].as_array().unwrap().len(), 1, "{endpoint}");

                let success = |status: &&str| operation["responses"][status].is_object();
                assert!(["200", "201", "202", "204"].iter().any(success), "{endpoint}: no success");
                for status in ["400", "500", "503"] {
                    assert!(
                        response(&api, operation, status)["description"].is_string(),
                        "{endpoint}: {status}"
                    );
                }
            }
        }
    }

    #[test]
    fn value_is_binary_and_key_is_a_path_parameter() {
        let api = api();
        let put = &api["paths"]["/kv/{key}"]["put"];
        assert_eq!(
            put["requestBody"]["content"]["application/octet-stream"]["schema"]["$ref"],
            "#/components/schemas/Value"
        );
        assert_eq!(api["components"]["schemas"]["Value"]["format"], "binary");
        assert_eq!(put["parameters"][0]["in"], "path");
    }

    #[test]
    fn operations_on_a_key_have_the_route_headers() {
        let api = api();
        for (method, operation) in api["paths"]["/kv/{key}"].as_object().unwrap() {
            let parameters = operation["parameters"].as_array().unwrap();
            assert!(parameters.iter().any(|one| one["name"] == "A3-Route"), "{method}");
            let has = |status| response(&api, operation, status)["headers"]["A3-Home"].is_object();
            assert_eq!(["200", "412", "503"].map(has), [true, true, false], "{method}");
        }
    }

    #[test]
    fn every_reference_resolves() {
        fn walk(value: &Value, api: &Value) {
            match value {
                Value::Object(map) => {
                    if let Some(Value::String(to)) = map.get("$ref") {
                        assert!(api.pointer(to.trim_start_matches('#')).is_some(), "{to}");
                    }
                    map.values().for_each(|v| walk(v, api));
                }
                Value::Array(list) => list.iter().for_each(|v| walk(v, api)),
                _ => {}
            }
        }

        let api = api();
        walk(&api, &api);
    }
}
