//! One node's list of the cluster's access tokens.
//!
//! A token is valid because of its signature, so a node accepts even tokens that it has never seen.
//! The list shows operators which tokens exist, and records the revoked ones, which no node may
//! accept. [`quorum`] decides how many members must store a revocation.
//!
//! Invariants:
//! - Two lists merge to the same result in any order. A revocation wins every merge.
//! - A revocation is kept until the token expires, or forever if it has no expiry time.
//! - The cost of a merge depends only on the incoming entries, not on the size of the list.

pub mod quorum;
#[cfg(test)]
mod tests;
pub mod warnings;

use std::collections::BTreeMap;

use a3_types::limits::{ACCESS_LIST_ENTRIES_MAX, ACCESS_TOKENS_MAX};
use a3_types::{AccessToken, AccessTokenId, ClusterId, Grants, WarningCause};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

/// How long an expired token stays listed. This must exceed any clock skew between nodes.
const EXPIRED_RETENTION_MS: u64 = 24 * 3600 * 1000;

/// Why a node rejects a token despite its valid signature.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenRejection {
    #[error("has expired")]
    Expired,
    #[error("was revoked")]
    Revoked,
    #[error("belongs to another cluster with the same CA, possibly one that no longer exists")]
    OtherCluster,
    #[error("cannot be checked until this node has fetched the revocations from the other members")]
    ListIncomplete,
}

