//! Parses query parameters. Each must be known, valid and given at most once. Otherwise, the
//! response is a 400 that lists every offending parameter.

use std::borrow::Cow;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use percent_encoding::percent_decode_str;

use super::key::percent_decode;
use super::parameter::ParameterKind;
use crate::http::problem::{BadParameter, Problem};

/// Defines a handler's query parameters. Each row gives a parameter's name, type, kind and
/// description. The generated struct both parses the parameters and describes them for OpenAPI.
macro_rules! parameters {
    ($($(#[$doc:meta])* $Parameters:ident {
        $($name:ident: $type:ty = $kind:expr, $help:expr;)*
    })*) => {$(
        $(#[$doc])*
        #[derive(Debug)]
        struct $Parameters { $($name: Option<$type>,)* }

        impl $Parameters {
            /// Returns the valid parameters, and a query that holds the errors for the invalid
            /// ones. The caller may add more errors, and must then call `finish`.
            fn read(query: Option<&str>) -> (Self, $crate::http::request::query::Query<'_>) {
                let known = [$(stringify!($name)),*];
                let mut query = $crate::http::request::query::Query::new(query, &known);
                (Self { $($name: query.take(stringify!($name), &$kind),)* }, query)
            }
        }

        impl utoipa::IntoParams for $Parameters {
            fn into_params(
                _: impl Fn() -> Option<utoipa::openapi::path::ParameterIn>,
            ) -> Vec<utoipa::openapi::path::Parameter> {
                vec![$($kind.describe(stringify!($name), $help)),*]
            }
        }
    )*};
}
pub(in crate::http) use parameters;

/// The parameters of a query. The caller takes them one by one, and errors are collected.
#[derive(Debug, Default)]
pub(in crate::http) struct Query<'a> {
    parameters: Vec<(&'static str, Cow<'a, [u8]>)>,
    errors: Vec<BadParameter>,
}

impl<'a> Query<'a> {
    /// Parses a raw query string, recording an error for each unknown, repeated or undecodable
    /// parameter.
    pub(in crate::http) fn new(raw: Option<&'a str>, known: &[&'static str]) -> Self {
        let mut query = Self::default();
        for pair in raw.unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            query.add(name, value, known);
        }
        query
    }

    fn add(&mut self, name: &str, value: &'a str, known: &[&'static str]) {
        let known_name = form_decode(name)
            .and_then(|name| known.iter().find(|known| known.as_bytes() == name.as_ref()));
        let Some(&name) = known_name else {
            let reason = if known.is_empty() {
                "unknown; this endpoint takes no parameters".to_owned()
            } else {
                format!("unknown; the valid parameters are {}", known.join(", "))
            };
            return self.add_error(name, reason);
        };
        if self.has(name) {
            return self.add_error(name, "given more than once");
        }

        match form_decode(value) {
            Some(value) => self.parameters.push((name, value)),
            None => self.add_error(name, "contains invalid percent-encoding; encode % as %25"),
        }
    }

    /// Returns a parameter. It is an error if the parameter is invalid, or is required and missing.
    pub(in crate::http) fn take<T>(
        &mut self,
        name: &'static str,
        kind: &ParameterKind<T>,
    ) -> Option<T> {
        let Some((_, text)) = self.parameters.iter().find(|(given, _)| *given == name) else {
            if kind.required {
                self.add_error(name, "missing");
            }
            return None;
        };
        kind.read(text).map_err(|reason| self.add_error(name, reason)).ok()
    }

    /// Whether the parameter is present, even if its value is invalid.
    pub(in crate::http) fn has(&self, name: &str) -> bool {
        self.parameters.iter().any(|(given, _)| *given == name)
    }

    /// Accepts unknown parameters, such as the cache buster `v=2`, unless they look like a
    /// misspelling of one of the `reserved` names.
    pub(in crate::http) fn ignore_unknown_unless_similar_to(&mut self, reserved: &[&str]) {
        self.errors.retain(|error| {
            let name = percent_decode_str(&error.name).decode_utf8_lossy().to_ascii_lowercase();
            reserved.iter().any(|reserved| is_misspelling_of(&name, reserved))
        });
    }

    pub(in crate::http) fn add_error(&mut self, name: &str, reason: impl Into<String>) {
        // Report only the first error for each parameter.
        if !self.errors.iter().any(|error| error.name == name) {
            self.errors.push(BadParameter {
                name: name.chars().take(64).collect(),
                reason: reason.into(),
            });
        }
    }

    /// Fails with a problem that lists all invalid parameters, if there are any.
    pub(in crate::http) fn finish(self) -> Result<(), Problem> {
        if self.errors.is_empty() { Ok(()) } else { Err(Problem::bad_parameters(self.errors)) }
    }
}

/// Whether `name` is probably a misspelling of `reserved`. One typo is allowed for every four
/// characters of `reserved`. If `reserved` has at least eight characters, any name that contains it
/// also matches.
fn is_misspelling_of(name: &str, reserved: &str) -> bool {
    let typos_max = reserved.len() / 4;
    strsim::osa_distance(name, reserved) <= typos_max
        || (reserved.len() > 7 && name.contains(reserved))
}

/// Decodes text from an HTML form: `+` becomes a space, and the result is percent-decoded.
fn form_decode(raw: &str) -> Option<Cow<'_, [u8]>> {
    if !raw.contains('+') {
        return percent_decode(raw.as_bytes());
    }
    let spaced = raw.replace('+', " ");
    percent_decode(spaced.as_bytes()).map(|decoded| Cow::Owned(decoded.into_owned()))
}

/// An extractor for endpoints that take no query parameters. It rejects any request that has some.
pub(in crate::http) struct NoParameters;

impl<S: Sync> FromRequestParts<S> for NoParameters {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        Query::new(parts.uri.query(), &[]).finish().map(|()| Self)
    }
}

#[cfg(test)]
mod tests {
    use super::super::key::KEY;
    use super::super::parameter::{FLAG, LEVEL};
    use super::*;

    fn invalid_parameters(query: Query<'_>) -> Vec<String> {
        match query.finish() {
            Ok(()) => Vec::new(),
            Err(problem) => {
                let body: serde_json::Value = serde_json::from_slice(&problem.body("r")).unwrap();
                let listed = body["parameters"].as_array().unwrap();
                listed.iter().map(|p| p["name"].as_str().unwrap().to_owned()).collect()
            }
        }
    }

    #[test]
    fn each_invalid_parameter_is_listed_once() {
        let mut query = Query::new(Some("a=1&b=x&nope=1&a=2&a=3&c=%zz&=&"), &["a", "b", "c", "d"]);
        assert_eq!((query.take("b", &LEVEL), query.take("b", &FLAG)), (None, None));
        assert_eq!((query.take("c", &KEY), query.take("d", &KEY)), (None, None));
        assert_eq!(invalid_parameters(query), ["nope", "a", "c", "", "b", "d"]);
    }

    #[test]
    fn valid_query_is_accepted() {
        let mut query = Query::new(Some("key=a+b%2Bc%ff&verbose"), &["key", "verbose"]);
        assert_eq!(query.take("key", &KEY).unwrap(), &b"a b+c\xff"[..]);
        assert_eq!((query.take("verbose", &FLAG), query.take("absent", &FLAG)), (Some(true), None));
        assert!(query.finish().is_ok());
        assert!(Query::new(None, &[]).finish().is_ok());
        assert!(Query::new(Some(""), &[]).finish().is_ok());
    }
}
