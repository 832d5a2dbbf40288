//! `PROPFIND` (RFC 4918), which WebDAV clients such as sccache send before they write.
//!
//! The store has no real directories, so we report any path that ends with a slash as an existing
//! directory.

use a3_types::{Content, Level, Record};
use axum::extract::{Request, State};
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};

use super::read::look_up;
use crate::http::Api;
use crate::http::problem::{Code, Problem};
use crate::http::request::key::key_from_path;
use crate::http::request::query::Query;
use crate::http::request::shares::Requester;
use crate::http::response::{http_date, last_modified_ms, no_value_problem};

/// Returns all properties of a value or a directory, regardless of which ones the body requests.
pub(in crate::http) async fn propfind(
    State(api): Api,
    request: Request,
) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    Query::new(parts.uri.query(), &[]).finish()?;
    api.body_budget.read(body).await?;

    let path = parts.uri.path();
    let now_ms = api.node.now_lower_bound_ms();
    if path.ends_with('/') {
        return describe_directory(path, &parts.headers, now_ms);
    }

    let key = key_from_path(path)?;
    let found =
        look_up(&api, &Requester::from_extensions(&parts.extensions), &key, Level::Quorum, None)
            .await?;
    let Some(Record {
        version, written, content: Content::Value { bytes, content_type, .. }, ..
    }) = &found.record
    else {
        return Err(no_value_problem(&key, found.record.as_ref()));
    };

    let content_type =
        escape_xml(content_type.as_ref().map_or("application/octet-stream", |c| c.as_str()));
    let properties = format!(
        "<resourcetype/><getcontentlength>{}</getcontentlength>\
         <getcontenttype>{content_type}</getcontenttype><getetag>\"{version}\"</getetag>",
        bytes.len()
    );
    Ok(multistatus(path, last_modified_ms(*written, now_ms), &properties))
}

fn describe_directory(path: &str, headers: &HeaderMap, now_ms: u64) -> Result<Response, Problem> {
    if path != "/kv/" {
        key_from_path(path)?;
    }
    if headers.get("depth").is_none_or(|depth| depth != "0") {
        let detail = "PROPFIND on a directory requires Depth: 0; use GET /kv?prefix= to list keys";
        return Err(Problem::new(Code::BadRequest, detail));
    }

    // Clients require a modification time. We do not track one for directories, so use the current
    // time.
    Ok(multistatus(path, now_ms, "<resourcetype><collection/></resourcetype>"))
}

fn multistatus(path: &str, modified_ms: u64, properties: &str) -> Response {
    let path = escape_xml(path);
    let modified = http_date(modified_ms);
    let body = format!(
        "<?xml version=\"1.0\" encoding=\"utf-8\"?>\n<multistatus xmlns=\"DAV:\"><response>\
         <href>{path}</href><propstat><prop><getlastmodified>{modified}</getlastmodified>\
         {properties}</prop><status>HTTP/1.1 200 OK</status></propstat></response></multistatus>\n"
    );
    (StatusCode::MULTI_STATUS, [(CONTENT_TYPE, "application/xml; charset=utf-8")], body)
        .into_response()
}

fn escape_xml(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}
