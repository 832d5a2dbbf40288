//! Keeps the list of access tokens equal at all members.
//!
//! A change goes to all members at once. A member that misses it gets it when it asks another one,
//! which each does regularly, and before it serves clients.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::parts::NodeParts;
use crate::ports::{PeerError, PeerReply, PeerRequest, StoreError};
use crate::protocol::access::{AccessList, ListedToken};
use crate::types::{AccessId, AccessToken, Grants, NodeNum, Ttl};

/// How often a node compares its list with that of another member.
const COMPARE_INTERVAL: Duration = Duration::from_secs(5);
/// How long a member may take to reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason why the list was not changed.
#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    #[error("{0}")]
    Full(String),
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The members that know of a change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Informed {
    pub members: Vec<NodeNum>,
    /// The other members, with the reason.
    pub missing: BTreeMap<NodeNum, String>,
}

/// The list of access tokens at this node.
pub struct AccessTokens {
    parts: NodeParts,
    list: Mutex<AccessList>,
    /// Changes with the list.
    changed: watch::Sender<()>,
}

impl fmt::Debug for AccessTokens {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AccessTokens").finish_non_exhaustive()
    }
}

impl AccessTokens {
    pub(super) fn new(parts: &NodeParts, list: AccessList) -> Arc<Self> {
        let changed = watch::Sender::new(());
        Arc::new(Self { parts: parts.clone(), list: Mutex::new(list), changed })
    }

    /// Whether a token is neither expired nor revoked.
    pub fn is_valid(&self, token: &AccessToken) -> bool {
        !token.is_expired(self.parts.clock.wall_ms()) && !self.list.lock().is_revoked(&token.id)
    }

    /// Waits until a token is expired or revoked.
    pub async fn ended(&self, token: &AccessToken) {
        let mut changed = self.changed.subscribe();
        while self.is_valid(token) {
            // Also looks regularly, because the clock may be corrected.
            let _ = tokio::time::timeout(REPLY_TIMEOUT, changed.changed()).await;
        }
    }

    pub fn list(&self) -> Vec<(AccessId, ListedToken)> {
        self.list.lock().iter().map(|(id, listed)| (id.clone(), listed.clone())).collect()
    }

    /// Returns a new token, which still needs a signature.
    pub fn new_token(&self, name: String, grants: Grants, ttl: Option<Ttl>) -> AccessToken {
        let now_ms = self.parts.clock.wall_ms();
        AccessToken {
            id: AccessId::of(self.parts.entropy.uuid()),
            name,
            created: now_ms / 1000,
            expires: ttl.map(|ttl| now_ms.saturating_add(ttl.ms()).div_ceil(1000)),
            grants,
        }
    }

    /// Adds a new token to the list, so that people see it. It is valid without this.
    ///
    /// # Errors
    /// The list is full, or it was not saved.
    pub async fn add(&self, token: AccessToken) -> Result<Informed, AccessError> {
        let now_ms = self.parts.clock.wall_ms();
        self.change(|list| list.add(token, now_ms)).await
    }

    /// Revokes a token. From then on, no member that knows of it accepts the token.
    ///
    /// # Errors
    /// The list was not saved.
    pub async fn revoke(&self, id: AccessId) -> Result<Informed, AccessError> {
        self.change(|list| {
            list.revoke(id);
            Ok(())
        })
        .await
    }

    async fn change(
        &self,
        change: impl FnOnce(&mut AccessList) -> Result<(), String>,
    ) -> Result<Informed, AccessError> {
        let saved = {
            let mut list = self.list.lock();
            change(&mut list).map_err(AccessError::Full)?;
            self.save(&list)
        };
        saved.await?;
        Ok(self.exchange_with_all().await)
    }

    /// Saves the list. Called while it is locked, so that the newest one is saved last.
    fn save(&self, list: &AccessList) -> impl Future<Output = Result<(), StoreError>> + use<> {
        self.changed.send_replace(());
        self.parts.store.save_access_list(Arc::new(list.clone()))
    }

    async fn merge(&self, theirs: &[u8]) -> Result<(), PeerError> {
        let theirs = AccessList::decode(theirs).map_err(PeerError::Protocol)?;
        let saved = {
            let mut list = self.list.lock();
            let is_new = list.merge(theirs, self.parts.clock.wall_ms());
            is_new.then(|| self.save(&list))
        };
        match saved {
            Some(saved) => saved.await.map_err(|error| PeerError::Refused(error.to_string())),
            None => Ok(()),
        }
    }

    pub(super) async fn answer(&self, digest: u64, theirs: Bytes) -> Result<PeerReply, PeerError> {
        if !theirs.is_empty() {
            self.merge(&theirs).await?;
        }
        let list = self.list.lock();
        let list = if list.digest() == digest { Bytes::new() } else { list.encode().into() };
        Ok(PeerReply::Access { list })
    }

    /// Sends the list to all other members, and merges theirs.
    pub(super) async fn exchange_with_all(&self) -> Informed {
        let exchanges = self.others().into_iter().map(|node| async move {
            let (digest, list) = {
                let list = self.list.lock();
                (list.digest(), list.encode().into())
            };
            (node, self.exchange(node, PeerRequest::Access { digest, list }).await)
        });
        let mut informed = Informed { members: vec![self.parts.me], ..Informed::default() };
        for (node, result) in join_all(exchanges).await {
            match result {
                Ok(()) => informed.members.push(node),
                Err(error) => drop(informed.missing.insert(node, error.to_string())),
            }
        }
        informed
    }

    /// Compares the list with that of a random member, again and again.
    pub(super) async fn run(self: Arc<Self>) {
        loop {
            tokio::time::sleep(self.parts.jittered(COMPARE_INTERVAL)).await;
            let others = self.others();
            let chosen = self.parts.entropy.below(others.len() as u64) as usize;
            let Some(node) = others.get(chosen) else { continue };
            let digest = self.list.lock().digest();
            let request = PeerRequest::Access { digest, list: Bytes::new() };
            if let Err(error) = self.exchange(*node, request).await {
                tracing::debug!(%node, %error, "cannot compare the list of access tokens");
            }
        }
    }

    async fn exchange(&self, node: NodeNum, request: PeerRequest) -> Result<(), PeerError> {
        match self.parts.ask(node, request, REPLY_TIMEOUT).await? {
            PeerReply::Access { list } if list.is_empty() => Ok(()),
            PeerReply::Access { list } => self.merge(&list).await,
            _ => Err(PeerError::Protocol("a reply of the wrong kind".into())),
        }
    }

    fn others(&self) -> Vec<NodeNum> {
        let Some(topology) = self.parts.routing.topology() else { return Vec::new() };
        topology.members.iter().map(|m| m.node).filter(|node| *node != self.parts.me).collect()
    }
}
