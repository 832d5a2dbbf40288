//! Streams all pages of a listing in a single response, for `/kv` and `/export`.
//!
//! Invariants:
//! - Pages are read on demand, so a slow client keeps only one page in memory.
//! - A client can always detect an incomplete stream, because the last line reports either success
//!   or an error. If the format has no such line, an error aborts the connection instead.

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

use super::admission::LARGE_TRANSFER_ADMISSION_TIMEOUT;
use super::list_documents::write_line;
use super::list_pages::PageReader;
use crate::http::ApiState;
use crate::http::problem::{Code, Problem};
use crate::http::request::shares::{Requester, Share};
use crate::http::response::budget::ResponseMemory;
use crate::http::server::middleware::RequestIdCell;
use crate::rest::records::ErrorLine;
use a3_protocol::peers::patience::Timeout;

/// Maximum number of concurrent streams. Any more are rejected with 503.
pub(in crate::http) const STREAMS_MAX: usize = 64;
/// The pause between two attempts to read a page.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Formats the pages of a listing as the lines of a streamed response.
pub(in crate::http) trait PageWriter: Send + Sync + 'static {
    /// Appends the lines for one page.
    ///
    /// # Errors
    /// Fails if the format cannot represent the page. The stream then ends.
    fn write_page(&mut self, page: &KeyPage, lines: &mut Vec<u8>) -> Result<(), Problem>;

    /// Whether to stop here even though there are more pages.
    fn is_full(&self) -> bool {
        false
    }

    /// Appends the line that marks the stream as complete.
    fn write_end(&self, lines: &mut Vec<u8>);

    /// Appends a final line that reports the error to the client.
    ///
    /// # Errors
    /// Fails if the format cannot report errors. The connection is then aborted instead.
    fn write_failure(&self, problem: &Problem, id: &str, lines: &mut Vec<u8>) -> io::Result<()> {
        write_line(&ErrorLine { error: problem.to_document(Some(id)).into() }, lines);
        Ok(())
    }
}

/// How long a stream waits for its pages.
pub(in crate::http) struct PageTimeouts {
    /// The timeout for each page. When it expires, the keys found so far are returned.
    pub(in crate::http) per_page: Timeout,
    /// How long a failed page is retried after the response has begun.
    pub(in crate::http) retry_window: Duration,
}

struct PageStreamState<W> {
    reader: PageReader,
    retry_timeout: Duration,
    writer: W,
    /// Included in the last line if the stream fails.
    request_id: RequestIdCell,
    _permit: Share,
}

/// Streams all pages. The first page is read before the response begins, so that an early failure
/// can still be reported with an HTTP error status.
pub(in crate::http) async fn stream_pages(
    api: &Arc<ApiState>,
    client: &Requester,
    request: ListRequest,
    timeouts: PageTimeouts,
    content_type: &'static str,
    writer: impl PageWriter,
) -> Result<Response, Problem> {
    let Some(permit) = api.listing_limit.try_take(client, 1) else {
        return Err(Problem::new(
            Code::Overloaded,
            "too many exports and listing streams are open",
        ));
    };
    let reader = PageReader {
        api: Arc::clone(api),
        client: client.clone(),
        request,
        timeout: timeouts.per_page,
    };
    let first_page = reader.read(LARGE_TRANSFER_ADMISSION_TIMEOUT).await?;

    let request_id = RequestIdCell::default();
    let pages = PageStreamState {
        reader,
        retry_timeout: timeouts.retry_window,
        writer,
        request_id: request_id.clone(),
        _permit: permit,
    };
    let chunks = stream::unfold(Some((pages, Some(first_page))), |state| async {
        let (mut pages, first_page) = state?;
        let mut lines = Vec::new();
        let mut memory = ResponseMemory::default();
        let has_more = pages.append_next_page(first_page, &mut lines, &mut memory).await;

        let next_state = matches!(has_more, Ok(true)).then_some((pages, None));
        Some((has_more.map(|_| memory.attach_to_bytes(lines.into())), next_state))
    });

    // Send an empty chunk after each page to avoid a deadlock. The compression layer holds on to a
    // chunk until the next one arrives, but reading the next page may require the memory that is
    // still reserved for the previous page.
    let chunks = chunks.flat_map(|chunk| stream::iter([chunk, Ok(Bytes::new())]));

    let headers = [(CONTENT_TYPE, content_type), (VARY, "accept")];
    // Fuse the stream, because the compression layer polls it once more after it has ended.
    let mut response = (headers, Body::from_stream(chunks.fuse())).into_response();
    response.extensions_mut().insert(request_id);
    Ok(response)
}

/// Fails with a `not-ready` problem if the node is stopping.
pub(in crate::http) fn check_running(node: &Node) -> Result<(), Problem> {
    if node.is_stopping() {
        return Err(Problem::new(Code::NotReady, "the node is stopping"));
    }
    Ok(())
}

impl<W: PageWriter> PageStreamState<W> {
    /// Appends the next nonempty page to `lines`. Returns whether more pages follow.
    async fn append_next_page(
        &mut self,
        mut first_page: Option<(KeyPage, ResponseMemory)>,
        lines: &mut Vec<u8>,
        memory: &mut ResponseMemory,
    ) -> io::Result<bool> {
        loop {
            let page = match first_page.take() {
                Some(page) => Ok(page),
                None => self.read_with_retries().await,
            };
            let next_position = page.and_then(|(page, page_memory)| {
                lines.reserve(page_memory.bytes);
                *memory = page_memory;
                self.writer.write_page(&page, lines)?;
                Ok(page.next)
            });

            match next_position {
                Ok(Some(position)) if !self.writer.is_full() => {
                    let range = &mut self.reader.request.range;
                    *range = range.rest_at(position);
                }
                Ok(_) => {
                    self.writer.write_end(lines);
                    return Ok(false);
                }
                Err(problem) => {
                    self.writer.write_failure(&problem, self.request_id.get(), lines)?;
                    return Ok(false);
                }
            }
            if !lines.is_empty() {
                return Ok(true);
            }
        }
    }

    async fn read_with_retries(&self) -> Result<(KeyPage, ResponseMemory), Problem> {
        let node = &self.reader.api.node;
        let deadline = Instant::now() + self.retry_timeout;

        loop {
            check_running(node)?;
            match self.reader.read(LARGE_TRANSFER_ADMISSION_TIMEOUT).await {
                Err(_) if Instant::now() < deadline && !node.is_stopping() => {
                    sleep(RETRY_INTERVAL).await
                }
                result => return result,
            }
        }
    }
}
