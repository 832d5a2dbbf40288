//! This node's list of access tokens, used to validate, issue and revoke them. `exchange` keeps the
//! list in sync across members.
//!
//! Invariants:
//! - Until a starting node has fetched any missed revocations from the other members, it accepts
//!   only the tokens that the CLI signs for itself.
//! - A revocation takes effect in memory immediately, but is acknowledged only once it is on disk.
//!   A failed save is retried until it succeeds.

mod exchange;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use a3_ports::StoreError;
use a3_protocol::access::warnings::WatchedTokens;
use a3_protocol::access::{AccessEntries, AccessList, ListedToken, TokenRejection, quorum};
use a3_types::{
    AccessToken, AccessTokenId, ClusterId, Grants, NodeNum, ReplyError, Ttl, WarningCause,
    Warnings, majority,
};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::parts::NodeParts;

/// How often a streaming request rechecks its token. Sleeping until the token's expiry time would
/// not work, because the wall clock may jump.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Why a token could not be created or revoked.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum AccessError {
    /// The token list has reached its size limit.
    #[error("{0}")]
    Full(String),
    #[error("the node has not joined its cluster yet")]
    NotReady,
    #[error("no token with this id was found on any member that replied")]
    UnknownToken,
    /// The token with which the client authenticated is no longer valid.
    #[error("the client's token {0}")]
    Creator(TokenRejection),
    #[error("too few members replied to confirm that the client's token has not been revoked")]
    CreatorUnconfirmed,
    /// No member stored the new token.
    #[error("the new token could not be stored on any member")]
    NotListed(Acknowledgements),
    #[error(
        "the revocation did not reach a majority of the members, so the token may still be \
         accepted; retry the request"
    )]
    NoMajority(Acknowledgements),
}

/// The members that have stored a change to the token list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Acknowledgements {
    pub members: Vec<NodeNum>,
    /// The members that have not stored it, and why.
    pub missing: BTreeMap<NodeNum, ReplyError>,
    replies: quorum::ListCompletenessByInstance,
}

impl Acknowledgements {
    /// Returns how many members make up a majority.
    pub fn required(&self) -> usize {
        majority(self.members.len() + self.missing.len())
    }
}

#[derive(Default)]
struct AccessState {
    list: AccessList,
    /// The IDs of the tokens whose latest changes have not been saved to disk yet.
    unsaved_ids: BTreeSet<AccessTokenId>,
    /// Set to the cluster's ID once the list is known to contain every revocation in that cluster.
    synced_cluster: Option<ClusterId>,
    watched: WatchedTokens,
}

pub struct AccessTokens {
    parts: NodeParts,
    state: Mutex<AccessState>,
    /// Serializes saves, so that an older entry cannot overwrite a newer one on disk.
    save_lock: tokio::sync::Mutex<()>,
    /// Notified whenever the list changes.
    list_changed: watch::Sender<()>,
}

impl AccessTokens {
    pub(crate) fn new(parts: &NodeParts, list: AccessList) -> Arc<Self> {
        Arc::new(Self {
            parts: parts.clone(),
            state: Mutex::new(AccessState { list, ..AccessState::default() }),
            save_lock: tokio::sync::Mutex::default(),
            list_changed: watch::Sender::new(()),
        })
    }

    /// Checks a token whose signature is valid. A token that is missing from the list is added
    /// back, so that administrators can see every token in use.
    ///
    /// # Errors
    /// Returns the reason why the token was rejected.
    pub fn check(&self, token: &AccessToken) -> Result<(), TokenRejection> {
        let now_ms = self.parts.clock.wall_ms();
        let missing = {
            let state = self.state.lock();
            let is_unlisted = state.list.check_token(token, state.synced_cluster, now_ms)?;
            if is_unlisted { Some(token.clone()) } else { state.list.with_missing_ca(token) }
        };
        if let Some(token) = missing {
            self.merge(AccessEntries::single(token, false));
        }
        Ok(())
    }

