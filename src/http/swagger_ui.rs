//! Swagger UI, which `utoipa-swagger-ui` builds into the program. Nothing is loaded from elsewhere.

use std::sync::Arc;

use axum::Router;
use axum::extract::Path;
use axum::http::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE};
use axum::middleware::map_response;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;

use super::ApiState;
use super::response::problem::{Code, Problem};

/// The content security policy of Swagger UI. Unlike the console's, it allows inline styles and the
/// icons in the style sheet. Swagger UI turns the description into markup, which trusted types
/// would forbid.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self' 'unsafe-inline'; \
    img-src 'self' data: blob:; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// The script that starts Swagger UI. The validator is off, because it is a server elsewhere.
///
/// Swagger UI offers only a file for binary values, and stores an empty value if none is chosen. So
/// the form of a PUT begins with a text, which can be typed.
const START: &str = "const TypedValues = () => ({ statePlugins: { spec: { wrapActions: {
  updateJsonSpec: (update) => (api) => {
    const body = api.paths?.['/kv/{key}'].put.requestBody;
    const text = { schema: { type: 'string', example: 'hello' } };
    if (body) body.content = { 'text/plain': text, ...body.content };
    return update(api);
  },
} } } });
window.onload = () => {
  window.ui = SwaggerUIBundle({
    dom_id: '#swagger-ui',
    url: '/openapi.json',
    deepLinking: true,
    tryItOutEnabled: true,
    validatorUrl: 'none',
    layout: 'StandaloneLayout',
    presets: [SwaggerUIBundle.presets.apis, SwaggerUIStandalonePreset],
    plugins: [SwaggerUIBundle.plugins.DownloadUrl, TypedValues],
  });
};
";

pub(super) fn routes() -> Router<Arc<ApiState>> {
    let redirect = async || Redirect::to("/swagger-ui/");
    let guarded = async |page: Response| ([(CONTENT_SECURITY_POLICY, POLICY)], page);
    Router::new()
        .route("/swagger-ui", get(redirect))
        .route("/swagger-ui/", get(async || page("index.html")))
        .route("/swagger-ui/{name}", get(async |Path(name): Path<String>| page(&name)))
        .layer(map_response(guarded))
}

fn page(name: &str) -> Result<impl IntoResponse + use<>, Problem> {
    if name == "swagger-initializer.js" {
        return Ok(([(CONTENT_TYPE, "text/javascript".to_owned())], START.as_bytes().into()));
    }
    let file = utoipa_swagger_ui::serve(name, Arc::default()).ok().flatten();
    let file = file.ok_or_else(|| Problem::new(Code::NoSuchPage, "Swagger UI has no such file"))?;
    Ok(([(CONTENT_TYPE, file.content_type)], file.bytes))
}
