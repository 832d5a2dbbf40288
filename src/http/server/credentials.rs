//! Finds the access token in the headers of a request: after `Bearer`, or as the password of
//! `Basic` (RFC 7617) for programs that can send nothing else.
//!
//! Browsers remember Basic credentials and send them unasked, also for pages of other sites. So
//! they do not count there, and browsers are never asked for them.

use std::borrow::Cow;

use axum::http::Request;
use axum::http::header::AUTHORIZATION;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;

use super::sites::is_from_other_site;
use crate::http::problem::{Code, Problem};

/// # Errors
/// A problem of the kind `needs-token`, if the header is malformed or does not count.
pub(in crate::http) fn token_of<B>(request: &Request<B>) -> Result<Option<Cow<'_, str>>, Problem> {
    let malformed = |detail| Problem::new(Code::NeedsToken, detail);
    let mut given = request.headers().get_all(AUTHORIZATION).iter();
    let Some(header) = given.next() else { return Ok(None) };
    if given.next().is_some() {
        return Err(malformed("the header Authorization is given more than once"));
    }
    let (scheme, text) = header.to_str().ok().and_then(|t| t.split_once(' ')).unwrap_or_default();
    if scheme.eq_ignore_ascii_case("bearer") {
        return Ok(Some(text.trim().into()));
    }
    let is_basic = scheme.eq_ignore_ascii_case("basic");
    match password(text.trim()).filter(|_| is_basic) {
        Some(_) if is_from_other_site(request) => Err(malformed(
            "Basic does not count in a request from a page of another site (Origin, Referer or Sec-Fetch-Site); use Bearer",
        )),
        Some(token) => Ok(Some(token.into())),
        None => Err(malformed(
            "the header Authorization must be `Bearer` and an access token, or `Basic` with the token as the password",
        )),
    }
}

fn password(credentials: &str) -> Option<String> {
    let decoded = BASE64_STANDARD.decode(credentials).ok()?;
    Some(String::from_utf8_lossy(&decoded).split_once(':')?.1.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(headers: &[(&str, &str)]) -> Result<Option<String>, Code> {
        let request = Request::builder().header("host", "a:1");
        let request = headers.iter().fold(request, |r, (n, v)| r.header(*n, *v)).body(()).unwrap();
        token_of(&request).map(|token| token.map(Cow::into_owned)).map_err(|p| p.code())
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
    fn basic_does_not_count_for_other_sites() {
        for (page, counts) in [
            (("sec-fetch-site", "same-origin"), true),
            (("sec-fetch-site", "none"), true),
            (("sec-fetch-site", "same-site"), false),
            (("origin", "https://a:1"), true),
            (("origin", "null"), false),
            (("referer", "https://a:1/console/"), true),
            (("referer", "https://b/a:1"), false),
        ] {
            let found = token(&[("authorization", "Basic YTpi"), page]);
            assert_eq!(found.is_ok(), counts, "{page:?}");
        }
    }
}
