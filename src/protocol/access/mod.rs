//! The access tokens of a cluster, as far as one node knows them.
//!
//! A signature proves that a token is valid, so a node also accepts tokens that are not in its
//! list. The list shows people which tokens exist. It also has the revoked ones, which no node may
//! accept. [`quorum`] decides how many members must have a revocation.
//!
//! Invariants:
//! - Two lists merge to the same result in any order. A revocation wins every merge.
//! - A revocation stays until the token has expired. Without an expiry time it stays for ever.
//! - The cost of a merge depends on the entries that it adds, and not on those that the list has.

pub mod quorum;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use a3_types::limits::{ACCESS_LIST_MAX, ACCESS_TOKENS_MAX};
use a3_types::{AccessId, AccessToken, ClusterId, Grants};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

/// How long an expired token stays listed. The clocks of nodes differ by less.
const KEPT_EXPIRED_MS: u64 = 24 * 3600 * 1000;

/// The reason why a node does not accept a token with a valid signature.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenRejection {
    #[error("has expired")]
    Expired,
    #[error("was revoked")]
    Revoked,
    #[error("belongs to another cluster with the same CA, or to an earlier one")]
    OtherCluster,
    #[error("cannot be checked until this node has fetched the revocations from the other members")]
    ListIncomplete,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedToken {
    /// `None` if release 0.2.0 revoked an id that its list did not have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<AccessToken>,
    #[serde(default)]
    pub revoked: bool,
}

impl ListedToken {
    fn merged(self, other: Self) -> Self {
        let revoked = self.revoked || other.revoked;
        // Both are the same token, but an older release drops the fields that it does not know.
        let mut token = self.token.max(other.token);
        if revoked && let Some(token) = &mut token {
            // The grants may be long, and have no effect any more.
            token.grants = Grants::default();
        }
        Self { token, revoked }
    }

    fn is_expired(&self, now_ms: u64) -> bool {
        self.token.as_ref().is_some_and(|token| token.is_expired(now_ms))
    }

    fn expires(&self) -> bool {
        self.token.as_ref().is_some_and(|token| token.expires.is_some())
    }
}

/// Some entries of a list, or all. Nodes send and store them in this form.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct AccessEntries(pub BTreeMap<AccessId, ListedToken>);

impl AccessEntries {
    pub fn of(token: AccessToken, revoked: bool) -> Self {
        Self([(token.id.clone(), ListedToken { token: Some(token), revoked })].into())
    }

