//! Restricts the requests that web pages may send to a node.
//!
//! A page from another site cannot read a response unless its origin is in CORS_ORIGINS. Without
//! these rules, however, it could still write, start expensive reads and hold streams open.
//!
//! Browsers identify the page in the `Origin` and `Sec-Fetch-*` headers, although they send the
//! latter only over TLS or to localhost. Other clients send neither.

use axum::http::header::{
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ORIGIN, REFERER, USER_AGENT, VARY,
};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Request};
use percent_encoding::percent_decode_str;

use super::hosts::request_authority;
use crate::http::request::key::raw_key;
use crate::http::response::EXPOSED_HEADERS;

static SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
static SEC_FETCH_DEST: HeaderName = HeaderName::from_static("sec-fetch-dest");

/// The `Sec-Fetch-Dest` values indicating that the browser will use the response as a script or
/// style sheet.
const SCRIPT_AND_STYLE_DESTINATIONS: &[&[u8]] = &[
    b"script",
    b"style",
    b"worker",
    b"sharedworker",
    b"serviceworker",
    b"audioworklet",
    b"paintworklet",
    b"xslt",
];

/// Whether a method is safe in the HTTP sense, meaning that it does not change anything.
pub(in crate::http) fn is_safe_method(method: &Method) -> bool {
    matches!(*method, Method::GET | Method::HEAD | Method::OPTIONS | Method::TRACE)
        || method == "PROPFIND"
}

pub(super) fn is_browser(headers: &HeaderMap) -> bool {
    let agent = headers.get(USER_AGENT).map_or(&[][..], HeaderValue::as_bytes);
    headers.contains_key(&SEC_FETCH_SITE)
        || headers.contains_key(ORIGIN)
        || agent.starts_with(b"Mozilla/")
}

/// Whether the headers show that a browser sent the request on behalf of another origin.
pub(in crate::http) fn is_from_other_site<B>(request: &Request<B>) -> bool {
    let headers = request.headers();
    match (headers.get(&SEC_FETCH_SITE), headers.get(ORIGIN).or(headers.get(REFERER))) {
        (Some(site), _) => !matches!(site.as_bytes(), b"same-origin" | b"none"),
        (None, page) => page.is_some_and(|page| !is_own_origin(page, request_authority(request))),
    }
}

/// Whether a page may send this request, given the origins that are `allowed` by CORS_ORIGINS.
pub(in crate::http) fn is_allowed<B>(request: &Request<B>, allowed: &[HeaderValue]) -> bool {
    let headers = request.headers();
    let origin = headers.get(ORIGIN);
    let is_from_page = origin.is_some() || headers.contains_key(&SEC_FETCH_SITE);
    if !is_from_page || origin.is_some_and(|origin| allowed.contains(origin)) {
        return true;
    }

    let dest = headers.get(&SEC_FETCH_DEST).map(HeaderValue::as_bytes);
    let is_value = raw_key(request.uri().path()).is_some_and(|key| !key.is_empty());
    if !is_from_other_site(request) {
        // Do not let our own pages load a stored value as code. Values are served from the same
        // origin as the console, so the console's content security policy would allow that.
        return !(is_value
            && dest.is_some_and(|dest| SCRIPT_AND_STYLE_DESTINATIONS.contains(&dest)));
    }

    let query = percent_decode_str(request.uri().query().unwrap_or_default()).decode_utf8_lossy();
    let is_cheap =
        matches!(request.uri().path(), "/livez" | "/readyz" | "/metrics" | "/cluster/health")
            || (is_value && !query.contains("wait="));
    // Two more cases are harmless: a user following a link to this node, and a CORS preflight,
    // which only asks for permission.
    let is_navigation = dest == Some(b"document");
    let is_preflight = request.method() == Method::OPTIONS;
    let is_harmless_read = is_cheap || is_navigation || may_be_own_script(request);
    is_preflight || (is_safe_method(request.method()) && is_harmless_read)
}

/// Whether the console or Swagger UI may be loading one of its own files through a proxy.
///
/// Browsers send `Origin` when they load a module. Over plain HTTP they send no `Sec-Fetch-Site`,
/// so if the proxy has replaced `Host`, our own page looks like another site. These files are
/// public, and any site can already request them without `Origin`.
fn may_be_own_script<B>(request: &Request<B>) -> bool {
    let path = request.uri().path();
    let is_static_file = path.starts_with("/console/") || path.starts_with("/swagger-ui/");
    is_static_file && !request.headers().contains_key(&SEC_FETCH_SITE)
}

/// Returns the origin of a request, if CORS_ORIGINS lists it.
pub(super) fn listed_origin<'a>(
    headers: &HeaderMap,
    allowed: &'a [HeaderValue],
) -> Option<&'a HeaderValue> {
    allowed.iter().find(|allowed| headers.get(ORIGIN) == Some(allowed))
}