    /// Records that a request with this token was accepted, or why it was refused.
    pub fn record_use(&self, token: &AccessToken, refusal: Option<WarningCause>) {
        // The CLI signs a new token whenever it needs one.
        if token.is_cli_token() {
            return;
        }

        let now_ms = self.parts.clock.wall_ms();
        let watched = &mut self.state.lock().watched;
        match refusal {
            Some(cause) => watched.on_refused(token, cause, now_ms),
            None => watched.on_accepted(token, now_ms),
        }
    }

    pub(crate) fn warnings(&self) -> Warnings {
        let state = self.state.lock();
        state.watched.warnings(&state.list, self.parts.clock.wall_ms())
    }

    /// Returns the listed token with this ID, unless it was revoked.
    pub fn find_unrevoked(&self, id: &AccessTokenId) -> Option<AccessToken> {
        self.state.lock().list.get(id).filter(|listed| !listed.revoked)?.token.clone()
    }

    /// Waits until a token is no longer accepted, and returns the reason.
    pub async fn wait_until_invalid(&self, token: &AccessToken) -> TokenRejection {
        let mut changed = self.list_changed.subscribe();
        loop {
            if let Err(rejection) = self.check(token) {
                return rejection;
            }
            let _ = tokio::time::timeout(CHECK_INTERVAL, changed.changed()).await;
        }
    }

    /// Whether the list has every revocation that succeeded before this node started.
    pub(crate) fn has_all_revocations(&self) -> bool {
        self.state.lock().synced_cluster.is_some()
    }

    pub fn list(&self) -> AccessEntries {
        self.state.lock().list.entries().clone()
    }

    /// Syncs the token list with all members that reply, and returns the merged list.
    pub async fn sync_and_list(&self) -> AccessEntries {
        if self.parts.options.needs_tokens {
            self.sync_with_all().await;
        }
        self.list()
    }

    /// Returns a new token, which still needs a signature.
    pub fn new_token(&self, name: String, grants: Grants, ttl: Option<Ttl>) -> AccessToken {
        let now_ms = self.parts.clock.wall_ms();
        AccessToken {
            id: AccessTokenId::from_random(self.parts.entropy.uuid()),
            name,
            created: now_ms / 1000,
            expires: ttl.map(|ttl| now_ms.saturating_add(ttl.ms()).div_ceil(1000)),
            cluster: None,
            creator: None,
            ca: None,
            grants,
        }
    }

    /// Adds a new token to the list, and returns it ready to be signed.
    ///
    /// The new token stays valid if its `creator` is revoked. Since this node may have missed such
    /// a revocation, it checks with the other members first.
    ///
    /// # Errors
    /// Fails if the token could not be added, in which case it must not be signed.
    pub async fn add(
        &self,
        mut token: AccessToken,
        creator: &AccessToken,
    ) -> Result<AccessToken, AccessError> {
        let topology = self.parts.routing.topology().ok_or(AccessError::NotReady)?;
        token.cluster = Some(topology.cluster_id);
        self.confirm_not_revoked(creator).await?;
        token.creator = (!creator.is_cli_token()).then(|| creator.id.clone());

        let now_ms = self.parts.clock.wall_ms();
        self.state.lock().list.check_capacity(&token, now_ms).map_err(AccessError::Full)?;
        self.merge(AccessEntries::single(token.clone(), false));

        let informed = self.replicate(self.entry(&token.id)).await;
        if informed.members.is_empty() { Err(AccessError::NotListed(informed)) } else { Ok(token) }
    }

    /// Adds the tokens from a backup, so that this cluster accepts those that were not revoked.
    /// Returns their entries after merging.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Self::add`], or if fewer than a majority of the members
    /// stored the tokens. The call is safe to retry.
    pub async fn restore(
        &self,
        entries: AccessEntries,
        creator: &AccessToken,
    ) -> Result<AccessEntries, AccessError> {
        self.parts.routing.topology().ok_or(AccessError::NotReady)?;
        self.confirm_not_revoked(creator).await?;

        self.sync_with_all().await;
        let entries = self.state.lock().list.substitute_known_tokens(entries);
        let now_ms = self.parts.clock.wall_ms();
        self.state
            .lock()
            .list
            .check_capacity_for_all(&entries, now_ms)
            .map_err(AccessError::Full)?;
        self.merge(entries.clone());

        let merged = self.state.lock().list.entries_for(entries.0.keys());
        let informed = self.replicate(merged.clone()).await;
        if !self.satisfies_quorum_rule(quorum::is_majority, &informed.replies) {
            return Err(AccessError::NoMajority(informed));
        }
        Ok(merged)
    }

