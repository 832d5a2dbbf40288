//! Request templates. Each connection builds its requests once, and then patches only the key's
//! digits and a few bytes of the value before each send.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use rand::RngCore;

use super::super::client::key_path;
use super::wire::{ETAG_BYTES_MAX, Etag};
use crate::cli::client::host::split_path;

/// The number of decimal digits after a key's prefix. It is fixed, so that every request has the
/// same length.
const KEY_DIGITS: usize = 10;
/// How many bytes of the value change with each put, so that no write is a no-op. A multiple of
/// three keeps the base64 encoding aligned.
const SALT_BYTES: usize = 6;
/// The space reserved for a condition header. Shorter headers are padded with trailing spaces,
/// which HTTP ignores.
const CONDITION_HEADER_BYTES: usize = IF_MATCH.len() + ETAG_BYTES_MAX;
const IF_MATCH: &[u8] = b"If-Match: ";
const IF_ABSENT: &[u8] = b"If-None-Match: *";

/// The HTTP API of the store being benchmarked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TargetApi {
    A3,
    /// The JSON gateway of etcd 3.4 and later.
    Etcd,
}

/// The properties that all requests of a run share.
#[derive(Clone, Debug)]
pub(super) struct RequestSpec {
    pub(super) api: TargetApi,
    pub(super) prefix: String,
    pub(super) value_bytes: usize,
    /// `one`, `quorum`, `all` or `linearizable`. `None` uses the server's default.
    pub(super) consistency: Option<String>,
    /// The complete `Authorization` header line, or an empty string.
    pub(super) authorization_header: String,
}

/// The bytes of a request, with the positions of its key and value.
#[derive(Clone, Debug)]
pub(super) struct Template {
    api: TargetApi,
    prefix: Vec<u8>,
    bytes: Vec<u8>,
    key_offset: usize,
    /// Where the value starts in `bytes`. `None` for a read, or if the value is shorter than
    /// [`SALT_BYTES`].
    value_offset: Option<usize>,
    /// Where the condition header starts in `bytes`. Set only for conditional puts.
    condition_offset: Option<usize>,
}

