//! Rewrites the links in a response when a proxy serves the node under a path prefix.
//!
//! The proxy sends the prefix in `X-Forwarded-Prefix`.

use axum::http::header::{LINK, LOCATION};
use axum::http::{HeaderMap, HeaderName, HeaderValue};

static X_FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");

/// A path such as `/a3`, without a trailing slash.
#[derive(Debug)]
pub(super) struct ProxyPrefix(String);

impl ProxyPrefix {
    /// Reads `X-Forwarded-Prefix`. Returns `None` unless it is a plain path, because a prefix such
    /// as `//host` would make our links point to another host.
    pub(super) fn from_request(request: &HeaderMap) -> Option<Self> {
        let path = request.get(&X_FORWARDED_PREFIX)?.to_str().ok()?.trim_end_matches('/');
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~%:@".contains(&byte);
        let is_segment = |text: &str| !text.is_empty() && text.bytes().all(is_plain);
        path.strip_prefix('/')?.split('/').all(is_segment).then(|| Self(path.to_owned()))
    }

    pub(super) fn apply(&self, response: &mut HeaderMap) {
        for (name, opening) in [(LOCATION, ""), (LINK, "<")] {
            let rest = response.get(&name).and_then(|old| old.to_str().ok()?.strip_prefix(opening));
            if let Some(rest) = rest.filter(|rest| rest.starts_with('/'))
                && let Ok(value) = HeaderValue::try_from(format!("{opening}{}{rest}", self.0))
            {
                response.insert(name, value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn behind(prefix: &'static str, name: HeaderName, value: &'static str) -> HeaderValue {
        let request = [(X_FORWARDED_PREFIX.clone(), HeaderValue::from_static(prefix))];
        let mut response = HeaderMap::from_iter([(name.clone(), HeaderValue::from_static(value))]);
        if let Some(prefix) = ProxyPrefix::from_request(&HeaderMap::from_iter(request)) {
            prefix.apply(&mut response);
        }
        response[name].clone()
    }

    #[test]
    fn absolute_paths_get_the_prefix() {
        assert_eq!(behind("/a3/", LOCATION, "/operations/1"), "/a3/operations/1");
        assert_eq!(behind("/x/a3", LINK, "</kv?a>; rel=\"next\""), "</x/a3/kv?a>; rel=\"next\"");
        assert_eq!(behind("/a3", LOCATION, "swagger-ui/"), "swagger-ui/");
    }

    #[test]
    fn prefix_is_ignored_unless_it_is_a_plain_path() {
        for prefix in ["", "/", "a3", "//other", "/\\other", "http://other", "/a>, <b", "/a?b"] {
            assert_eq!(behind(prefix, LOCATION, "/kv"), "/kv", "{prefix}");
        }
    }
}
