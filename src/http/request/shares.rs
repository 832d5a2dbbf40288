//! Limits that clients share: connections, requests, streams, memory.
//!
//! Below a limit, any client may take all of it. Above it there is some headroom, which only
//! clients get that have little. So a client that takes all it can locks no other one out. An
//! administrator gets that little even when the headroom is gone.
//!
//! One *bulk* share, such as a huge value, can exceed the limit by more than the whole headroom.
//! Ordinary shares therefore ignore that excess, and the bulk shares of their own client.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use a3_types::AccessId;
use axum::extract::FromRequestParts;
use axum::http::Extensions;
use axum::http::request::Parts;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};

use crate::http::request::sender::{ConnectionAddresses, TokenHolder};

/// The headroom is this part of a limit, and one client may have the second part of that.
const HEADROOM_PART: usize = 8;
const LITTLE_PART: usize = 4;
/// A limit of bytes has this much headroom if it can, which is enough for a few usual values.
const HEADROOM_BYTES: usize = 6 << 20;
/// How often an ordinary share that waits behind bulk ones looks for headroom.
const HEADROOM_CHECK: Duration = Duration::from_millis(20);
/// Most clients that wait for one limit. HTTP/2 has many requests on each connection.
const WAITING_MAX: usize = 8192;

/// Whose share a request takes: that of its access token, or else that of its address.
#[derive(Clone, Debug, Default)]
pub(in crate::http) struct Requester {
    holder: Option<TokenHolder>,
    address: Option<IpAddr>,
    is_bulk: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::http) enum RequesterName {
    Token(AccessId),
    Address(Option<IpAddr>),
}

impl Requester {
    pub(in crate::http) fn of(extensions: &Extensions) -> Self {
        let address = extensions.get::<ConnectionAddresses>().map(|addresses| addresses.client);
        Self { holder: TokenHolder::of(extensions), address, is_bulk: false }
    }

    pub(in crate::http) fn at(address: IpAddr) -> Self {
        Self { address: Some(address), ..Self::default() }
    }

    /// Returns the same client for a bulk transfer that takes its shares in small steps.
    pub(in crate::http) fn in_bulk(&self) -> Self {
        Self { is_bulk: true, ..self.clone() }
    }

    pub(in crate::http) fn name(&self) -> RequesterName {
        match &self.holder {
            Some(TokenHolder(token)) => RequesterName::Token(token.id.clone()),
            None => RequesterName::Address(self.address),
        }
    }

    fn is_admin(&self) -> bool {
        self.holder.as_ref().is_some_and(|TokenHolder(token)| token.grants.admin)
    }
}

impl<S: Sync> FromRequestParts<S> for Requester {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(Self::of(&parts.extensions))
    }
}

/// A client, and whether its bulk shares or its ordinary ones are meant.
type Account = (RequesterName, bool);

/// A limit, in any unit. The last share that it gives may exceed it, so any single one fits.
#[derive(Debug)]
pub(in crate::http) struct SharedLimit {
    max: usize,
    headroom: usize,
    used: AtomicUsize,
    /// The part of `used` by which bulk shares have exceeded the limit.
    excess: AtomicUsize,
    /// The amounts that clients took while more than half was used. A quiet node thus takes no
    /// lock.
    by_client: Mutex<BTreeMap<Account, usize>>,
    waiting: AtomicUsize,
    /// Its holder is the next client to get a share. The others follow in their order.
    queue: tokio::sync::Mutex<()>,
    freed: Notify,
}

impl SharedLimit {
    pub(in crate::http) fn new(max: usize) -> Arc<Self> {
        Self::with_headroom(max, max.div_ceil(HEADROOM_PART))
    }

    pub(in crate::http) fn of_bytes(max: usize) -> Arc<Self> {
        Self::with_headroom(max, max.div_ceil(HEADROOM_PART).max(HEADROOM_BYTES.min(max / 4 * 3)))
    }

