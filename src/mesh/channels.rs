//! A pool of connections for calls, by address. A connection is opened at its first use and
//! reconnects when it is used again.
//!
//! Invariant: the calls in progress on one connection are limited in number and in bytes. A call
//! over the limit is rejected before any of it is sent. Otherwise it could wait inside HTTP/2 and
//! leave after its caller has timed out.

use std::collections::BTreeMap;
use std::sync::Arc;

use a3_ports::PeerError;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use super::context::MeshContext;
use super::endpoint::{self, STREAMS_MAX};
use super::progress::Progress;

/// At most [`channels_max`](super::Options::channels_max) connections. A new one replaces the least
/// recently used one.
#[derive(Default)]
pub(super) struct Channels(Mutex<OpenChannels>);

#[derive(Default)]
struct OpenChannels {
    by_address: BTreeMap<String, (u64, PooledChannel)>,
    /// Counts uses, to find the least recently used connection.
    uses: u64,
}

/// One connection, and its limits for calls.
#[derive(Clone)]
pub(super) struct PooledChannel {
    pub(super) channel: Channel,
    pub(super) progress: Progress,
    limits: Arc<ChannelLimits>,
}

struct ChannelLimits {
    calls: Semaphore,
    bytes: Semaphore,
    bytes_max: usize,
}

impl Channels {
    /// Returns the connection to an address. This sends nothing. A connection that leaves the pool
    /// stays open until its last call ends.
    ///
    /// # Errors
    /// [`PeerError::Unreachable`] if the address is invalid.
    pub(super) fn to(
        &self,
        address: &str,
        shared: &MeshContext,
    ) -> Result<PooledChannel, PeerError> {
        let mut open = self.0.lock();
        open.uses += 1;
        let now = open.uses;
        if let Some((used, pooled)) = open.by_address.get_mut(address) {
            *used = now;
            return Ok(pooled.clone());
        }
        let options = &shared.options;
        let progress = Progress::default();
        let channel =
            endpoint::endpoint(address, options, &shared.spawn, CancellationToken::new())?
                .connect_with_connector_lazy(endpoint::connector(options, None, progress.clone()));
        let bytes_max = options.bytes_in_flight_max.min(Semaphore::MAX_PERMITS);
        let limits = ChannelLimits {
            calls: Semaphore::new(STREAMS_MAX as usize),
            bytes: Semaphore::new(bytes_max),
            bytes_max,
        };
        let pooled = PooledChannel { channel, progress, limits: Arc::new(limits) };
        if open.by_address.len() >= options.channels_max {
            let oldest = open
                .by_address
                .iter()
                .min_by_key(|(_, (used, _))| *used)
                .map(|(address, _)| address.clone());
            oldest.map(|address| open.by_address.remove(&address));
        }
        open.by_address.insert(address.to_owned(), (now, pooled.clone()));
        Ok(pooled)
    }
}

impl PooledChannel {
    /// Reserves capacity for a call of `bytes` until the permits are dropped. A single call always
    /// fits.
    ///
    /// # Errors
    /// [`PeerError::Overloaded`] if the connection is at its limit. Nothing was sent.
    pub(super) fn reserve(&self, bytes: usize) -> Result<[SemaphorePermit<'_>; 2], PeerError> {
        let limits = &*self.limits;
        // No message is longer than 4 GiB.
        let bytes = u32::try_from(bytes.min(limits.bytes_max)).unwrap_or(u32::MAX);
        match (limits.calls.try_acquire(), limits.bytes.try_acquire_many(bytes)) {
            (Ok(call), Ok(bytes)) => Ok([call, bytes]),
            _ => Err(PeerError::Overloaded),
        }
    }
}
