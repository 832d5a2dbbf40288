//! Reads the pages of listings and exports, each with the memory for its response.

use std::sync::Arc;
use std::time::Duration;

use a3_node::listing::{KeyPage, ListRequest, ListedKey};
use a3_types::limits::{VALUE_BYTES_CEILING, transfer_time};
use a3_types::text::{escaped_bytes_max, json_bytes_max};
use tokio::time::Instant;

use super::list_documents::problem_of;
use crate::http::ApiState;
use crate::http::problem::Problem;
use crate::http::request::shares::Requester;
use crate::http::response::budget::{ResponseMemory, document_bytes};
use crate::http::response::failure::{self, FailedOperation};

pub(super) struct PageReader {
    pub(super) api: Arc<ApiState>,
    pub(super) client: Requester,
    pub(super) request: ListRequest,
    /// The timeout of a page. The page has the keys that are listed by then.
    pub(super) timeout: Duration,
}

impl PageReader {
    /// Returns the page of the request. It waits for memory at most this long.
    pub(super) async fn read(&self, wait: Duration) -> Result<(KeyPage, ResponseMemory), Problem> {
        let (node, until) = (&self.api.node, Instant::now() + wait);
        let read = || async {
            node.list(self.request.clone(), Instant::now() + self.timeout).await.map_err(problem_of)
        };
        let bytes_of = |page: &KeyPage| {
            let prefixes = page.common_prefixes.iter().map(|prefix| document_bytes(prefix));
            page.items.iter().map(|item| self.bytes_of(item)).chain(prefixes).sum()
        };
        let (mut page, memory) =
            self.api.responses.fit(&self.client, (read().await?, read), bytes_of, until).await?;
        if self.request.values {
            let deadline = until.max(Instant::now() + self.timeout + transfer_time(memory.bytes));
            let completed = Box::pin(node.complete_page(&mut page, deadline)).await;
            completed.map_err(|why| failure::problem_of(FailedOperation::Read, why))?;
        }
        Ok((page, memory))
    }

    fn bytes_of(&self, item: &ListedKey) -> usize {
        let value = item.outline.as_ref().filter(|_| self.request.values).map_or(0, |info| {
            let announced = escaped_bytes_max(VALUE_BYTES_CEILING.min(info.bytes as usize));
            info.value.as_deref().map_or(announced, json_bytes_max)
        });
        document_bytes(item.key.as_bytes()) + value
    }
}
