//! Serves the web console, which is embedded in the binary.
//!
//! The files come from `console/` at the root of the repository, and are plain HTML, CSS, SVG and
//! ES modules. Nothing is rendered on the server, so the HTML never contains user input. The page
//! fetches its data through the API.
//!
//! Invariants:
//! - The page may load only from this node and run only its own modules. Its content security
//!   policy enforces this. Under `a3 dev`, it may also probe `/livez` on other local ports.
//! - A file and its ETag change only when the binary does. Browsers revalidate files on every use.
//! - The files in `console/dev/` are served only by nodes that `a3 dev` started.

use std::sync::Arc;

use axum::extract::Path;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG, IF_NONE_MATCH, REFERRER_POLICY,
    VARY, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::{Router, routing};
use tower_http::compression::CompressionLayer;
use xxhash_rust::xxh3::xxh3_64;

use super::ApiState;
use super::problem::{Code, Problem};
use super::request::accept::strictly_prefers;
use super::request::query::NoParameters;

/// The console's content security policy. The page may only load its own files and send requests to
/// its own node, apart from [`DEV_CONNECT_SOURCES`] under `a3 dev`. Trusted Types keep its scripts
/// from inserting strings as HTML, except for the timeline diagram that `dev/stage.js` shows.
const CONTENT_SECURITY_POLICY_VALUE: &str = "default-src 'none'; script-src 'self'; \
    style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; \
    frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types timeline";
/// Lets the page of an `a3 dev` node check that the browser can reach another node before it moves
/// there. The user may have forwarded only one port.
const DEV_CONNECT_SOURCES: &str = "connect-src 'self' localhost:*/livez 127.0.0.1:*/livez";

#[derive(Debug)]
struct Asset {
    name: &'static str,
    content_type: &'static str,
    text: &'static str,
}

macro_rules! assets {
    ($($name:literal: $content_type:expr;)*) => {
        &[$(Asset {
            name: $name,
            content_type: $content_type,
            text: include_str!(concat!("../../console/", $name)),
        }),*]
    };
}

const HTML_CONTENT_TYPE: &str = "text/html; charset=utf-8";
const CSS_CONTENT_TYPE: &str = "text/css; charset=utf-8";
const JS_CONTENT_TYPE: &str = "text/javascript; charset=utf-8";

/// The console's files. The first is the HTML page, which is served at `/`. The others are served
/// under `/console/`.
const ASSETS: &[Asset] = assets! {
    "index.html": HTML_CONTENT_TYPE;
    "style.css": CSS_CONTENT_TYPE;
    "icon.svg": "image/svg+xml";
    "app.js": JS_CONTENT_TYPE;
    "address.js": JS_CONTENT_TYPE;
    "api.js": JS_CONTENT_TYPE;
    "live.js": JS_CONTENT_TYPE;
    "session.js": JS_CONTENT_TYPE;
    "signin.js": JS_CONTENT_TYPE;
    "dom.js": JS_CONTENT_TYPE;
    "format.js": JS_CONTENT_TYPE;
    "ring.js": JS_CONTENT_TYPE;
    "cluster.js": JS_CONTENT_TYPE;
    "change.js": JS_CONTENT_TYPE;
    "keys.js": JS_CONTENT_TYPE;
    "names.js": JS_CONTENT_TYPE;
    "folders.js": JS_CONTENT_TYPE;
    "removal.js": JS_CONTENT_TYPE;
    "form.js": JS_CONTENT_TYPE;
    "drafts.js": JS_CONTENT_TYPE;
    "record.js": JS_CONTENT_TYPE;
    "value.js": JS_CONTENT_TYPE;
    "healing.js": JS_CONTENT_TYPE;
    "convergence.js": JS_CONTENT_TYPE;
    "injected.js": JS_CONTENT_TYPE;
    "events.js": JS_CONTENT_TYPE;
};

