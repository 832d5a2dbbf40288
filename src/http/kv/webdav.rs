//! `PROPFIND` (RFC 4918), which WebDAV clients such as sccache send before they write.
//!
//! Keys need no folders. So each path that ends with a slash is a folder that exists already.

use a3_types::{Content, Level, Record};
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};

use super::look_up;
use crate::http::Api;
use crate::http::problem::{Code, Problem};
use crate::http::request::key::key_of_path;
use crate::http::request::query::Query;
use crate::http::request::shares::Requester;
use crate::http::response::{http_date, no_value};

/// Returns all properties of a value or a folder, whichever the body asks for.
pub(in crate::http) async fn propfind(
    State(api): Api,
    request: Request,
) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    Query::new(parts.uri.query(), &[]).finish()?;
    api.bodies.read(body).await?;
    let (path, now_ms) = (parts.uri.path(), api.node.present_ms());
    if path.ends_with('/') {
        if path != "/kv/" {
            key_of_path(path)?;
        }
        if parts.headers.get("depth").is_none_or(|depth| depth != "0") {
            let detail = "a PROPFIND of a folder needs Depth: 0; GET /kv?prefix= lists its keys";
            return Err(Problem::new(Code::BadRequest, detail));
        }
        // Clients demand a date. The keys of a folder may have changed up to now.
        return Ok(multistatus(path, now_ms, "<resourcetype><collection/></resourcetype>"));
    }
    let key = key_of_path(path)?;
    let found = look_up(&api, &Requester::of(&parts.extensions), &key, Level::Quorum, None).await?;
    let Some(Record {
        version, written, content: Content::Value { bytes, content_type, .. }, ..
    }) = &found.record
    else {
        return Err(no_value(&key, found.record.as_ref()));
    };
    let kind = escaped(content_type.as_ref().map_or("application/octet-stream", |c| c.as_str()));
    let properties = format!(
        "<resourcetype/><getcontentlength>{}</getcontentlength>\
         <getcontenttype>{kind}</getcontenttype><getetag>\"{version}\"</getetag>",
        bytes.len()
    );
    Ok(multistatus(path, written.ms().min(now_ms), &properties))
}

fn multistatus(path: &str, modified_ms: u64, properties: &str) -> Response {
    let (path, modified) = (escaped(path), http_date(modified_ms));
    let body = format!(
        "<?xml version=\"1.0\" encoding=\"utf-8\"?>\n<multistatus xmlns=\"DAV:\"><response>\
         <href>{path}</href><propstat><prop><getlastmodified>{modified}</getlastmodified>\
         {properties}</prop><status>HTTP/1.1 200 OK</status></propstat></response></multistatus>\n"
    );
    (StatusCode::MULTI_STATUS, [(CONTENT_TYPE, "application/xml; charset=utf-8")], body)
        .into_response()
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}
