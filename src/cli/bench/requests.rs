//! Builds the benchmark's requests, for a3 or for etcd.

use a3_types::Level;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST, HeaderValue, IF_MATCH, IF_NONE_MATCH};
use hyper::http::request::Builder;
use hyper::{Method, Request, http};
use serde_json::json;

use crate::toolkit::client::host::split_path;
use crate::toolkit::client::key_path;

pub(super) type Body = Full<Bytes>;

/// The HTTP API of the store being benchmarked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TargetApi {
    A3,
    /// The JSON gateway of etcd 3.4 and later.
    Etcd,
}

#[derive(Clone, Debug)]
pub(super) enum Operation {
    Get,
    Put,
    /// A put that requires this ETag, or no value if it is `None`. Not implemented for etcd.
    PutIf(Option<HeaderValue>),
}

/// The properties that all requests of a run share.
#[derive(Debug)]
pub(super) struct RequestSpec {
    pub(super) api: TargetApi,
    pub(super) prefix: String,
    /// Random bytes. Each put replaces the first few, so that no write is a no-op.
    pub(super) value: Vec<u8>,
    /// `None` uses the server's default.
    pub(super) consistency: Option<Level>,
    pub(super) authorization: Option<HeaderValue>,
}

impl RequestSpec {
    /// Builds a request for the server at `url`. The value of a put begins with `salt`.
    pub(super) fn build(
        &self,
        url: &str,
        operation: Operation,
        key_number: u64,
        salt: u64,
    ) -> http::Result<Request<Body>> {
        let key = format!("{}{key_number:010}", self.prefix);
        match self.api {
            TargetApi::A3 => self.build_for_a3(url, operation, &key, salt),
            TargetApi::Etcd => self.build_for_etcd(url, &operation, &key, salt),
        }
    }

    fn build_for_a3(
        &self,
        url: &str,
        operation: Operation,
        key: &str,
        salt: u64,
    ) -> http::Result<Request<Body>> {
        let path = key_path(key.as_bytes());
        let mut request = match self.consistency {
            Some(level) => request_to(url, &format!("{path}?consistency={level}")),
            None => request_to(url, &path),
        };
        if let Some(authorization) = &self.authorization {
            request = request.header(AUTHORIZATION, authorization);
        }

        let request = match operation {
            Operation::Get => return request.body(Body::default()),
            Operation::Put => request,
            Operation::PutIf(Some(etag)) => request.header(IF_MATCH, etag),
            Operation::PutIf(None) => request.header(IF_NONE_MATCH, "*"),
        };
        request
            .method(Method::PUT)
            .header(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"))
            .body(self.salted_value(salt).into())
    }

    fn build_for_etcd(
        &self,
        url: &str,
        operation: &Operation,
        key: &str,
        salt: u64,
    ) -> http::Result<Request<Body>> {
        let key = BASE64_STANDARD.encode(key);
        let (path, document) = match operation {
            Operation::Get => {
                let is_serializable = self.consistency == Some(Level::One);
                ("/v3/kv/range", json!({ "key": key, "serializable": is_serializable }))
            }
            Operation::Put | Operation::PutIf(_) => {
                let value = BASE64_STANDARD.encode(self.salted_value(salt));
                ("/v3/kv/put", json!({ "key": key, "value": value }))
            }
        };

        request_to(url, path)
            .method(Method::POST)
            .header(CONTENT_TYPE, HeaderValue::from_static("application/json"))
            .body(document.to_string().into())
    }

    fn salted_value(&self, salt: u64) -> Vec<u8> {
        let mut value = self.value.clone();
        for (byte, salt_byte) in value.iter_mut().zip(salt.to_le_bytes()) {
            *byte = salt_byte;
        }
        value
    }
}

/// Begins a request for `path` below `url`, which may end with a proxy's path prefix.
fn request_to(url: &str, path: &str) -> Builder {
    let address = url.split_once("://").map_or(url, |(_scheme, address)| address);
    let (host, base_path) = split_path(address);
    Request::builder().uri([base_path, path].concat()).header(HOST, host)
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn spec(api: TargetApi, value: &[u8]) -> RequestSpec {
        RequestSpec {
            api,
            prefix: "a/".into(),
            value: value.to_vec(),
            consistency: Some(Level::One),
            authorization: None,
        }
    }

    fn body(request: Request<Body>) -> Bytes {
        request.into_body().into_inner().unwrap_or_default()
    }

    #[test]
    fn a3_request_names_the_key_below_the_proxy_path() {
        let get = spec(TargetApi::A3, b"").build("https://h:1/a3", Operation::Get, 42, 0).unwrap();

        assert_eq!(get.method(), Method::GET);
        assert_eq!(get.uri(), "/a3/kv/a/0000000042?consistency=one");
        assert_eq!(get.headers()[HOST], "h:1");
    }

    #[test]
    fn salt_changes_the_start_of_a_value_but_not_its_length() {
        let put = |value| {
            body(spec(TargetApi::A3, value).build("http://h", Operation::Put, 7, 1).unwrap())
        };

        assert_eq!(put(b"0123456789"), b"\x01\0\0\0\0\0\0\x0089"[..]);
        assert_eq!(put(b"01"), b"\x01\0"[..]);
        assert_eq!(put(b""), b""[..]);
    }

    #[test]
    fn conditional_put_requires_the_etag_or_no_value() {
        let spec = spec(TargetApi::A3, b"v");
        let put_if = |etag| spec.build("http://h", Operation::PutIf(etag), 7, 1).unwrap();
        let etag = HeaderValue::from_static("\"1-1-2\"");

        assert_eq!(put_if(Some(etag.clone())).headers()[IF_MATCH], etag);
        assert_eq!(put_if(None).headers()[IF_NONE_MATCH], "*");
    }

    #[test]
    fn etcd_requests_carry_key_and_value_in_base64() {
        let spec = spec(TargetApi::Etcd, b"v");
        let get = spec.build("http://h", Operation::Get, 42, 0).unwrap();
        let put = spec.build("http://h", Operation::Put, 42, 1).unwrap();
        let document = |request| serde_json::from_slice::<Value>(&body(request)).unwrap();
        let key = BASE64_STANDARD.encode("a/0000000042");

        assert_eq!(get.uri(), "/v3/kv/range");
        assert_eq!(document(get), json!({ "key": key, "serializable": true }));
        assert_eq!(put.uri(), "/v3/kv/put");
        assert_eq!(document(put), json!({ "key": key, "value": "AQ==" }));
    }
}
