//! A pool of connections for unary calls, keyed by address. Connections are opened lazily, and a
//! broken one is reopened the next time it is used.
//!
//! Invariant: the calls in progress on one connection are limited in number and in bytes. A call
//! over the limit is rejected before any of it is sent. Otherwise it could queue inside HTTP/2 and
//! be sent after its caller has timed out.

use std::collections::BTreeMap;
use std::sync::Arc;

use a3_ports::PeerError;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use super::context::MeshContext;
use super::endpoint::{self, STREAMS_MAX};
use super::progress::ReceivedByteCounter;

/// Holds up to [`channels_max`](super::Options::channels_max) connections, and evicts the least
/// recently used one when it is full.
#[derive(Default)]
pub(super) struct ChannelPool(Mutex<OpenChannels>);

#[derive(Default)]
struct OpenChannels {
    by_address: BTreeMap<String, (u64, PooledChannel)>,
    /// A counter that is incremented on every lookup and serves as the timestamp for LRU eviction.
    lru_clock: u64,
}

impl OpenChannels {
    fn evict_least_recently_used(&mut self) {
        let oldest = self.by_address.iter().min_by_key(|(_, (last_used, _))| *last_used);
        if let Some(address) = oldest.map(|(address, _)| address.clone()) {
            self.by_address.remove(&address);
        }
    }
}

/// A pooled connection, along with the limits on its in-flight calls.
#[derive(Clone)]
pub(super) struct PooledChannel {
    pub(super) channel: Channel,
    pub(super) received_bytes: ReceivedByteCounter,
    limits: Arc<ChannelLimits>,
}

struct ChannelLimits {
    call_permits: Semaphore,
    byte_permits: Semaphore,
    bytes_max: usize,
}

impl ChannelPool {
    /// Returns the connection to an address, without performing any I/O. An evicted connection
    /// stays open until its last call finishes.
    ///
    /// # Errors
    /// Returns [`PeerError::Unreachable`] if the address is invalid.
    pub(super) fn get_or_create(
        &self,
        address: &str,
        shared: &MeshContext,
    ) -> Result<PooledChannel, PeerError> {
        let mut open = self.0.lock();
        open.lru_clock += 1;
        let now = open.lru_clock;
        if let Some((last_used, pooled)) = open.by_address.get_mut(address) {
            *last_used = now;
            return Ok(pooled.clone());
        }

        let pooled = PooledChannel::new(address, shared)?;
        if open.by_address.len() >= shared.options.channels_max {
            open.evict_least_recently_used();
        }
        open.by_address.insert(address.to_owned(), (now, pooled.clone()));
        Ok(pooled)
    }
}

impl PooledChannel {
    fn new(address: &str, shared: &MeshContext) -> Result<Self, PeerError> {
        let options = &shared.options;
        let received_bytes = ReceivedByteCounter::default();
        let channel =
            endpoint::endpoint(address, options, &shared.spawn, CancellationToken::new())?
                .connect_with_connector_lazy(endpoint::connector(
                    options,
                    None,
                    received_bytes.clone(),
                ));

        let bytes_max = options.bytes_in_flight_max.min(Semaphore::MAX_PERMITS);
        let limits = ChannelLimits {
            call_permits: Semaphore::new(STREAMS_MAX as usize),
            byte_permits: Semaphore::new(bytes_max),
            bytes_max,
        };
        Ok(Self { channel, received_bytes, limits: Arc::new(limits) })
    }

    /// Reserves capacity for a call of `bytes` until the permits are dropped. An idle connection
    /// accepts a call of any size.
    ///
    /// # Errors
    /// Returns [`PeerError::Overloaded`] if the connection is at its limit. Nothing was sent.
    pub(super) fn reserve(&self, bytes: usize) -> Result<[SemaphorePermit<'_>; 2], PeerError> {
        let limits = &*self.limits;
        // The count fits in a `u32`, because no message is longer than 4 GiB.
        let bytes = u32::try_from(bytes.min(limits.bytes_max)).unwrap_or(u32::MAX);
        match (limits.call_permits.try_acquire(), limits.byte_permits.try_acquire_many(bytes)) {
            (Ok(call), Ok(bytes)) => Ok([call, bytes]),
            _ => Err(PeerError::Overloaded),
        }
    }
}
