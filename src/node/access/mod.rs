//! The list of access tokens at this node: checks, new tokens and revocations. `exchange` keeps it
//! equal at all members.
//!
//! Invariants:
//! - After a start, the node accepts only the tokens of commands until its list is complete.
//! - A revocation takes effect in memory at once. The node counts as informed only when it is on
//!   disk, and tries to save it until then.

mod exchange;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use a3_ports::StoreError;
use a3_protocol::access::{AccessEntries, AccessList, ListedToken, TokenRejection, quorum};
use a3_types::{AccessId, AccessToken, ClusterId, Grants, NodeNum, ReplyError, Ttl, majority};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::parts::NodeParts;

/// How often a stream checks its token, because the clock may be corrected.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The reason why a request for a new token or a revocation failed.
#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    #[error("{0}")]
    Full(String),
    #[error("the node has not joined its cluster yet")]
    NotReady,
    #[error("no member that replied knows a token with this id")]
    Unknown,
    #[error("the token of the client {0}")]
    Creator(TokenRejection),
    #[error("too few members replied to confirm that the token of the client is not revoked")]
    Unconfirmed,
    #[error("no member has stored the new token")]
    NotListed(Informed),
    #[error(
        "no majority of the members has stored the revocation, so the token may work again; repeat the request"
    )]
    NoMajority(Informed),
}

/// The members that have stored a change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Informed {
    pub members: Vec<NodeNum>,
    /// The other members, with the reason.
    pub missing: BTreeMap<NodeNum, ReplyError>,
    replies: quorum::Replies,
}

impl Informed {
    /// Returns how many members a majority has.
    pub fn required(&self) -> usize {
        majority(self.members.len() + self.missing.len())
    }
}

#[derive(Default)]
struct AccessState {
    list: AccessList,
    /// The entries that differ from those on disk.
    unsaved: BTreeSet<AccessId>,
    /// The node's cluster, once the list has all its revocations.
    complete_for: Option<ClusterId>,
}

pub struct AccessTokens {
    parts: NodeParts,
    state: Mutex<AccessState>,
    /// Held during a save, so that the newest entry is saved last.
    saving: tokio::sync::Mutex<()>,
    /// Changes with the list.
    changed: watch::Sender<()>,
}

impl AccessTokens {
    pub(crate) fn new(parts: &NodeParts, list: AccessList) -> Arc<Self> {
        Arc::new(Self {
            parts: parts.clone(),
            state: Mutex::new(AccessState { list, ..AccessState::default() }),
            saving: tokio::sync::Mutex::default(),
            changed: watch::Sender::new(()),
        })
    }

    /// Checks a token whose signature is valid. If the list has lost the token, it gets it again,
    /// so that people see every token that is in use.
    ///
    /// # Errors
    /// The reason why the token is not accepted.
    pub fn check(&self, token: &AccessToken) -> Result<(), TokenRejection> {
        let now_ms = self.parts.clock.wall_ms();
        let is_unlisted = {
            let state = self.state.lock();
            state.list.judge(token, state.complete_for, now_ms)?
        };
        if is_unlisted {
            self.merge(AccessEntries::of(token.clone(), false));
        }
        Ok(())
    }

    /// Waits until a token is no longer accepted, and returns the reason.
    pub async fn ended(&self, token: &AccessToken) -> TokenRejection {
        let mut changed = self.changed.subscribe();
        loop {
            if let Err(rejection) = self.check(token) {
                return rejection;
            }
            let _ = tokio::time::timeout(CHECK_INTERVAL, changed.changed()).await;
        }
    }

    /// Whether the list has every revocation that succeeded before this node started.
    pub(crate) fn is_complete(&self) -> bool {
        self.state.lock().complete_for.is_some()
    }

    pub fn list(&self) -> AccessEntries {
        self.state.lock().list.entries().clone()
    }

    /// Returns the list, merged with those of all members that reply.
    pub async fn list_of_all(&self) -> AccessEntries {
        if self.parts.options.needs_tokens {
            self.compare_with_all().await;
        }
        self.list()
    }

    /// Returns a new token, which still needs a signature.
    pub fn new_token(&self, name: String, grants: Grants, ttl: Option<Ttl>) -> AccessToken {
        let now_ms = self.parts.clock.wall_ms();
        AccessToken {
            id: AccessId::of(self.parts.entropy.uuid()),
            name,
            created: now_ms / 1000,
            expires: ttl.map(|ttl| now_ms.saturating_add(ttl.ms()).div_ceil(1000)),
            cluster: None,
            creator: None,
            grants,
        }
    }