    fn with_headroom(max: usize, headroom: usize) -> Arc<Self> {
        let (used, excess, by_client, waiting, queue, freed) = Default::default();
        Arc::new(Self { max, headroom, used, excess, by_client, waiting, queue, freed })
    }

    /// Whether one share of this size could use up the headroom.
    pub(in crate::http) fn is_bulk(&self, amount: usize) -> bool {
        amount > self.headroom - self.headroom / LITTLE_PART
    }

    pub(in crate::http) fn used(&self) -> usize {
        self.used.load(Ordering::SeqCst)
    }

    pub(in crate::http) fn has_headroom(&self) -> bool {
        self.used() < self.max + self.headroom
    }

    /// Returns a share if the client need not wait for it.
    pub(in crate::http) fn try_take(
        self: &Arc<Self>,
        client: &Requester,
        amount: usize,
    ) -> Option<Share> {
        let is_free = self.used() < self.max && self.waiting.load(Ordering::SeqCst) == 0;
        (is_free || self.fits_headroom(client, amount)).then(|| self.force(client, amount))
    }

    fn fits_headroom(&self, client: &Requester, amount: usize) -> bool {
        let own =
            |is_bulk| self.by_client.lock().get(&(client.name(), is_bulk)).copied().unwrap_or(0);
        let (used, own) = match client.is_bulk || self.is_bulk(amount) {
            true => (self.used(), own(false) + own(true)),
            false => (self.used().saturating_sub(self.excess.load(Ordering::SeqCst)), own(false)),
        };
        (client.is_admin() || used < self.max + self.headroom)
            && own < self.headroom.div_ceil(LITTLE_PART)
    }

    /// Waits for a share. Returns `None` if there is none by the deadline.
    pub(in crate::http) async fn take(
        self: &Arc<Self>,
        client: &Requester,
        amount: usize,
        deadline: Instant,
    ) -> Option<Share> {
        if let Some(share) = self.try_take(client, amount) {
            return Some(share);
        }
        let wait = async {
            let _waiting = Waiting::begin(&self.waiting)?;
            let in_order = async {
                let first = self.queue.lock().await;
                while self.used() >= self.max {
                    self.freed.notified().await;
                }
                first
            };
            let in_headroom = async {
                while !self.fits_headroom(client, amount) {
                    sleep(HEADROOM_CHECK).await;
                }
            };
            // A slow bulk transfer may keep the limit exceeded for minutes.
            let is_behind_bulk =
                self.excess.load(Ordering::SeqCst) > 0 && !(client.is_bulk || self.is_bulk(amount));
            tokio::select! {
                biased;
                _first = in_order => Some(self.force(client, amount)),
                () = in_headroom, if is_behind_bulk => Some(self.force(client, amount)),
            }
        };
        // Boxed, so that the futures of requests that do not wait need no memory for it.
        Box::pin(timeout_at(deadline, wait)).await.ok()?
    }

    /// Returns a share whatever is used.
    pub(in crate::http) fn force(self: &Arc<Self>, client: &Requester, amount: usize) -> Share {
        let used = self.used.fetch_add(amount, Ordering::SeqCst) + amount;
        let is_bulk = client.is_bulk || self.is_bulk(amount);
        let excess = if is_bulk { used.saturating_sub(self.max).min(amount) } else { 0 };
        self.excess.fetch_add(excess, Ordering::SeqCst);
        let counted_for = (used > self.max / 2 && amount > 0).then(|| (client.name(), is_bulk));
        if let Some(name) = &counted_for {
            *self.by_client.lock().entry(name.clone()).or_default() += amount;
        }
        Share { limit: Arc::clone(self), amount, counted_for, excess }
    }
}

/// Counts a client as waiting until it is dropped.
struct Waiting<'a>(&'a AtomicUsize);