impl TokenRejection {
    /// Returns `None` if the token itself is not at fault.
    pub fn warning_cause(self) -> Option<WarningCause> {
        match self {
            Self::Expired => Some(WarningCause::TokenExpired),
            Self::Revoked => Some(WarningCause::TokenRevoked),
            Self::OtherCluster => Some(WarningCause::TokenOfOtherCluster),
            Self::ListIncomplete => None,
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedToken {
    /// `None` if only the token's ID is known, which can happen because release 0.2.0 allowed
    /// revoking a token that was not in the list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<AccessToken>,
    #[serde(default)]
    pub revoked: bool,
}

impl ListedToken {
    fn merged_with(self, other: Self) -> Self {
        let revoked = self.revoked || other.revoked;
        // Keep the more complete copy, because older releases drop fields that they do not know.
        let mut token = self.token.max(other.token);
        if revoked && let Some(token) = &mut token {
            // A revoked token's grants have no effect, and can be large.
            token.grants = Grants::default();
        }
        Self { token, revoked }
    }

    fn is_expired(&self, now_ms: u64) -> bool {
        self.token.as_ref().is_some_and(|token| token.is_expired(now_ms))
    }

    fn has_expiry(&self) -> bool {
        self.token.as_ref().is_some_and(|token| token.expires.is_some())
    }
}

/// All or part of a list, in the form in which nodes send and store it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct AccessEntries(pub BTreeMap<AccessTokenId, ListedToken>);

impl AccessEntries {
    pub fn single(token: AccessToken, revoked: bool) -> Self {
        Self([(token.id.clone(), ListedToken { token: Some(token), revoked })].into())
    }

    /// Encodes the entries as JSON.
    pub fn encode(&self) -> Vec<u8> {
        // Serialization cannot fail, because it writes to memory and all map keys are strings.
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Parses the output of [`Self::encode`]. Empty input yields no entries.
    ///
    /// # Errors
    /// Fails if the input is not a valid list of tokens.
    pub fn decode(text: &[u8]) -> Result<Self, String> {
        if text.is_empty() {
            return Ok(Self::default());
        }
        serde_json::from_slice(text).map_err(|error| error.to_string())
    }

    /// Returns the entries that are missing or different in `other`.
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
    expiry_cutoff_ms: u64,
}

impl AccessList {
    pub fn entries(&self) -> &AccessEntries {
        &self.entries
    }

    pub fn get(&self, id: &AccessTokenId) -> Option<&ListedToken> {
        self.entries.0.get(id)
    }

    /// Returns the entries with these IDs, skipping unknown ones.
    pub fn entries_for<'a>(
        &self,
        ids: impl IntoIterator<Item = &'a AccessTokenId>,
    ) -> AccessEntries {
        let found = ids.into_iter().filter_map(|id| Some((id.clone(), self.get(id)?.clone())));
        AccessEntries(found.collect())
    }

    /// Returns a hash of the list, which lets nodes compare their lists cheaply.
    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// Checks whether a correctly signed token may be used. Returns `Ok(true)` if the caller should
    /// also add it to the list. `complete_for` is the ID of this node's cluster, or `None` while
    /// the list may still be missing revocations.
    ///
    /// # Errors
    /// Fails if the token is revoked, expired or from another cluster, or cannot be checked yet.
    pub fn check_token(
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
        if token.is_cli_token() {
            return Ok(false);
        }

        let cluster = complete_for.ok_or(TokenRejection::ListIncomplete)?;
        let is_ours = match token.cluster {
            // Another cluster's tokens are listed only if they were restored from its backup.
            Some(issuer) => {
                [cluster, AccessToken::ANY_CLUSTER].contains(&issuer) || listed.is_some()
            }
            // Tokens issued by release 0.2.0 carry no cluster ID. Accept one if it is listed or was
            // created after this cluster was bootstrapped.
            None => listed.is_some() || token.created > u64::from(cluster.created_at_s()),
        };
        if is_ours { Ok(listed.is_none()) } else { Err(TokenRejection::OtherCluster) }
    }

    /// Returns the listed copy of a verified token with its CA filled in, if the list lacks that.
    /// Tokens that were restored from a backup or created by an earlier release have none.
    pub fn with_missing_ca(&self, verified: &AccessToken) -> Option<AccessToken> {
        let listed = self.get(&verified.id)?.token.as_ref().filter(|listed| listed.ca.is_none())?;
        Some(AccessToken { ca: Some(verified.ca.clone()?), ..listed.clone() })
    }

    /// Checks that the list has space for a new token. Tokens without a TTL stay in the list
    /// forever, even after they are revoked. Tokens with a TTL therefore count toward a separate
    /// limit, so that they cannot be crowded out.
    ///
    /// # Errors
    /// Returns a message that explains which limit was reached and what to do about it.
    pub fn check_capacity(&self, token: &AccessToken, now_ms: u64) -> Result<(), String> {
        let entries = &self.entries.0;
        let active = entries.values().filter(|entry| !entry.revoked && !entry.is_expired(now_ms));
        if active.count() >= ACCESS_TOKENS_MAX {
            return Err(format!(
                "a cluster can have at most {ACCESS_TOKENS_MAX} tokens; revoke some first"
            ));
        }

        let has_ttl = token.expires.is_some();
        if entries.values().filter(|entry| entry.has_expiry() == has_ttl).count()
            < ACCESS_LIST_ENTRIES_MAX
        {
            Ok(())
        } else if has_ttl {
            Err(format!(
                "the limit of {ACCESS_LIST_ENTRIES_MAX} tokens with a ttl has been reached; a token \
                 stops counting one day after it expires"
            ))
        } else {
            Err(format!(
                "the limit of {ACCESS_LIST_ENTRIES_MAX} tokens without a ttl (including revoked ones) \
                 has been reached; create this token with a ttl"
            ))
        }
    }

    /// Replaces each token in `entries` with this list's copy of that token, if there is one.
    /// Entries from a backup are not signed, and a forged expiry time could otherwise make a
    /// revocation expire early.
    pub fn substitute_known_tokens(&self, mut entries: AccessEntries) -> AccessEntries {
        for (id, listed) in &mut entries.0 {
            if let Some(known) = self.get(id) {
                listed.token.clone_from(&known.token);
            }
        }
        entries
    }

    /// Checks that the list is not already full for any of the new entries. Each entry is checked
    /// separately, so a batch may overshoot a limit. Later batches are then rejected.
    ///
    /// # Errors
    /// Fails like [`Self::check_capacity`].
    pub fn check_capacity_for_all(
        &self,
        entries: &AccessEntries,
        now_ms: u64,
    ) -> Result<(), String> {
        let new = entries.0.iter().filter(|(id, _)| self.get(id).is_none());
        let tokens = new.filter_map(|(_, listed)| listed.token.as_ref());
        let one_of_each_kind: BTreeMap<bool, _> =
            tokens.map(|entry| (entry.expires.is_some(), entry)).collect();
        one_of_each_kind.values().try_for_each(|token| self.check_capacity(token, now_ms))
    }

    /// Merges entries into the list, and returns the IDs of those that changed.
    pub fn merge(&mut self, entries: AccessEntries) -> Vec<AccessTokenId> {
        let mut changed = Vec::new();
        for (mut id, listed) in entries.0 {
            // Release 0.2.0 stored unknown IDs exactly as typed, possibly in uppercase.
            if listed.token.is_none()
                && let Some(normalized) = AccessTokenId::parse(&id.0)
            {
                id = normalized;
            }

            let merged = self.get(&id).cloned().unwrap_or_default().merged_with(listed);
            if self.get(&id) != Some(&merged) && !merged.is_expired(self.expiry_cutoff_ms) {
                self.set(id.clone(), Some(merged));
                changed.push(id);
            }
        }
        changed
    }

    /// Drops long-expired tokens, and returns their IDs. Their revocations are no longer needed,
    /// because every node rejects these tokens anyway.
    pub fn drop_expired(&mut self, now_ms: u64) -> Vec<AccessTokenId> {
        self.expiry_cutoff_ms = now_ms.saturating_sub(EXPIRED_RETENTION_MS);

        let expired =
            self.entries.0.iter().filter(|(_, entry)| entry.is_expired(self.expiry_cutoff_ms));
        let expired: Vec<AccessTokenId> = expired.map(|(id, _)| id.clone()).collect();
        for id in &expired {
            self.set(id.clone(), None);
        }
        expired
    }

    /// Replaces or removes one entry.
    pub fn set(&mut self, id: AccessTokenId, listed: Option<ListedToken>) {
        if let Some(old) = self.entries.0.remove(&id) {
            self.digest ^= hash_entry(&id, &old);
        }
        if let Some(new) = listed {
            self.digest ^= hash_entry(&id, &new);
            self.entries.0.insert(id, new);
        }
    }
}

fn hash_entry(id: &AccessTokenId, listed: &ListedToken) -> u64 {
    // Serialization cannot fail; see `AccessEntries::encode`.
    xxh3_64(&serde_json::to_vec(&(id, listed)).unwrap_or_default())
}
