//! Reads the pages of listings and exports, and reserves memory for sending them.

use std::sync::Arc;
use std::time::Duration;

use a3_node::listing::{KeyPage, ListRequest, ListedKey};
use a3_protocol::peers::patience::Timeout;
use a3_types::limits::{VALUE_BYTES_CEILING, transfer_time};
use a3_types::text::{escaped_bytes_max, json_bytes_max};
use tokio::time::Instant;

use super::list_failure::listing_problem;
use crate::http::ApiState;
use crate::http::problem::Problem;
use crate::http::request::shares::Requester;
use crate::http::response::budget::{ResponseMemory, estimated_json_bytes};
use crate::http::response::failure;
use crate::http::response::operation::FailedOperation;

pub(super) struct PageReader {
    pub(super) api: Arc<ApiState>,
    pub(super) client: Requester,
    pub(super) request: ListRequest,
    /// The timeout for each page. When it expires, the keys found so far are returned.
    pub(super) timeout: Timeout,
}

impl PageReader {
    /// Reads the requested page, waiting at most `memory_timeout` for response memory.
    pub(super) async fn read(
        &self,
        memory_timeout: Duration,
    ) -> Result<(KeyPage, ResponseMemory), Problem> {
        let ApiState { node, response_budget: responses, .. } = &*self.api;
        let deadline = Instant::now() + memory_timeout;
        let read = || async {
            let page = node.list(self.request.clone(), self.timeout.starting_at(Instant::now()));
            page.await
                .map_err(|failure| listing_problem(failure, self.request.level, self.timeout, node))
        };

        let page = read().await?;
        let (mut page, memory) = responses
            .reserve_or_reread(&self.client, page, read, |page| self.page_bytes(page), deadline)
            .await?;

        // The page may end with a huge value that has not been fetched yet. Fetch it now that
        // memory is reserved.
        if self.request.values {
            let deadline =
                deadline.max(Instant::now() + self.timeout.duration + transfer_time(memory.bytes));
            let result =
                Box::pin(node.fetch_omitted_value(&mut page, self.request.level, deadline)).await;
            result.map_err(|error| failure::failure_problem(FailedOperation::Read, error, None))?;
        }
        Ok((page, memory))
    }

    /// Estimates the size of a page in JSON, including values that have not been fetched yet.
    fn page_bytes(&self, page: &KeyPage) -> usize {
        let prefixes = page.common_prefixes.iter().map(|prefix| estimated_json_bytes(prefix));
        page.items.iter().map(|item| self.item_bytes(item)).chain(prefixes).sum()
    }

    fn item_bytes(&self, item: &ListedKey) -> usize {
        let value_bytes = match &item.outline {
            Some(info) if self.request.values => match &info.value {
                Some(value) => json_bytes_max(value),
                None => escaped_bytes_max(VALUE_BYTES_CEILING.min(info.bytes as usize)),
            },
            _ => 0,
        };
        estimated_json_bytes(item.key.as_bytes()) + value_bytes
    }
}