impl<'a> Waiting<'a> {
    fn begin(count: &'a AtomicUsize) -> Option<Self> {
        let waiting = Self(count);
        (count.fetch_add(1, Ordering::SeqCst) < WAITING_MAX).then_some(waiting)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

/// A part of a limit. Dropping it gives it back.
#[derive(Debug)]
pub(in crate::http) struct Share {
    limit: Arc<SharedLimit>,
    amount: usize,
    counted_for: Option<Account>,
    excess: usize,
}

impl Share {
    /// Returns the same bytes, which keep this share until their last user drops them.
    pub(in crate::http) fn attach(self, bytes: Bytes) -> Bytes {
        struct Owner(Bytes, #[expect(dead_code, reason = "it is only dropped")] Share);
        impl AsRef<[u8]> for Owner {
            fn as_ref(&self) -> &[u8] {
                &self.0
            }
        }
        Bytes::from_owner(Owner(bytes, self))
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        if let Some(name) = &self.counted_for {
            let mut by_client = self.limit.by_client.lock();
            match by_client.get_mut(name) {
                Some(own) if *own > self.amount => *own -= self.amount,
                _ => drop(by_client.remove(name)),
            }
        }
        self.limit.excess.fetch_sub(self.excess, Ordering::SeqCst);
        self.limit.used.fetch_sub(self.amount, Ordering::SeqCst);
        if self.limit.waiting.load(Ordering::SeqCst) > 0 {
            self.limit.freed.notify_one();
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
        Requester::at([10, 0, 0, number].into())
    }

    fn all_it_can(limit: &Arc<SharedLimit>, client: &Requester) -> Vec<Share> {
        from_fn(|| limit.try_take(client, 1)).take(1000).collect()
    }

    #[test]
    fn bulk_shares_leave_the_headroom_to_ordinary_ones() {
        let limit = SharedLimit::new(100);
        let [greedy, other] = [1, 2].map(|last| Requester::at([10, 0, 0, last].into()));
        let _downloads = [60, 60].map(|amount| limit.try_take(&greedy, amount).unwrap());
        assert!(limit.try_take(&other, 60).is_none());
        let _small = [&greedy, &other].map(|client| limit.try_take(client, 4).unwrap());
        assert!(limit.try_take(&greedy, 4).is_none());
    }

    #[test]
    fn client_that_takes_all_leaves_a_little_to_each_other_one() {
        let limit = SharedLimit::new(256);
        let taken: Vec<_> = (1..=6).map(|number| all_it_can(&limit, &at(number))).collect();
        assert_eq!(taken.iter().map(Vec::len).collect::<Vec<_>>(), [256, 8, 8, 8, 8, 0]);
        let token = AccessToken {
            id: AccessId("a".into()),
            name: "a".into(),
            created: 0,
            expires: None,
            cluster: None,
            creator: None,
            grants: Grants { admin: true, ..Grants::default() },
        };
        let admin = Requester { holder: Some(TokenHolder(Arc::new(token))), ..at(1) };
        assert_eq!(all_it_can(&limit, &admin).len(), 8);
        drop(taken);
        assert!(limit.used() == 0 && limit.by_client.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn clients_wait_in_their_order_until_their_deadline() {
        let (limit, began) = (SharedLimit::new(10), Instant::now());
        let hold = async |seconds| {
            let _share = limit.take(&at(1), 64, began + Duration::from_secs(seconds)).await?;
            sleep(Duration::from_secs(2)).await;
            Some(began.elapsed().as_secs())
        };
        let ends = futures_util::future::join_all([9, 9, 3, 9].map(hold)).await;
        assert_eq!(ends, [Some(2), Some(4), None, Some(6)]);
        assert_eq!(limit.waiting.load(Ordering::SeqCst), 0);
    }

    #[test]
    fn share_lasts_as_long_as_its_bytes() {
        let limit = SharedLimit::new(10);
        let part = limit.force(&at(1), 3).attach(Bytes::from_static(b"abc")).slice(1..);
        assert_eq!(limit.used(), 3);
        drop(part);
        assert_eq!(limit.used(), 0);
    }
}
