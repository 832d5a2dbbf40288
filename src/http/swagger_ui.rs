//! Serves Swagger UI, which `utoipa-swagger-ui` embeds in the binary, so nothing is loaded from
//! other hosts. Our start page for it is in `console/swagger-ui/`.

use std::sync::Arc;

use axum::Router;
use axum::extract::Path;
use axum::http::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE};
use axum::middleware::map_response;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;

use super::ApiState;
use super::problem::{Code, Problem};

/// The content security policy for Swagger UI. Unlike the console's, it allows inline styles and
/// embedded icons. It also omits Trusted Types, which would stop Swagger UI from rendering the API
/// descriptions as HTML.
const CONTENT_SECURITY_POLICY_VALUE: &str = "default-src 'none'; script-src 'self'; \
    style-src 'self' 'unsafe-inline'; img-src 'self' data: blob:; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

pub(super) fn routes() -> Router<Arc<ApiState>> {
    // The redirect is relative so that it also works behind a proxy with a path prefix.
    let redirect = async || Redirect::to("swagger-ui/");
    let add_policy =
        async |page: Response| ([(CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY_VALUE)], page);

    Router::new()
        .route("/docs", get(redirect))
        .route("/swagger-ui", get(redirect))
        .route("/swagger-ui/", get(async || serve_file("index.html")))
        .route("/swagger-ui/{name}", get(async |Path(name): Path<String>| serve_file(&name)))
        .layer(map_response(add_policy))
}

fn serve_file(name: &str) -> Result<Response, Problem> {
    let (content_type, text) = match name {
        "index.html" => ("text/html", include_str!("../../console/swagger-ui/index.html")),
        "start.js" => ("text/javascript", include_str!("../../console/swagger-ui/start.js")),
        "request.js" => ("text/javascript", include_str!("../../console/swagger-ui/request.js")),
        "response.js" => ("text/javascript", include_str!("../../console/swagger-ui/response.js")),
        "token.js" => ("text/javascript", include_str!("../../console/swagger-ui/token.js")),
        "style.css" => ("text/css", include_str!("../../console/swagger-ui/style.css")),
        _ => return bundled_file(name),
    };
    Ok(([(CONTENT_TYPE, content_type)], text).into_response())
}

fn bundled_file(name: &str) -> Result<Response, Problem> {
    let Ok(Some(file)) = utoipa_swagger_ui::serve(name, Arc::default()) else {
        return Err(Problem::new(Code::NoSuchPage, "Swagger UI asset not found"));
    };
    Ok(([(CONTENT_TYPE, file.content_type)], file.bytes).into_response())
}