    /// Lists a new token of this cluster, and returns it as it is to be signed.
    ///
    /// A new token outlives that of its `creator`. So the other members first confirm that the
    /// creator's token is not revoked: this node may have missed that.
    ///
    /// # Errors
    /// The token must not be signed.
    pub async fn add(
        &self,
        mut token: AccessToken,
        creator: &AccessToken,
    ) -> Result<AccessToken, AccessError> {
        let topology = self.parts.routing.topology().ok_or(AccessError::NotReady)?;
        token.cluster = Some(topology.cluster_id);
        self.confirm(creator).await?;
        token.creator = (!creator.is_of_command()).then(|| creator.id.clone());
        let now_ms = self.parts.clock.wall_ms();
        self.state.lock().list.check_capacity(&token, now_ms).map_err(AccessError::Full)?;
        self.merge(AccessEntries::of(token.clone(), false));
        let informed = self.spread(self.entry(&token.id)).await;
        if informed.members.is_empty() { Err(AccessError::NotListed(informed)) } else { Ok(token) }
    }

    /// Lists the tokens of a backup, so that this cluster accepts those that were not revoked.
    /// Returns them as they are listed.
    ///
    /// # Errors
    /// As [`Self::add`], or no majority has stored them. The request may be repeated.
    pub async fn restore(
        &self,
        entries: AccessEntries,
        creator: &AccessToken,
    ) -> Result<AccessEntries, AccessError> {
        self.parts.routing.topology().ok_or(AccessError::NotReady)?;
        self.confirm(creator).await?;
        self.compare_with_all().await;
        let entries = self.state.lock().list.as_known(entries);
        let now_ms = self.parts.clock.wall_ms();
        self.state
            .lock()
            .list
            .check_capacity_for_all(&entries, now_ms)
            .map_err(AccessError::Full)?;
        self.merge(entries.clone());
        let merged = self.state.lock().list.only(entries.0.keys());
        let informed = self.spread(merged.clone()).await;
        match self.holds(quorum::is_majority, &informed.replies) {
            true => Ok(merged),
            false => Err(AccessError::NoMajority(informed)),
        }
    }

    /// Has the members confirm that a token is not revoked.
    async fn confirm(&self, creator: &AccessToken) -> Result<(), AccessError> {
        if creator.is_of_command() {
            return Ok(());
        }
        let asked = self.spread(self.entry(&creator.id)).await;
        self.check(creator).map_err(AccessError::Creator)?;
        let is_confirmed = self.holds(quorum::has_every_revocation, &asked.replies);
        if is_confirmed { Ok(()) } else { Err(AccessError::Unconfirmed) }
    }

    /// Revokes the token with this id. `token` is known if the client has sent its text.
    ///
    /// # Errors
    /// The token is unknown, or too few members have stored the revocation.
    pub async fn revoke(
        &self,
        id: &AccessId,
        token: Option<AccessToken>,
    ) -> Result<Informed, AccessError> {
        self.parts.routing.topology().ok_or(AccessError::NotReady)?;
        let is_unknown = || token.is_none() && self.entry(id).0.is_empty();
        if is_unknown() {
            self.compare_with_all().await;
        }
        if is_unknown() {
            return Err(AccessError::Unknown);
        }
        self.merge(AccessEntries([(id.clone(), ListedToken { token, revoked: true })].into()));
        let informed = self.spread(self.entry(id)).await;
        match self.holds(quorum::is_majority, &informed.replies) {
            true => Ok(informed),
            false => Err(AccessError::NoMajority(informed)),
        }
    }

    fn entry(&self, id: &AccessId) -> AccessEntries {
        self.state.lock().list.only([id])
    }

    fn merge(&self, entries: AccessEntries) {
        let mut state = self.state.lock();
        let changed = state.list.merge(entries);
        if !changed.is_empty() {
            state.unsaved.extend(changed);
            self.changed.send_replace(());
        }
    }

    /// Drops expired tokens by the median clock, so that one wrong clock ends no revocation.
    fn drop_expired(&self) {
        if self.parts.clock.is_compared() {
            let now_ms = self.parts.clock.median_time().earlier.ms();
            let mut state = self.state.lock();
            let dropped = state.list.drop_expired(now_ms);
            state.unsaved.extend(dropped);
        }
    }

    async fn save(&self) -> Result<(), StoreError> {
        let _saving = self.saving.lock().await;
        let changes: Vec<_> = {
            let AccessState { list, unsaved, .. } = &*self.state.lock();
            unsaved.iter().map(|id| (id.clone(), list.get(id).cloned())).collect()
        };
        if changes.is_empty() {
            return Ok(());
        }
        self.parts.store.save_tokens(changes.clone()).await?;
        let AccessState { list, unsaved, .. } = &mut *self.state.lock();
        for (id, _) in changes.iter().filter(|(id, saved)| list.get(id) == saved.as_ref()) {
            unsaved.remove(id);
        }
        Ok(())
    }

    /// Returns when these entries are on disk. Others need not be.
    async fn ensure_saved(&self, entries: &AccessEntries) -> Result<(), StoreError> {
        let is_saved = || {
            let state = self.state.lock();
            !entries.0.keys().any(|id| state.unsaved.contains(id))
        };
        self.save().await.or_else(|error| if is_saved() { Ok(()) } else { Err(error) })
    }
}