    /// Returns the entries in JSON.
    pub fn encode(&self) -> Vec<u8> {
        // Strings, numbers and lists under string keys: serializing them to memory cannot fail.
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Reads the entries that [`Self::encode`] wrote. An empty text has none.
    ///
    /// # Errors
    /// The text is no such list.
    pub fn decode(text: &[u8]) -> Result<Self, String> {
        if text.is_empty() {
            return Ok(Self::default());
        }
        serde_json::from_slice(text).map_err(|error| error.to_string())
    }

    /// Returns the entries that differ from those of `other`, or that it lacks.
    pub fn without(&self, other: &Self) -> Self {
        let differing = self.0.iter().filter(|(id, listed)| other.0.get(id) != Some(listed));
        Self(differing.map(|(id, listed)| (id.clone(), listed.clone())).collect())
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccessList {
    entries: AccessEntries,
    /// The XOR of the hashes of all entries.
    digest: u64,
    /// Tokens that had expired by this time are not listed.
    expired_by_ms: u64,
}

impl AccessList {
    pub fn entries(&self) -> &AccessEntries {
        &self.entries
    }

    pub fn get(&self, id: &AccessId) -> Option<&ListedToken> {
        self.entries.0.get(id)
    }

    /// Returns the entries with these ids, as far as the list has them.
    pub fn only<'a>(&self, ids: impl IntoIterator<Item = &'a AccessId>) -> AccessEntries {
        let found = ids.into_iter().filter_map(|id| Some((id.clone(), self.get(id)?.clone())));
        AccessEntries(found.collect())
    }

    /// Returns a number that is equal for equal lists.
    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// Decides whether a node accepts a token, and returns whether the list should get it.
    /// `complete_for` is the node's cluster, once the list has all its revocations.
    ///
    /// # Errors
    /// The reason why the token is not accepted.
    pub fn judge(
        &self,
        token: &AccessToken,
        complete_for: Option<ClusterId>,
        now_ms: u64,
    ) -> Result<bool, TokenRejection> {
        let listed = self.get(&token.id);
        if listed.is_some_and(|listed| listed.revoked) {
            return Err(TokenRejection::Revoked);
        }
        if token.is_expired(now_ms) {
            return Err(TokenRejection::Expired);
        }
        if token.is_of_command() {
            return Ok(false);
        }
        let cluster = complete_for.ok_or(TokenRejection::ListIncomplete)?;
        let is_ours = match token.cluster {
            // The list has tokens of another cluster only if they were restored from its backup.
            Some(named) => [cluster, AccessToken::ANY_CLUSTER].contains(&named) || listed.is_some(),
            // Release 0.2.0 names no cluster. A cluster issues no token before its bootstrap.
            None => listed.is_some() || token.created > u64::from(cluster.founded_s()),
        };
        if is_ours { Ok(listed.is_none()) } else { Err(TokenRejection::OtherCluster) }
    }

    /// Checks that the list has room for a new token. Tokens that expire have a limit of their own,
    /// so that revocations which stay for ever cannot prevent all new tokens.
    ///
    /// # Errors
    /// The limit, and what to do.
    pub fn check_capacity(&self, token: &AccessToken, now_ms: u64) -> Result<(), String> {
        let all = || self.entries.0.values();
        if all().filter(|one| !one.revoked && !one.is_expired(now_ms)).count() >= ACCESS_TOKENS_MAX
        {
            return Err(format!("a cluster has at most {ACCESS_TOKENS_MAX} tokens; revoke some"));
        }
        let expires = token.expires.is_some();
        if all().filter(|one| one.expires() == expires).count() < ACCESS_LIST_MAX {
            return Ok(());
        }
        Err(match expires {
            true => format!(
                "the list has {ACCESS_LIST_MAX} tokens with a ttl; each one leaves it a day after it has expired"
            ),
            false => format!(
                "the list has {ACCESS_LIST_MAX} tokens without a ttl, and keeps the revoked ones for ever; create this token with a ttl"
            ),
        })
    }

    /// Returns the entries with the tokens as the list has them. No signature proves the entries of
    /// a backup, and an earlier expiry time in one would end a revocation.
    pub fn as_known(&self, mut entries: AccessEntries) -> AccessEntries {
        for (id, listed) in &mut entries.0 {
            if let Some(known) = self.get(id) {
                listed.token.clone_from(&known.token);
            }
        }
        entries
    }

    /// Checks that the list is below its limits for the entries that it lacks. They may then exceed
    /// a limit once, by their number.
    ///
    /// # Errors
    /// As [`Self::check_capacity`].
    pub fn check_capacity_for_all(
        &self,
        entries: &AccessEntries,
        now_ms: u64,
    ) -> Result<(), String> {
        let new = entries.0.iter().filter(|(id, _)| self.get(id).is_none());
        let tokens = new.filter_map(|(_, listed)| listed.token.as_ref());
        let kinds: BTreeMap<bool, _> = tokens.map(|one| (one.expires.is_some(), one)).collect();
        kinds.values().try_for_each(|token| self.check_capacity(token, now_ms))
    }

    /// Adds entries, and returns the ids of those that changed.
    pub fn merge(&mut self, entries: AccessEntries) -> Vec<AccessId> {
        let mut changed = Vec::new();
        for (id, listed) in entries.0 {
            // Release 0.2.0 stores an id in upper case as it was typed.
            let id = AccessId::parse(&id.0).filter(|_| listed.token.is_none()).unwrap_or(id);
            let merged = self.get(&id).cloned().unwrap_or_default().merged(listed);
            if self.get(&id) != Some(&merged) && !merged.is_expired(self.expired_by_ms) {
                self.set(id.clone(), Some(merged));
                changed.push(id);
            }
        }
        changed
    }

    /// Drops tokens that expired a while ago, and returns their ids. No node accepts them, revoked
    /// or not.
    pub fn drop_expired(&mut self, now_ms: u64) -> Vec<AccessId> {
        self.expired_by_ms = now_ms.saturating_sub(KEPT_EXPIRED_MS);
        let expired = self.entries.0.iter().filter(|(_, one)| one.is_expired(self.expired_by_ms));
        let expired: Vec<AccessId> = expired.map(|(id, _)| id.clone()).collect();
        expired.iter().for_each(|id| self.set(id.clone(), None));
        expired
    }

    /// Replaces or removes one entry.
    pub fn set(&mut self, id: AccessId, listed: Option<ListedToken>) {
        let hash = |listed: &ListedToken| {
            // As in `AccessEntries::encode`.
            xxh3_64(&serde_json::to_vec(&(&id, listed)).unwrap_or_default())
        };
        self.digest ^= self.entries.0.remove(&id).iter().chain(&listed).fold(0, |a, b| a ^ hash(b));
        self.entries.0.extend(listed.map(|listed| (id, listed)));
    }
}

// Former names, kept for compatibility.
#[doc(hidden)]
impl AccessList {
    pub fn check_room(&self, token: &AccessToken, now_ms: u64) -> Result<(), String> {
        self.check_capacity(token, now_ms)
    }

    pub fn check_room_for_all(&self, entries: &AccessEntries, now_ms: u64) -> Result<(), String> {
        self.check_capacity_for_all(entries, now_ms)
    }
}
