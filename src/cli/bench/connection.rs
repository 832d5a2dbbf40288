//! One keep-alive connection. It bypasses the CLI's client, whose pool and retries would cost CPU
//! time and hide errors.

use std::error::Error;
use std::io::{self, ErrorKind};

use http_body_util::BodyExt as _;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{ETAG, HeaderValue};
use hyper::{Request, Uri};
use tokio::task::JoinSet;
use tower::Service as _;

use super::requests::Body;
use crate::toolkit::client::connector::Connector;

#[derive(Debug)]
pub(super) struct Response {
    pub(super) status: u16,
    pub(super) etag: Option<HeaderValue>,
}

pub(super) struct Connection {
    sender: SendRequest<Body>,
    /// The task that reads and writes the socket. It is aborted on drop.
    _io_task: JoinSet<hyper::Result<()>>,
}

impl Connection {
    pub(super) async fn open(url: &str) -> io::Result<Self> {
        let uri: Uri = url.parse().map_err(io::Error::other)?;
        let stream = Connector::new().call(uri).await.map_err(|error| io_error_kind(&*error))?;
        let (sender, io) = http1::handshake(stream).await.map_err(exchange_error_kind)?;

        Ok(Self { sender, _io_task: JoinSet::from_iter([io]) })
    }

    /// Waits until the connection can take a request. Returns false if the server has closed it.
    pub(super) async fn is_ready(&mut self) -> bool {
        self.sender.ready().await.is_ok()
    }

    /// Sends a request and waits for the whole response, whose body is discarded.
    pub(super) async fn send(&mut self, request: Request<Body>) -> io::Result<Response> {
        let mut response = self.sender.send_request(request).await.map_err(exchange_error_kind)?;
        while let Some(frame) = response.frame().await {
            frame.map_err(exchange_error_kind)?;
        }

        // A clone would keep the connection's whole read buffer alive.
        let etag = response.headers().get(ETAG);
        let etag = etag.and_then(|etag| HeaderValue::from_bytes(etag.as_bytes()).ok());
        Ok(Response { status: response.status().as_u16(), etag })
    }
}

/// Classifies an error for the report, which groups errors by their kind.
fn exchange_error_kind(error: hyper::Error) -> ErrorKind {
    if error.is_parse() {
        ErrorKind::InvalidData
    } else if error.is_incomplete_message() || error.is_canceled() {
        ErrorKind::UnexpectedEof
    } else {
        io_error_kind(&error)
    }
}

fn io_error_kind(error: &dyn Error) -> ErrorKind {
    let cause = error.source().and_then(|cause| cause.downcast_ref::<io::Error>());
    cause.map_or(ErrorKind::Other, io::Error::kind)
}
