//! Shares limited resources among clients: connections, requests, streams and memory.
//!
//! A single client may use an entire limit. Above the limit there is some *headroom*, from which
//! each client gets only a small allowance, so a greedy client cannot lock the others out. An
//! administrator gets that allowance even when the headroom is exhausted.
//!
//! A reserved amount is called a *share*. A *bulk* share, such as the memory for a huge value, can
//! overshoot the limit by more than the whole headroom. That must not block small requests, so when
//! we decide whether to grant an ordinary share, we count neither the overshoot nor the requesting
//! client's bulk shares.
//!
//! The headroom is an eighth of the limit, for clients that hold less than 1/32 of it. For bodies
//! and responses, it is at least 6 MiB if memory allows.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use a3_types::AccessTokenId;
use axum::extract::FromRequestParts;
use axum::http::Extensions;
use axum::http::request::Parts;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};

use crate::http::request::sender::{ConnectionAddresses, TokenHolder};

/// Dividing a limit by this number gives its headroom: the extra capacity above the limit, which is
/// kept for clients that are using very little.
const HEADROOM_DIVISOR: usize = 8;
/// Dividing the headroom (the extra capacity above a limit) by this number gives the amount that a
/// single client may use.
const PER_CLIENT_HEADROOM_DIVISOR: usize = 4;
/// The preferred minimum for the extra capacity above a memory limit. It is enough for a few
/// typical values.
const HEADROOM_BYTES: usize = 6 << 20;
/// How often a small request that is queued behind large transfers checks whether it can skip the
/// queue by using the extra capacity above the limit.
const HEADROOM_CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of requests that may wait for one limit. The connection limit is not enough,
/// because HTTP/2 multiplexes many requests over each connection.
const WAITERS_MAX: usize = 8192;

/// The client that is charged for a request, identified by its access token or else by its address.
#[derive(Clone, Debug, Default)]
pub(in crate::http) struct Requester {
    token_holder: Option<TokenHolder>,
    address: Option<IpAddr>,
    is_bulk: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::http) enum RequesterId {
    Token(AccessTokenId),
    Address(Option<IpAddr>),
}

impl Requester {
    pub(in crate::http) fn from_extensions(extensions: &Extensions) -> Self {
        let address = extensions.get::<ConnectionAddresses>().map(|addresses| addresses.client);
        Self { token_holder: TokenHolder::from_extensions(extensions), address, is_bulk: false }
    }

    pub(in crate::http) fn from_address(address: IpAddr) -> Self {
        Self { address: Some(address), ..Self::default() }
    }

    /// Returns a copy of this requester whose reservations are treated as bulk (very large),
    /// whatever their size. This is for large transfers that reserve memory a little at a time.
    pub(in crate::http) fn as_bulk(&self) -> Self {
        Self { is_bulk: true, ..self.clone() }
    }

    pub(in crate::http) fn name(&self) -> RequesterId {
        match &self.token_holder {
            Some(TokenHolder(token)) => RequesterId::Token(token.id.clone()),
            None => RequesterId::Address(self.address),
        }
    }

    fn is_admin(&self) -> bool {
        self.token_holder.as_ref().is_some_and(|TokenHolder(token)| token.grants.admin)
    }
}

impl<S: Sync> FromRequestParts<S> for Requester {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(Self::from_extensions(&parts.extensions))
    }
}

/// The key under which usage is tracked. Each client has one account for bulk (very large)
/// reservations, and one for all others.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct UsageAccount {
    client: RequesterId,
    is_bulk: bool,
}

/// A resource limit that all clients share. The reservation that reaches the limit may overshoot
/// it, so even an amount larger than the whole limit can be granted.
#[derive(Debug)]
pub(in crate::http) struct SharedLimit {
    max: usize,
    headroom: usize,
    used: AtomicUsize,
    /// How far bulk reservations have pushed `used` over the limit.
    amount_over_limit: AtomicUsize,
    /// How much each client has reserved. Reservations are only recorded while more than half of
    /// the limit is in use, so a lightly loaded node never has to lock this mutex.
    usage_by_client: Mutex<BTreeMap<UsageAccount, usize>>,
    waiter_count: AtomicUsize,
    /// Keeps waiters in FIFO order. Whoever holds this lock is served next.
    waiter_queue: tokio::sync::Mutex<()>,
    capacity_freed: Notify,
}

impl SharedLimit {
    pub(in crate::http) fn new(max: usize) -> Arc<Self> {
        Self::with_headroom(max, max.div_ceil(HEADROOM_DIVISOR))
    }

    pub(in crate::http) fn for_bytes(max: usize) -> Arc<Self> {
        Self::with_headroom(
            max,
            max.div_ceil(HEADROOM_DIVISOR).max(HEADROOM_BYTES.min(max / 4 * 3)),
        )
    }