    /// Checks with the other members that `creator` has not been revoked.
    async fn confirm_not_revoked(&self, creator: &AccessToken) -> Result<(), AccessError> {
        if creator.is_cli_token() {
            return Ok(());
        }

        let informed = self.replicate(self.entry(&creator.id)).await;
        self.check(creator).map_err(AccessError::Creator)?;
        let is_confirmed =
            self.satisfies_quorum_rule(quorum::has_every_revocation, &informed.replies);
        if is_confirmed { Ok(()) } else { Err(AccessError::CreatorUnconfirmed) }
    }

    /// Revokes a token. `token` is `Some` if the client sent the whole token rather than just its
    /// ID.
    ///
    /// # Errors
    /// Fails if the token is unknown, or too few members have stored the revocation.
    pub async fn revoke(
        &self,
        id: &AccessTokenId,
        token: Option<AccessToken>,
    ) -> Result<Acknowledgements, AccessError> {
        self.parts.routing.topology().ok_or(AccessError::NotReady)?;

        let is_unknown = || token.is_none() && self.entry(id).0.is_empty();
        if is_unknown() {
            self.sync_with_all().await;
        }
        if is_unknown() {
            return Err(AccessError::UnknownToken);
        }

        self.merge(AccessEntries([(id.clone(), ListedToken { token, revoked: true })].into()));
        let informed = self.replicate(self.entry(id)).await;
        if !self.satisfies_quorum_rule(quorum::is_majority, &informed.replies) {
            return Err(AccessError::NoMajority(informed));
        }
        Ok(informed)
    }

    fn entry(&self, id: &AccessTokenId) -> AccessEntries {
        self.state.lock().list.entries_for([id])
    }

    fn merge(&self, entries: AccessEntries) {
        let AccessState { list, unsaved_ids, watched, .. } = &mut *self.state.lock();
        let changed = list.merge(entries);
        if changed.is_empty() {
            return;
        }

        let valid = changed.iter().filter_map(|id| list.get(id)).filter(|listed| !listed.revoked);
        for token in valid.filter_map(|listed| listed.token.as_ref()) {
            watched.on_listed(token, self.parts.clock.wall_ms());
        }

        unsaved_ids.extend(changed);
        self.list_changed.send_replace(());
    }

    /// Drops expired tokens. It uses the median clock, so that a single fast clock cannot make the
    /// cluster forget a revocation early.
    fn drop_expired(&self) {
        if self.parts.clock.has_peer_sample() {
            let now_ms = self.parts.clock.median_time().earlier.ms();
            let mut state = self.state.lock();
            let dropped = state.list.drop_expired(now_ms);
            state.unsaved_ids.extend(dropped);
        }
    }

    async fn save(&self) -> Result<(), StoreError> {
        let _guard = self.save_lock.lock().await;
        let changes: Vec<_> = {
            let AccessState { list, unsaved_ids: unsaved, .. } = &*self.state.lock();
            unsaved.iter().map(|id| (id.clone(), list.get(id).cloned())).collect()
        };
        if changes.is_empty() {
            return Ok(());
        }

        self.parts.store.save_tokens(changes.clone()).await?;

        // An entry that changed again during the save remains unsaved.
        let AccessState { list, unsaved_ids: unsaved, .. } = &mut *self.state.lock();
        for (id, _) in changes.iter().filter(|(id, saved)| list.get(id) == saved.as_ref()) {
            unsaved.remove(id);
        }
        Ok(())
    }

    /// Saves the list. A failure is ignored if `entries` are already on disk.
    async fn ensure_saved(&self, entries: &AccessEntries) -> Result<(), StoreError> {
        let Err(error) = self.save().await else { return Ok(()) };

        let state = self.state.lock();
        let has_unsaved = entries.0.keys().any(|id| state.unsaved_ids.contains(id));
        if has_unsaved { Err(error) } else { Ok(()) }
    }
}
