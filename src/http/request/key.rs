//! Parses the key of a request from the raw path.
//!
//! The key is everything after `/kv/`, percent-decoded exactly once. `/kv/a/b` and `/kv/a%2Fb` are
//! thus the same key, and `/kv/%2541` is the key `%41`. `.`, `..` and `//` have no special meaning,
//! so the path is used before any framework normalizes it.

use std::borrow::Cow;

use a3_types::{Key, KeyError};
use bytes::Bytes;
use utoipa::IntoParams;
use utoipa::openapi::path::{Parameter, ParameterIn};

use super::parameter::{ParameterKind, describe_parameter, string_schema, with_example};
use crate::http::problem::{Code, Problem};

/// Returns what follows `/kv/` or `/tfstate/` in a path.
pub(in crate::http) fn raw_key(path: &str) -> Option<&str> {
    path.strip_prefix("/kv/").or_else(|| path.strip_prefix("/tfstate/"))
}

/// A key as a query parameter. It is validated later by [`parse_key`], because invalid keys have
/// their own problem codes.
pub(in crate::http) const KEY: ParameterKind<Bytes> = ParameterKind::new(
    "a key",
    |bytes| Some(Bytes::copy_from_slice(bytes)),
    || with_example(string_schema().min_length(Some(1)), "name"),
)
.required();

/// The OpenAPI description of the `key` path parameter.
pub(in crate::http) struct KeyInPath;

impl IntoParams for KeyInPath {
    fn into_params(_: impl Fn() -> Option<ParameterIn>) -> Vec<Parameter> {
        let help = "The key: 1 to 1024 arbitrary bytes, percent-encoded.\n\nEverything after \
            `/kv/` is part of the key, so a slash can be sent as either `/` or `%2F`. The node \
            decodes the key once and does not normalize it. However, many HTTP clients remove `.` \
            and `..` path segments, even when the dots are encoded as `%2E`. To prevent this, \
            encode the adjacent slashes as `%2F`. If the entire key is `.` or `..`, use `POST \
            /batch`.";
        vec![describe_parameter(ParameterIn::Path, "key", true, (KEY.schema)(), help)]
    }
}

/// Extracts the key from a request path. Fails with `bad-key` or `key-too-long`.
pub(in crate::http) fn key_from_path(path: &str) -> Result<Key, Problem> {
    parse_key(Bytes::from(key_bytes(path)?.into_owned()))
}

/// Decodes the key in a path without enforcing the maximum length.
///
/// # Errors
/// Fails with `bad-key` if the path does not contain a valid key.
pub(in crate::http) fn key_bytes(path: &str) -> Result<Cow<'_, [u8]>, Problem> {
    let Some(raw) = raw_key(path) else {
        return Err(Problem::new(Code::BadKey, "the path does not begin with /kv/"));
    };
    if raw.is_empty() {
        return Err(Problem::new(
            Code::BadKey,
            "the key is empty; HTTP clients strip `.` and `..` from URLs, so use POST /batch for \
             those two keys",
        ));
    }

    percent_decode(raw.as_bytes()).ok_or_else(|| {
        Problem::new(Code::BadKey, "the key contains invalid percent-encoding; encode % as %25")
    })
}

/// Converts decoded bytes to a key. Fails with `bad-key` or `key-too-long`.
pub(in crate::http) fn parse_key(bytes: Bytes) -> Result<Key, Problem> {
    Key::new(bytes).map_err(|error| match error {
        KeyError::Empty => Problem::new(Code::BadKey, error.to_string()),
        KeyError::TooLong(_) => Problem::new(Code::KeyTooLong, error.to_string()),
    })
}

/// Removes one level of percent-encoding. Returns `None` if a `%` is not followed by two
/// hexadecimal digits.
pub(in crate::http) fn percent_decode(raw: &[u8]) -> Option<Cow<'_, [u8]>> {
    if !raw.contains(&b'%') {
        return Some(Cow::Borrowed(raw));
    }

    // The library would keep such a `%` as it is, and so guess which key the client meant.
    let starts_with_escape =
        |rest: &[u8]| rest.get(..2).is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit));
    let is_valid = raw.split(|byte| *byte == b'%').skip(1).all(starts_with_escape);

    is_valid.then(|| percent_encoding::percent_decode(raw).into())
}

#[cfg(test)]
mod tests {
    use a3_types::limits::KEY_BYTES_MAX;
    use proptest::prelude::*;

    use super::*;

    fn key(path: &str) -> Result<Vec<u8>, Code> {
        key_from_path(path).map(|k| k.as_bytes().to_vec()).map_err(|p| p.code())
    }

    #[test]
    fn key_is_percent_decoded_exactly_once() {
        assert_eq!(key("/kv/a/b"), Ok(b"a/b".to_vec()));
        assert_eq!(key("/kv/a%2Fb"), Ok(b"a/b".to_vec()));
        assert_eq!(key("/kv/a%2fb"), Ok(b"a/b".to_vec()));
        assert_eq!(key("/kv/%2541"), Ok(b"%41".to_vec()));
        assert_eq!(key("/kv/%ff%00"), Ok(vec![0xff, 0]));
        assert_eq!(key("/kv/a+b"), Ok(b"a+b".to_vec()));
        assert_eq!(key("/kv/%F0%9F%A6%80"), Ok("🦀".as_bytes().to_vec()));
    }

    #[test]
    fn dots_and_slashes_are_kept() {
        for raw in [".", "..", "/", "//", "a//b", "a/../b", "./a", "/", "a/"] {
            assert_eq!(key(&format!("/kv/{raw}")), Ok(raw.as_bytes().to_vec()));
        }
    }

    #[test]
    fn invalid_keys_are_rejected() {
        assert_eq!(key("/kv/"), Err(Code::BadKey));
        for bad in ["%", "%4", "%zz", "a%", "%4%41", "%+1", "% 1"] {
            assert_eq!(key(&format!("/kv/{bad}")), Err(Code::BadKey), "{bad}");
        }
        assert!(key(&format!("/kv/{}", "k".repeat(KEY_BYTES_MAX))).is_ok());
        assert_eq!(key(&format!("/kv/{}", "k".repeat(KEY_BYTES_MAX + 1))), Err(Code::KeyTooLong));
        assert!(key(&format!("/kv/{}", "%41".repeat(KEY_BYTES_MAX))).is_ok());
    }

    proptest! {
        #[test]
        fn percent_encoded_bytes_round_trip(bytes in prop::collection::vec(any::<u8>(), 1..64)) {
            let encoded: String = bytes.iter().map(|b| format!("%{b:02X}")).collect();
            prop_assert_eq!(key(&format!("/kv/{encoded}")), Ok(bytes));
        }
    }
}