/// Extra views for `a3 dev` clusters. The page loads them if the cluster snapshot that it receives
/// from the node has a `dev` field.
const DEV_ASSETS: &[Asset] = assets! {
    "dev/style.css": CSS_CONTENT_TYPE;
    "dev/views.js": JS_CONTENT_TYPE;
    "dev/control.js": JS_CONTENT_TYPE;
    "dev/handover.js": JS_CONTENT_TYPE;
    "dev/words.js": JS_CONTENT_TYPE;
    "dev/network.js": JS_CONTENT_TYPE;
    "dev/picture.js": JS_CONTENT_TYPE;
    "dev/clients.js": JS_CONTENT_TYPE;
    "dev/faults.js": JS_CONTENT_TYPE;
    "dev/timeline.js": JS_CONTENT_TYPE;
    "dev/workbench.js": JS_CONTENT_TYPE;
    "dev/player.js": JS_CONTENT_TYPE;
    "dev/stage.js": JS_CONTENT_TYPE;
    "dev/learn.js": JS_CONTENT_TYPE;
    "dev/setup.js": JS_CONTENT_TYPE;
};

/// Returns a weak ETag, because the same file may also be sent compressed.
fn etag(asset: &Asset) -> HeaderValue {
    let tag = format!("W/\"{:016x}\"", xxh3_64(asset.text.as_bytes()));
    // Hexadecimal digits and quotes are always a valid header value.
    HeaderValue::from_str(&tag).unwrap_or(HeaderValue::from_static(""))
}

/// Serves the console's files. They are not part of the API, so OpenAPI does not describe them.
pub(super) fn routes() -> Router<Arc<ApiState>> {
    Router::new().route("/console/{name}", routing::get(serve_asset)).layer(CompressionLayer::new())
}

async fn serve_asset(
    Path(name): Path<String>,
    headers: HeaderMap,
    _: NoParameters,
) -> Result<Response, Problem> {
    Ok(asset_response(find_asset(&ASSETS[1..], &name)?, &headers))
}

/// Serves the extra files for `a3 dev` clusters.
pub(super) fn dev_routes() -> Router<Arc<ApiState>> {
    Router::new()
        .route("/console/dev/{name}", routing::get(serve_dev_asset))
        .layer(CompressionLayer::new())
}

async fn serve_dev_asset(
    Path(name): Path<String>,
    headers: HeaderMap,
    _: NoParameters,
) -> Result<Response, Problem> {
    Ok(asset_response(find_asset(DEV_ASSETS, &format!("dev/{name}"))?, &headers))
}

fn find_asset(assets: &'static [Asset], name: &str) -> Result<&'static Asset, Problem> {
    let found = assets.iter().find(|asset| asset.name == name);
    found.ok_or_else(|| Problem::new(Code::NoSuchPage, "console asset not found"))
}

/// Returns the console's HTML page.
pub(super) fn page_response(headers: &HeaderMap, is_dev_node: bool) -> Response {
    let mut response = asset_response(&ASSETS[0], headers);
    if is_dev_node
        && let Ok(policy) =
            CONTENT_SECURITY_POLICY_VALUE.replace("connect-src 'self'", DEV_CONNECT_SOURCES).parse()
    {
        response.headers_mut().insert(CONTENT_SECURITY_POLICY, policy);
    }
    response
}

fn asset_response(asset: &Asset, request_headers: &HeaderMap) -> Response {
    let etag = etag(asset);
    let lines = request_headers.get_all(IF_NONE_MATCH).iter().filter_map(|line| line.to_str().ok());
    let not_modified =
        lines.flat_map(|line| line.split(',')).any(|tag| etag_matches(tag.trim(), &etag));
    let mut response = if not_modified {
        StatusCode::NOT_MODIFIED.into_response()
    } else {
        asset.text.into_response()
    };

    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(asset.content_type));
    headers.insert(ETAG, etag);
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers
        .insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(CONTENT_SECURITY_POLICY_VALUE));
    headers.insert(REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    if asset.content_type == HTML_CONTENT_TYPE {
        headers.insert(VARY, HeaderValue::from_static("accept"));
    }
    response
}

