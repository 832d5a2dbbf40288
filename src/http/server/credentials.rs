//! Extracts the access token from the `Authorization` header. It is sent either as a `Bearer` token
//! or, by tools that support nothing else, as the `Basic` password (RFC 7617).
//!
//! Browsers remember Basic credentials and send them automatically, even on behalf of other sites.
//! We therefore reject them in cross-site requests, and never prompt a browser for them.

use std::borrow::Cow;

use axum::http::Request;
use axum::http::header::AUTHORIZATION;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;

use super::sites::is_from_other_site;
use crate::http::problem::{Code, Problem};

/// # Errors
/// Fails with `needs-token` if the header is malformed, or uses Basic in a cross-site request.
pub(in crate::http) fn extract_token<B>(
    request: &Request<B>,
) -> Result<Option<Cow<'_, str>>, Problem> {
    let unauthorized = |detail| Problem::new(Code::NeedsToken, detail);
    let mut values = request.headers().get_all(AUTHORIZATION).iter();
    let Some(header) = values.next() else { return Ok(None) };
    if values.next().is_some() {
        return Err(unauthorized("the Authorization header appears more than once"));
    }

    let (scheme, text) =
        header.to_str().ok().and_then(|text| text.split_once(' ')).unwrap_or_default();
    if scheme.eq_ignore_ascii_case("bearer") {
        return Ok(Some(text.trim().into()));
    }

    let is_basic = scheme.eq_ignore_ascii_case("basic");
    let token = if is_basic { basic_auth_password(text.trim()) } else { None };
    match token {
        Some(_) if is_from_other_site(request) => Err(unauthorized(
            "Basic authentication is not allowed in a cross-site request (see Origin, Referer or \
             Sec-Fetch-Site); use Bearer",
        )),
        Some(token) => Ok(Some(token.into())),
        None => Err(unauthorized(
            "the Authorization header must be `Bearer` followed by an access token, or `Basic` \
             with the token as the password",
        )),
    }
}

fn basic_auth_password(credentials: &str) -> Option<String> {
    let decoded = BASE64_STANDARD.decode(credentials).ok()?;
    Some(String::from_utf8_lossy(&decoded).split_once(':')?.1.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(headers: &[(&str, &str)]) -> Result<Option<String>, Code> {
        let request = Request::builder().header("host", "a:1");
        let request = headers.iter().fold(request, |r, (n, v)| r.header(*n, *v)).body(()).unwrap();
        extract_token(&request).map(|token| token.map(Cow::into_owned)).map_err(|p| p.code())
    }

    #[test]
    fn header_has_exactly_one_token() {
        let of = |lines: &[&str]| {
            token(&lines.iter().map(|line| ("authorization", *line)).collect::<Vec<_>>())
        };

        assert_eq!(of(&[]), Ok(None));
        for line in ["Bearer b", "bearer b", "Basic YTpi"] {
            assert_eq!(of(&[line]), Ok(Some("b".into())), "{line}");
        }
        for bad in [&["Basic YQ=="][..], &["Digest YTpi"], &["b"], &["Bearer a", "Bearer a"], &[""]]
        {
            assert_eq!(of(bad), Err(Code::NeedsToken), "{bad:?}");
        }
    }

    #[test]
    fn basic_is_rejected_in_cross_site_requests() {
        for (page, is_accepted) in [
            (("sec-fetch-site", "same-origin"), true),
            (("sec-fetch-site", "none"), true),
            (("sec-fetch-site", "same-site"), false),
            (("origin", "https://a:1"), true),
            (("origin", "null"), false),
            (("referer", "https://a:1/console/"), true),
            (("referer", "https://b/a:1"), false),
        ] {
            let found = token(&[("authorization", "Basic YTpi"), page]);
            assert_eq!(found.is_ok(), is_accepted, "{page:?}");
        }
    }
}
