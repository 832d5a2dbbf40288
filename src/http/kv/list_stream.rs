//! All pages of a listing as one stream of lines, for `/kv` and `/export`.
//!
//! Invariants:
//! - Each page is one call of the node. While a client reads slowly, only the page that is being
//!   sent is in memory.
//! - A client can recognize an incomplete stream. The last line confirms the end or contains the
//!   error. A format without such a line closes the connection before the end of the response.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use a3_node::Node;
use a3_node::listing::{KeyPage, ListRequest};
use axum::body::Body;
use axum::http::header::{CONTENT_TYPE, VARY};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use tokio::time::{Instant, sleep};

use super::admission::LARGE_WAIT;
use super::list_documents::write_line;
use super::list_pages::PageReader;
use crate::http::ApiState;
use crate::http::problem::{Code, Problem};
use crate::http::request::shares::{Requester, Share};
use crate::http::response::budget::ResponseMemory;
use crate::http::server::middleware::RequestName;
use crate::rest::records::ErrorLine;

/// Maximum number of concurrent streams. More requests get a 503.
pub(in crate::http) const STREAMS_MAX: usize = 64;
/// The pause between two attempts to read a page.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Converts pages to lines.
pub(in crate::http) trait PageWriter: Send + Sync + 'static {
    /// # Errors
    /// If the format cannot represent the page. The stream then ends.
    fn write_page(&mut self, page: &KeyPage, lines: &mut Vec<u8>) -> Result<(), Problem>;

    /// Whether the stream ends now, although there are more pages.
    fn is_full(&self) -> bool {
        false
    }

    /// Adds the line that confirms the end.
    fn write_end(&self, lines: &mut Vec<u8>);

    /// Adds the line that contains the error.
    ///
    /// # Errors
    /// If the connection must be closed early instead.
    fn write_failure(&self, problem: &Problem, id: &str, lines: &mut Vec<u8>) -> io::Result<()> {
        write_line(&ErrorLine { error: problem.shown(Some(id)).into() }, lines);
        Ok(())
    }
}

/// How long a stream waits for its pages.
pub(in crate::http) struct PageTimeouts {
    /// The timeout of a page. The page has the keys that are listed by then.
    pub(in crate::http) page: Duration,
    /// How long a failed page is retried after the response has begun.
    pub(in crate::http) retry: Duration,
}

struct RemainingPages<W> {
    reader: PageReader,
    retry: Duration,
    writer: W,
    /// The id of the request, for a problem in the last line.
    name: RequestName,
    _permit: Share,
}

/// Streams all pages. The first page is read before the response begins, so that its error can set
/// the status.
pub(in crate::http) async fn stream_pages(
    api: &Arc<ApiState>,
    client: &Requester,
    request: ListRequest,
    timeouts: PageTimeouts,
    content_type: &'static str,
    writer: impl PageWriter,
) -> Result<Response, Problem> {
    let permit = api.listings.try_take(client, 1);
    let permit = permit.ok_or_else(|| {
        Problem::new(Code::Overloaded, "too many exports and listing streams are open")
    })?;
    let (name, PageTimeouts { page: timeout, retry }) = (RequestName::default(), timeouts);
    let reader = PageReader { api: Arc::clone(api), client: client.clone(), request, timeout };
    let first = reader.read(LARGE_WAIT).await?;
    let pages = RemainingPages { reader, retry, writer, name: name.clone(), _permit: permit };
    let parts = stream::unfold(Some((pages, Some(first))), |state| async {
        let (mut pages, page) = state?;
        let (mut lines, mut memory) = Default::default();
        let has_more = pages.next(page, &mut lines, &mut memory).await;
        let rest = matches!(has_more, Ok(true)).then_some((pages, None));
        Some((has_more.map(|_| memory.attach(lines.into())), rest))
    });
    // The compression layer keeps a part until it gets the next one, which may need the same
    // memory.
    let parts = parts.flat_map(|part| stream::iter([part, Ok(Bytes::new())]));
    let headers = [(CONTENT_TYPE, content_type), (VARY, "accept")];
    // Fused, because the compression layer polls once more after the end.
    let mut response = (headers, Body::from_stream(parts.fuse())).into_response();
    response.extensions_mut().insert(name);
    Ok(response)
}

/// # Errors
/// If the node is stopping.
pub(in crate::http) fn check_running(node: &Node) -> Result<(), Problem> {
    if node.is_stopping() {
        return Err(Problem::new(Code::NotReady, "the node is stopping"));
    }
    Ok(())
}

impl<W: PageWriter> RemainingPages<W> {
    /// Adds the lines of the next page with any keys. Returns whether there are more pages.
    async fn next(
        &mut self,
        first: Option<(KeyPage, ResponseMemory)>,
        lines: &mut Vec<u8>,
        memory: &mut ResponseMemory,
    ) -> io::Result<bool> {
        let mut read = first.map(Ok);
        loop {
            let page = match read.take() {
                Some(page) => page,
                None => self.read_with_retries().await,
            };
            let written = page.and_then(|(page, taken)| {
                lines.reserve(taken.bytes);
                *memory = taken;
                self.writer.write_page(&page, lines)?;
                Ok(page.next.filter(|_| !self.writer.is_full()))
            });
            match written {
                Err(problem) => {
                    return self
                        .writer
                        .write_failure(&problem, self.name.get(), lines)
                        .map(|()| false);
                }
                Ok(None) => {
                    self.writer.write_end(lines);
                    return Ok(false);
                }
                Ok(Some(position)) => self.reader.request.from = position,
            }
            if !lines.is_empty() {
                return Ok(true);
            }
        }
    }

    async fn read_with_retries(&self) -> Result<(KeyPage, ResponseMemory), Problem> {
        let (node, deadline) = (&self.reader.api.node, Instant::now() + self.retry);
        loop {
            check_running(node)?;
            match self.reader.read(LARGE_WAIT).await {
                Err(_) if Instant::now() < deadline && !node.is_stopping() => {
                    sleep(RETRY_INTERVAL).await
                }
                read => return read,
            }
        }
    }
}
