//! The mesh's hot path, which sends batches of requests and replies over long-lived gRPC streams.

pub(super) mod batcher;
pub(super) mod forwards;
pub(super) mod link;
pub(super) mod link_registry;
pub(super) mod peer;
pub(super) mod pending;
pub(super) mod replies;
pub(super) mod reply_queues;
pub(super) mod verdicts;