/// Compares a tag from `If-None-Match` with the file's ETag, ignoring whether either one is weak.
fn etag_matches(tag: &str, etag: &HeaderValue) -> bool {
    let strip_weak = |tag: &str| tag.strip_prefix("W/").unwrap_or(tag).to_owned();
    tag == "*" || etag.to_str().is_ok_and(|etag| strip_weak(etag) == strip_weak(tag))
}

/// Whether a client prefers HTML to JSON, as browsers do.
pub(super) fn prefers_html(headers: &HeaderMap) -> bool {
    strictly_prefers(headers, "text/html", "application/json")
}

#[cfg(test)]
mod tests {
    use axum::http::header::ACCEPT;

    use super::*;

    /// Maximum size of all files together, uncompressed, in bytes.
    const BYTES_MAX: usize = 142_000;
    /// The same for the files of `a3 dev`.
    const DEV_BYTES_MAX: usize = 96_000;

    fn all_assets() -> impl Iterator<Item = &'static Asset> {
        ASSETS.iter().chain(DEV_ASSETS)
    }

    fn gets_page(line: &'static str) -> bool {
        let mut headers = HeaderMap::new();
        headers.insert(ACCEPT, HeaderValue::from_static(line));
        prefers_html(&headers)
    }

    #[test]
    fn browsers_get_the_page_and_programs_json() {
        assert!(gets_page(
            "text/html,application/xhtml+xml,application/xml;q=0.9,image/avif,*/*;q=0.8"
        ));
        assert!(gets_page("TEXT/HTML"));
        assert!(gets_page("application/json;q=0.5, text/html"));

        for accept in [
            "*/*",
            "application/json",
            "text/html;q=0",
            "application/json, text/html",
            "text/*",
            "text/html;q=x",
        ] {
            assert!(!gets_page(accept), "{accept}");
        }
        assert!(!prefers_html(&HeaderMap::new()));
    }

    #[test]
    fn console_files_stay_within_size_limit() {
        for (assets, limit) in [(ASSETS, BYTES_MAX), (DEV_ASSETS, DEV_BYTES_MAX)] {
            let bytes: usize = assets.iter().map(|asset| asset.text.len()).sum();
            assert!(bytes <= limit, "{bytes} of {limit} bytes");
        }
    }

    /// The files must not contain anything that the browser would block.
    #[test]
    fn console_files_obey_the_content_security_policy() {
        for asset in all_assets() {
            let urls = asset.text.split("://").count() - 1;
            let namespaces = asset.text.matches("http://www.w3.org/2000/svg").count();
            assert_eq!(urls, namespaces, "{}: a URL of another host", asset.name);

            for forbidden in [
                "innerHTML",
                "outerHTML",
                "insertAdjacentHTML",
                "document.write",
                "eval(",
                " style=",
                "onclick=",
            ] {
                assert!(!asset.text.contains(forbidden), "{}: {forbidden}", asset.name);
            }
        }
    }

    #[test]
    fn all_imported_console_files_are_served() {
        let served = |name: &str| ASSETS.iter().any(|asset| asset.name == name);
        for asset in ASSETS {
            let imports =
                asset.text.split("from \"./").skip(1).chain(asset.text.split("\"console/").skip(1));
            for name in imports.filter_map(|rest| rest.split('"').next()) {
                assert!(served(name), "{} imports {name}", asset.name);
            }
        }
    }

    #[test]
    fn all_files_that_dev_files_import_are_served() {
        let starts = [("from \"./", "dev/"), ("from \"../", ""), ("\"console/", "")];
        for (asset, (start, directory)) in DEV_ASSETS.iter().flat_map(|a| starts.map(|s| (a, s))) {
            for name in asset.text.split(start).skip(1).filter_map(|rest| rest.split('"').next()) {
                let name = format!("{directory}{name}");
                assert!(all_assets().any(|a| a.name == name), "{} imports {name}", asset.name);
            }
        }
    }

    #[test]
    fn console_modules_have_a_header() {
        for asset in all_assets().filter(|asset| asset.content_type == JS_CONTENT_TYPE) {
            assert!(asset.text.starts_with("/**\n * "), "{} has no header", asset.name);
        }
    }
}