impl Template {
    pub(super) fn get(spec: &RequestSpec, host: &str) -> Self {
        match spec.api {
            TargetApi::A3 => {
                let (host, base) = split_path(host);
                let query = spec.query_string();
                let authorization = &spec.authorization_header;

                let before_key = format!("GET {base}{}", key_path(spec.prefix.as_bytes()));
                let after_key = format!("{query} HTTP/1.1\r\nHost: {host}\r\n{authorization}\r\n");
                Self::new(spec, &before_key, &after_key, b"")
            }
            TargetApi::Etcd => {
                let serializable = spec.consistency.as_deref() == Some("one");
                let after_key = format!(r#"","serializable":{serializable}}}"#);
                Self::new(
                    spec,
                    &spec.etcd_request_prefix("/v3/kv/range", host, &after_key),
                    &after_key,
                    b"",
                )
            }
        }
    }

    pub(super) fn put(spec: &RequestSpec, host: &str, rng: &mut impl RngCore) -> Self {
        let value = spec.random_value(rng);
        match spec.api {
            TargetApi::A3 => Self::a3_put(spec, host, "", &value),
            TargetApi::Etcd => {
                let value = BASE64_STANDARD.encode(&value);
                let after_key = format!(r#"","value":"{value}"}}"#);
                let mut template = Self::new(
                    spec,
                    &spec.etcd_request_prefix("/v3/kv/put", host, &after_key),
                    &after_key,
                    b"",
                );

                // The request ends with the value and `"}`.
                let value_offset = template.bytes.len() - value.len() - 2;
                template.value_offset = (spec.value_bytes >= SALT_BYTES).then_some(value_offset);
                template
            }
        }
    }

    /// Builds the template for a conditional put. [`Self::fill_conditional`] fills in the condition
    /// before each send. This is not implemented for etcd.
    pub(super) fn put_if(spec: &RequestSpec, host: &str, rng: &mut impl RngCore) -> Self {
        let value = spec.random_value(rng);
        let line = format!("{}\r\n", " ".repeat(CONDITION_HEADER_BYTES));
        let mut template = Self::a3_put(spec, host, &line, &value);

        // The condition is the last header, so only a blank line and the value follow it.
        template.condition_offset = Some(template.bytes.len() - value.len() - 2 - line.len());
        template
    }

    /// Builds an a3 put. Each header in `extra_headers` must end with CRLF.
    fn a3_put(spec: &RequestSpec, host: &str, extra_headers: &str, value: &[u8]) -> Self {
        let (host, base) = split_path(host);
        let query = spec.query_string();
        let authorization = &spec.authorization_header;
        let length = value.len();

        let before_key = format!("PUT {base}{}", key_path(spec.prefix.as_bytes()));
        let after_key = format!(
            "{query} HTTP/1.1\r\n\
             Host: {host}\r\n\
             {authorization}\
             Content-Type: application/octet-stream\r\n\
             Content-Length: {length}\r\n\
             {extra_headers}\r\n"
        );
        Self::new(spec, &before_key, &after_key, value)
    }

    /// Concatenates `before_key`, the key, `after_key` and `value`.
    fn new(spec: &RequestSpec, before_key: &str, after_key: &str, value: &[u8]) -> Self {
        let bytes =
            [before_key.as_bytes(), spec.placeholder_key().as_bytes(), after_key.as_bytes(), value]
                .concat();
        Self {
            api: spec.api,
            prefix: spec.prefix.clone().into_bytes(),
            key_offset: before_key.len(),
            value_offset: (value.len() >= SALT_BYTES).then_some(bytes.len() - value.len()),
            condition_offset: None,
            bytes,
        }
    }

    /// Returns how many bytes the salt (the random start of each value) occupies in the request.
    fn encoded_salt_length(&self) -> usize {
        match self.api {
            TargetApi::A3 => SALT_BYTES,
            TargetApi::Etcd => SALT_BYTES / 3 * 4,
        }
    }

    /// Writes the key number into the request and returns the finished bytes. For a put, `salt`
    /// also replaces the first bytes of the value.
    pub(super) fn fill_in_key(&mut self, key: u64, salt: u64) -> &[u8] {
        let digits = key_digits(key);
        match self.api {
            TargetApi::A3 => {
                self.bytes[self.key_offset..self.key_offset + KEY_DIGITS].copy_from_slice(&digits)
            }
            TargetApi::Etcd => {
                let key = BASE64_STANDARD.encode([self.prefix.as_slice(), &digits].concat());
                self.bytes[self.key_offset..self.key_offset + key.len()]
                    .copy_from_slice(key.as_bytes());
            }
        }

        if let Some(offset) = self.value_offset {
            let salt = &salt.to_le_bytes()[..SALT_BYTES];
            let range = offset..offset + self.encoded_salt_length();
            match self.api {
                TargetApi::A3 => self.bytes[range].copy_from_slice(salt),
                TargetApi::Etcd => {
                    self.bytes[range].copy_from_slice(BASE64_STANDARD.encode(salt).as_bytes())
                }
            }
        }
        &self.bytes
    }

    /// Like [`Self::fill_in_key`], but requires the key to match `etag`, or to be absent if it is
    /// `None`.
    pub(super) fn fill_conditional(&mut self, key: u64, salt: u64, etag: Option<&Etag>) -> &[u8] {
        if let Some(offset) = self.condition_offset {
            let line = &mut self.bytes[offset..offset + CONDITION_HEADER_BYTES];
            let (name, value) = etag.map_or((IF_ABSENT, &b""[..]), |etag| (IF_MATCH, etag.bytes()));
            let length = name.len() + value.len();
            line[..name.len()].copy_from_slice(name);
            line[name.len()..length].copy_from_slice(value);
            line[length..].fill(b' ');
        }
        self.fill_in_key(key, salt)
    }
}

impl RequestSpec {
    fn random_value(&self, rng: &mut impl RngCore) -> Vec<u8> {
        let mut value = vec![0; self.value_bytes];
        rng.fill_bytes(&mut value);
        value
    }

    fn query_string(&self) -> String {
        self.consistency.as_ref().map(|level| format!("?consistency={level}")).unwrap_or_default()
    }

    /// Returns a placeholder key of the right length, for [`Template::fill_in_key`] to overwrite.
    fn placeholder_key(&self) -> String {
        let digits = "0".repeat(KEY_DIGITS);
        match self.api {
            TargetApi::A3 => digits,
            TargetApi::Etcd => BASE64_STANDARD.encode(format!("{}{digits}", self.prefix)),
        }
    }

    /// Returns the part of an etcd request that precedes the key. `after_key` is the rest of the
    /// body, and is used only to compute `Content-Length`.
    fn etcd_request_prefix(&self, path: &str, host: &str, after_key: &str) -> String {
        let before_key = r#"{"key":""#;
        let length = before_key.len() + self.placeholder_key().len() + after_key.len();
        format!(
            "POST {path} HTTP/1.1\r\n\
             Host: {host}\r\n\
             Content-Type: application/json\r\n\
             Content-Length: {length}\r\n\
             \r\n\
             {before_key}"
        )
    }
}

fn key_digits(mut number: u64) -> [u8; KEY_DIGITS] {
    let mut text = [b'0'; KEY_DIGITS];
    for digit in text.iter_mut().rev() {
        *digit = b'0' + (number % 10) as u8;
        number /= 10;
    }
    text
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;
    use rand::rngs::SmallRng;
    use serde_json::Value;

    use super::*;

    fn spec(api: TargetApi, consistency: Option<&str>, value_bytes: usize) -> RequestSpec {
        // The prefix looks like a key's digits, and contains a character that must be escaped.
        RequestSpec {
            api,
            prefix: "0000000000/".into(),
            value_bytes,
            consistency: consistency.map(str::to_owned),
            authorization_header: String::new(),
        }
    }

    fn rng() -> SmallRng {
        SmallRng::seed_from_u64(1)
    }

    fn split(request: &[u8]) -> (String, Vec<u8>) {
        let body_start = request.windows(4).position(|w| w == b"\r\n\r\n").unwrap() + 4;
        let (head, body) = request.split_at(body_start);
        (String::from_utf8(head.to_vec()).unwrap(), body.to_vec())
    }

    #[test]
    fn a3_requests_have_the_given_key_and_a_changing_value() {
        let mut get = Template::get(&spec(TargetApi::A3, Some("one"), 0), "h:1");
        let expected =
            "GET /kv/0000000000%2F0000000042?consistency=one HTTP/1.1\r\nHost: h:1\r\n\r\n";
        assert_eq!(get.fill_in_key(42, 0), expected.as_bytes());

        let mut put = Template::put(&spec(TargetApi::A3, None, 100), "h:1", &mut rng());
        let (head, value) = split(put.fill_in_key(7, 1));
        assert!(head.starts_with("PUT /kv/0000000000%2F0000000007 HTTP/1.1\r\n"));
        assert!(head.contains("Content-Length: 100\r\n"));
        assert_eq!(value.len(), 100);

        let (_, other) = split(put.fill_in_key(7, 2));
        assert_eq!(other.len(), 100);
        assert_ne!(value, other);
        assert_eq!(value[SALT_BYTES..], other[SALT_BYTES..]);
    }

    #[test]
    fn condition_is_filled_in_without_changing_the_length() {
        let longest = format!("\"{}\"", "e".repeat(ETAG_BYTES_MAX - 2));
        let mut put =
            Template::put_if(&spec(TargetApi::A3, Some("linearizable"), 100), "h:1", &mut rng());
        let length = put.bytes.len();

        for (etag, line) in [
            (Some(longest.as_str()), format!("If-Match: {longest}")),
            (None, "If-None-Match: *".to_owned()),
            (Some("\"1-1-2\""), "If-Match: \"1-1-2\"".to_owned()),
        ] {
            let etag = etag.map(|text| Etag::parse(text.as_bytes()).unwrap());
            let (head, value) = split(put.fill_conditional(7, 1, etag.as_ref()));

            assert!(
                head.starts_with(
                    "PUT /kv/0000000000%2F0000000007?consistency=linearizable HTTP/1.1\r\n"
                ),
                "{head}"
            );
            let conditions: Vec<&str> =
                head.lines().filter(|l| l.starts_with("If-")).map(str::trim_end).collect();
            assert_eq!(conditions, [line.as_str()]);
            assert_eq!(value.len(), 100);
            assert_eq!(head.len() + value.len(), length);
            assert!(head.contains("Content-Length: 100\r\n"), "{head}");
        }
    }

    #[test]
    fn etcd_requests_have_the_given_key_and_a_changing_value() {
        let mut get = Template::get(&spec(TargetApi::Etcd, Some("one"), 0), "h:1");
        let (head, body) = split(get.fill_in_key(42, 0));
        let body_length = format!("Content-Length: {}\r\n", body.len());
        assert!(head.starts_with("POST /v3/kv/range HTTP/1.1\r\n"));
        assert!(head.contains(&body_length));

        let body: Value = serde_json::from_slice(&body).unwrap();
        let key = BASE64_STANDARD.encode("0000000000/0000000042");
        assert_eq!(body, serde_json::json!({"key": key, "serializable": true}));

        let mut put = Template::put(&spec(TargetApi::Etcd, None, 100), "h:1", &mut rng());
        let values = [1, 2].map(|salt| {
            let (_, body) = split(put.fill_in_key(42, salt));
            let body: Value = serde_json::from_slice(&body).unwrap();
            assert_eq!(body["key"], key);
            BASE64_STANDARD.decode(body["value"].as_str().unwrap()).unwrap()
        });
        assert!(values.iter().all(|v| v.len() == 100));
        assert_ne!(values[0], values[1]);
        assert_eq!(values[0][SALT_BYTES..], values[1][SALT_BYTES..]);
    }

    #[test]
    fn short_values_have_the_requested_length() {
        for api in [TargetApi::A3, TargetApi::Etcd] {
            for length in 0..2 * SALT_BYTES {
                let spec = spec(api, None, length);
                let mut put = Template::put(&spec, "h", &mut rng());
                let before = put.bytes.len();
                assert_eq!(put.fill_in_key(1, u64::MAX).len(), before);

                let (_, body) = split(put.fill_in_key(1, 5));
                match api {
                    TargetApi::A3 => assert_eq!(body.len(), length),
                    TargetApi::Etcd => {
                        let body: Value = serde_json::from_slice(&body).unwrap();
                        let value =
                            BASE64_STANDARD.decode(body["value"].as_str().unwrap()).unwrap();
                        assert_eq!(value.len(), length);
                    }
                }
            }
        }
    }
}