    fn with_headroom(max: usize, headroom: usize) -> Arc<Self> {
        Arc::new(Self {
            max,
            headroom,
            used: AtomicUsize::new(0),
            amount_over_limit: AtomicUsize::new(0),
            usage_by_client: Mutex::default(),
            waiter_count: AtomicUsize::new(0),
            waiter_queue: tokio::sync::Mutex::default(),
            capacity_freed: Notify::new(),
        })
    }

    /// Whether a single reservation of this size could use up the extra capacity above the limit.
    pub(in crate::http) fn is_bulk(&self, amount: usize) -> bool {
        amount > self.headroom - self.headroom / PER_CLIENT_HEADROOM_DIVISOR
    }

    pub(in crate::http) fn used(&self) -> usize {
        self.used.load(Ordering::SeqCst)
    }

    pub(in crate::http) fn has_headroom(&self) -> bool {
        self.used() < self.max + self.headroom
    }

    /// Reserves `amount` for the client, or returns `None` if that would require waiting.
    pub(in crate::http) fn try_take(
        self: &Arc<Self>,
        client: &Requester,
        amount: usize,
    ) -> Option<Share> {
        let is_free = self.used() < self.max && self.waiter_count.load(Ordering::SeqCst) == 0;
        (is_free || self.fits_headroom(client, amount)).then(|| self.force_take(client, amount))
    }

    fn fits_headroom(&self, client: &Requester, amount: usize) -> bool {
        let usage = |is_bulk| {
            let account = UsageAccount { client: client.name(), is_bulk };
            self.usage_by_client.lock().get(&account).copied().unwrap_or(0)
        };

        let mut total_usage = self.used();
        let mut client_usage = usage(false);
        if client.is_bulk || self.is_bulk(amount) {
            client_usage += usage(true);
        } else {
            total_usage = total_usage.saturating_sub(self.amount_over_limit.load(Ordering::SeqCst));
        }

        let has_headroom = total_usage < self.max + self.headroom;
        let allowance = self.headroom.div_ceil(PER_CLIENT_HEADROOM_DIVISOR);
        (client.is_admin() || has_headroom) && client_usage < allowance
    }

    /// Waits until `amount` can be reserved. Returns `None` if the deadline passes or the queue is
    /// full.
    pub(in crate::http) async fn reserve(
        self: &Arc<Self>,
        client: &Requester,
        amount: usize,
        deadline: Instant,
    ) -> Option<Share> {
        if let Some(share) = self.try_take(client, amount) {
            return Some(share);
        }

        // Boxed to keep the future small for the requests that do not have to wait.
        Box::pin(timeout_at(deadline, self.wait_for_share(client, amount))).await.ok()?
    }

    /// Waits in the queue until `amount` can be reserved. Returns `None` if the queue is full.
    async fn wait_for_share(self: &Arc<Self>, client: &Requester, amount: usize) -> Option<Share> {
        let _waiter = Waiter::begin(&self.waiter_count)?;
        let wait_in_queue = async {
            let queue_guard = self.waiter_queue.lock().await;
            while self.used() >= self.max {
                self.capacity_freed.notified().await;
            }
            queue_guard
        };

        // A slow bulk transfer may keep usage above the limit for minutes. In that case, an
        // ordinary request may skip the queue as soon as it fits into the headroom.
        let is_behind_bulk = self.amount_over_limit.load(Ordering::SeqCst) > 0
            && !(client.is_bulk || self.is_bulk(amount));
        let wait_for_headroom = async {
            while !self.fits_headroom(client, amount) {
                sleep(HEADROOM_CHECK_INTERVAL).await;
            }
        };

        tokio::select! {
            biased;
            _queue_guard = wait_in_queue => Some(self.force_take(client, amount)),
            () = wait_for_headroom, if is_behind_bulk => Some(self.force_take(client, amount)),
        }
    }

    /// Reserves `amount` immediately, even if that exceeds the limit.
    pub(in crate::http) fn force_take(
        self: &Arc<Self>,
        client: &Requester,
        amount: usize,
    ) -> Share {
        let used = self.used.fetch_add(amount, Ordering::SeqCst) + amount;
        let is_bulk = client.is_bulk || self.is_bulk(amount);
        let amount_over_limit = if is_bulk { used.saturating_sub(self.max).min(amount) } else { 0 };
        self.amount_over_limit.fetch_add(amount_over_limit, Ordering::SeqCst);

        let is_tracked = used > self.max / 2 && amount > 0;
        let account = is_tracked.then(|| UsageAccount { client: client.name(), is_bulk });
        if let Some(account) = &account {
            *self.usage_by_client.lock().entry(account.clone()).or_default() += amount;
        }
        Share { limit: Arc::clone(self), amount, account, amount_over_limit }
    }
}

