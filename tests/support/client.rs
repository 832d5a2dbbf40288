//! An HTTP/1.1 client for one node, with assertions on its responses.

use std::error::Error;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::header::HeaderMap;
use hyper::{Method, Request};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use serde_json::Value;

use super::transcript;

type Http = hyper_util::client::legacy::Client<HttpConnector, Full<Bytes>>;
type Headers<'a> = &'a [(&'a str, &'a str)];

#[derive(Clone)]
pub(crate) struct Client {
    http: Http,
    address: String,
}

impl Client {
    pub(crate) fn new(address: &str) -> Self {
        Self {
            http: hyper_util::client::legacy::Client::builder(TokioExecutor::new()).build_http(),
            address: address.to_owned(),
        }
    }

    /// Sends a request. The path is sent verbatim, without encoding or normalization.
    pub(crate) async fn request(
        &self,
        method: &str,
        path: &str,
        headers: Headers<'_>,
        body: impl Into<Bytes>,
    ) -> Response {
        self.try_request(method, path, headers, body).await.unwrap()
    }

    /// Like [`Self::request`], for a node that may be down.
    pub(crate) async fn try_request(
        &self,
        method: &str,
        path: &str,
        headers: Headers<'_>,
        body: impl Into<Bytes>,
    ) -> Result<Response, Box<dyn Error + Send + Sync>> {
        let method = Method::from_bytes(method.as_bytes()).unwrap();
        let request =
            Request::builder().method(&method).uri(format!("http://{}{path}", self.address));
        let request = headers.iter().fold(request, |r, (name, value)| r.header(*name, *value));

        let response = self.http.request(request.body(Full::new(body.into())).unwrap()).await?;
        let (parts, body) = response.into_parts();
        let body = body.collect().await?.to_bytes();

        transcript::record(
            &format!("{method} {path}: {} {:?}", parts.status, parts.headers),
            &body,
        );
        Ok(Response { status: parts.status.as_u16(), headers: parts.headers, body })
    }

    /// Sends a GET without reading the response body, so that the caller can stream it.
    pub(crate) async fn open(&self, path: &str, headers: Headers<'_>) -> hyper::Response<Incoming> {
        let request = Request::builder().uri(format!("http://{}{path}", self.address));
        let request = headers.iter().fold(request, |r, (name, value)| r.header(*name, *value));
        self.http.request(request.body(Full::default()).unwrap()).await.unwrap()
    }

    pub(crate) async fn get(&self, path: &str) -> Response {
        self.request("GET", path, &[], "").await
    }

    pub(crate) async fn put(&self, path: &str, body: impl Into<Bytes>) -> Response {
        self.request("PUT", path, &[], body).await
    }

    pub(crate) async fn post(&self, path: &str, body: impl Into<Bytes>) -> Response {
        self.request("POST", path, &[], body).await
    }

    pub(crate) async fn delete(&self, path: &str) -> Response {
        self.request("DELETE", path, &[], "").await
    }
}

#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) status: u16,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

impl Response {
    pub(crate) fn ok(&self) -> bool {
        (200..300).contains(&self.status)
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().unwrap())
    }

    /// Returns the body, which must be JSON.
    #[track_caller]
    pub(crate) fn json(&self) -> Value {
        assert_eq!(self.header("content-type"), Some("application/json"), "{self:?}");
        serde_json::from_slice(&self.body).unwrap()
    }

    /// Asserts that the response is a well-formed problem with this status and code, and returns
    /// its body.
    #[track_caller]
    pub(crate) fn problem(&self, status: u16, code: &str) -> Value {
        assert_eq!(
            (self.status, self.header("content-type")),
            (status, Some("application/problem+json")),
            "{self:?}"
        );

        let problem: Value = serde_json::from_slice(&self.body).unwrap();
        assert_eq!(problem["code"], code, "{problem}");
        assert_eq!(problem["status"], status, "{problem}");
        assert_eq!(problem["type"], format!("/problems/{code}"), "{problem}");
        assert_eq!(problem["request_id"].as_str(), self.header("x-request-id"), "{problem}");
        for field in ["title", "detail"] {
            assert!(
                problem[field].as_str().is_some_and(|text| !text.is_empty()),
                "{field}: {problem}"
            );
        }

        assert_eq!(self.header("retry-after").is_some(), status == 503, "{self:?}");
        problem
    }

    /// Asserts that the response is a receipt with this status and message, and returns its body.
    #[track_caller]
    pub(crate) fn receipt(&self, status: u16, message: &str) -> Value {
        assert_eq!(self.status, status, "{self:?}");
        let receipt = self.json();
        assert_eq!(
            (&receipt["ok"], &receipt["message"]),
            (&true.into(), &message.into()),
            "{receipt}"
        );

        let version = receipt["version"].as_str().unwrap();
        assert_eq!(self.header("a3-version"), Some(version), "{self:?}");
        assert_eq!(self.header("etag"), Some(format!("\"{version}\"").as_str()), "{self:?}");
        receipt
    }
}

/// Encodes every byte except letters and digits as `%XX`.
pub(crate) fn encoded(key: &[u8]) -> String {
    percent_encoding::percent_encode(key, percent_encoding::NON_ALPHANUMERIC).to_string()
}

/// Returns the names in a JSON list.
#[track_caller]
pub(crate) fn names(list: &Value) -> Vec<&str> {
    list.as_array().unwrap().iter().map(|name| name.as_str().unwrap()).collect()
}