/// Adds CORS headers to a response that the middleware produced, such as a 401. Responses from
/// handlers have already received them from the router.
pub(super) fn allow_origin(origin: &HeaderValue, headers: &mut HeaderMap) {
    if headers.contains_key(ACCESS_CONTROL_ALLOW_ORIGIN) {
        return;
    }

    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
    headers.append(VARY, ORIGIN.into());
    let names: Vec<_> = EXPOSED_HEADERS.iter().map(HeaderName::as_str).collect();
    if let Ok(names) = HeaderValue::try_from(names.join(",")) {
        headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, names);
    }
}

fn is_own_origin(origin: &HeaderValue, authority: Option<&str>) -> bool {
    let origin = origin.as_bytes();
    let host = origin.strip_prefix(b"http://").or_else(|| origin.strip_prefix(b"https://"));
    // The value may come from `Referer`, which also includes a path.
    let host = host.and_then(|host| host.split(|byte| *byte == b'/').next());
    host.zip(authority).is_some_and(|(host, own)| host.eq_ignore_ascii_case(own.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allows(method: &str, path: &str, headers: &[(&str, &str)]) -> bool {
        let request = Request::builder().method(method).uri(path).header("host", "a:8001");
        let request =
            headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        is_allowed(&request.body(()).unwrap(), &[HeaderValue::from_static("https://ok.example")])
    }

    #[test]
    fn cross_site_writes_costly_reads_and_streams_are_rejected() {
        let cases: [(&[(&str, &str)], bool); 9] = [
            (&[], true),
            (&[("sec-fetch-site", "same-origin"), ("origin", "http://a:8001")], true),
            (&[("sec-fetch-site", "none")], true),
            (&[("sec-fetch-site", "cross-site"), ("origin", "https://evil.example")], false),
            (&[("sec-fetch-site", "same-site"), ("origin", "http://a:3000")], false),
            (&[("sec-fetch-site", "cross-site"), ("origin", "https://ok.example")], true),
            (&[("origin", "http://A:8001")], true),
            (&[("origin", "null")], false),
            (&[("origin", "http://a:8002")], false),
        ];
        let costly = [
            "/export",
            "/watch",
            "/kv",
            "/kv/",
            "/kv/a?wait=60s",
            "/kv/a?%77ait=60s",
            "/cluster/events",
        ];

        for (headers, allowed) in cases {
            for method in ["PUT", "DELETE", "POST", "PATCH"] {
                assert_eq!(allows(method, "/kv/a", headers), allowed, "{method} {headers:?}");
            }
            for path in costly {
                assert_eq!(allows("GET", path, headers), allowed, "{path} {headers:?}");
                assert!(allows("OPTIONS", path, headers), "a preflight");
            }
            for path in ["/kv/a", "/kv/a?consistency=one", "/livez", "/metrics"] {
                assert!(allows("GET", path, headers), "{path} {headers:?}");
            }
        }
    }

    #[test]
    fn cross_site_links_are_allowed_and_frames_rejected() {
        let to = |dest| {
            allows("GET", "/cluster", &[("sec-fetch-site", "cross-site"), ("sec-fetch-dest", dest)])
        };
        assert_eq!(
            ["document", "iframe", "embed", "image", "empty"].map(to),
            [true, false, false, false, false]
        );

        let form =
            [("sec-fetch-site", "cross-site"), ("sec-fetch-dest", "document"), ("origin", "null")];
        assert!(!allows("POST", "/backup", &form));
    }

    #[test]
    fn own_scripts_load_through_a_proxy_that_replaces_the_host() {
        let proxied = [("origin", "http://proxy.example")];
        let other_site = [("origin", "https://evil.example"), ("sec-fetch-site", "cross-site")];

        for path in ["/console/app.js", "/console/dev/views.js", "/swagger-ui/start.js"] {
            assert!(allows("GET", path, &proxied), "{path}");
            assert!(!allows("POST", path, &proxied), "{path}");
            assert!(!allows("GET", path, &other_site), "{path}");
        }
        for path in ["/", "/openapi.json", "/export", "/cluster/events"] {
            assert!(!allows("GET", path, &proxied), "{path}");
        }
    }

    #[test]
    fn stored_values_cannot_run_as_same_origin_scripts() {
        let may_load = |site, dest| {
            allows("GET", "/kv/a.js", &[("sec-fetch-site", site), ("sec-fetch-dest", dest)])
        };

        for dest in ["script", "style", "worker", "serviceworker"] {
            assert!(!may_load("same-origin", dest), "{dest}");
            assert!(
                may_load("cross-site", dest),
                "{dest}: pages of other sites may run any script"
            );
        }
        assert!(may_load("same-origin", "empty"));
        assert!(may_load("same-origin", "image"));
        assert!(may_load("none", "document"));

        let own = [("sec-fetch-site", "same-origin"), ("sec-fetch-dest", "script")];
        assert!(allows("GET", "/console/app.js", &own));
    }
}