/// A guard that counts a request as waiting for as long as the guard exists.
struct Waiter<'a>(&'a AtomicUsize);

impl<'a> Waiter<'a> {
    fn begin(count: &'a AtomicUsize) -> Option<Self> {
        let waiting = Self(count);
        (count.fetch_add(1, Ordering::SeqCst) < WAITERS_MAX).then_some(waiting)
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

/// A reserved amount of a [`SharedLimit`], which is released when this is dropped.
#[derive(Debug)]
pub(in crate::http) struct Share {
    limit: Arc<SharedLimit>,
    amount: usize,
    account: Option<UsageAccount>,
    amount_over_limit: usize,
}

impl Share {
    /// Holds the reservation until the last clone of the returned `Bytes` is dropped.
    pub(in crate::http) fn attach_to_bytes(self, bytes: Bytes) -> Bytes {
        struct ReservedBytes(
            Bytes,
            #[expect(dead_code, reason = "only held for its `Drop` implementation")] Share,
        );
        impl AsRef<[u8]> for ReservedBytes {
            fn as_ref(&self) -> &[u8] {
                &self.0
            }
        }
        Bytes::from_owner(ReservedBytes(bytes, self))
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        if let Some(account) = &self.account {
            let mut by_client = self.limit.usage_by_client.lock();
            match by_client.get_mut(account) {
                Some(usage) if *usage > self.amount => *usage -= self.amount,
                _ => drop(by_client.remove(account)),
            }
        }

        self.limit.amount_over_limit.fetch_sub(self.amount_over_limit, Ordering::SeqCst);
        self.limit.used.fetch_sub(self.amount, Ordering::SeqCst);
        if self.limit.waiter_count.load(Ordering::SeqCst) > 0 {
            self.limit.capacity_freed.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;
    use std::time::Duration;

    use a3_types::{AccessToken, Grants};

    use super::*;

    fn at(number: u8) -> Requester {
        Requester::from_address([10, 0, 0, number].into())
    }

    fn take_all(limit: &Arc<SharedLimit>, client: &Requester) -> Vec<Share> {
        from_fn(|| limit.try_take(client, 1)).take(1000).collect()
    }

    #[test]
    fn bulk_requests_leave_headroom_for_small_ones() {
        let limit = SharedLimit::new(100);
        let [greedy, other] = [1, 2].map(|last| Requester::from_address([10, 0, 0, last].into()));

        let _downloads = [60, 60].map(|amount| limit.try_take(&greedy, amount).unwrap());
        assert!(limit.try_take(&other, 60).is_none());

        let _small = [&greedy, &other].map(|client| limit.try_take(client, 4).unwrap());
        assert!(limit.try_take(&greedy, 4).is_none());
    }

    #[test]
    fn greedy_client_leaves_an_allowance_for_others() {
        let limit = SharedLimit::new(256);
        let taken: Vec<_> = (1..=6).map(|number| take_all(&limit, &at(number))).collect();
        assert_eq!(taken.iter().map(Vec::len).collect::<Vec<_>>(), [256, 8, 8, 8, 8, 0]);

        let token = AccessToken {
            id: AccessTokenId("a".into()),
            name: "a".into(),
            created: 0,
            expires: None,
            cluster: None,
            creator: None,
            ca: None,
            grants: Grants { admin: true, ..Grants::default() },
        };
        let admin = Requester { token_holder: Some(TokenHolder(Arc::new(token))), ..at(1) };
        assert_eq!(take_all(&limit, &admin).len(), 8);

        drop(taken);
        assert_eq!(limit.used(), 0);
        assert!(limit.usage_by_client.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn clients_wait_in_their_order_until_their_deadline() {
        let limit = SharedLimit::new(10);
        let started_at = Instant::now();
        let hold = async |seconds| {
            let _share =
                limit.reserve(&at(1), 64, started_at + Duration::from_secs(seconds)).await?;
            sleep(Duration::from_secs(2)).await;
            Some(started_at.elapsed().as_secs())
        };

        let finish_times = futures_util::future::join_all([9, 9, 3, 9].map(hold)).await;
        assert_eq!(finish_times, [Some(2), Some(4), None, Some(6)]);
        assert_eq!(limit.waiter_count.load(Ordering::SeqCst), 0);
    }

    #[test]
    fn share_lasts_as_long_as_its_bytes() {
        let limit = SharedLimit::new(10);
        let part =
            limit.force_take(&at(1), 3).attach_to_bytes(Bytes::from_static(b"abc")).slice(1..);
        assert_eq!(limit.used(), 3);
        drop(part);
        assert_eq!(limit.used(), 0);
    }
}
