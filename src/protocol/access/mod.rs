//! The access tokens of a cluster, as far as one node knows them.
//!
//! A signature proves that a token is valid, so a node also accepts tokens that are not in its
//! list. The list shows people which tokens exist. It also has the revoked ones, which no node may
//! accept.
//!
//! Invariants:
//! - Two lists merge to the same result in any order. A revocation wins every merge.
//! - A revocation stays until the token has expired. Without an expiry time it stays for ever.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::types::limits::{ACCESS_LIST_MAX, ACCESS_TOKENS_MAX};
use crate::types::{AccessId, AccessToken, Grants};

/// How long an expired token stays listed. The clocks of nodes differ by less.
const KEPT_EXPIRED_MS: u64 = 24 * 3600 * 1000;

/// One token in the list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedToken {
    /// `None` if the token was revoked by its id alone, and the list did not have it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<AccessToken>,
    #[serde(default)]
    pub revoked: bool,
}

impl ListedToken {
    /// Drops the grants of a revoked token, which may be long and have no effect any more.
    fn shorten(&mut self) {
        if self.revoked
            && let Some(token) = &mut self.token
        {
            token.grants = Grants::default();
        }
    }
}

/// The list of a cluster's access tokens.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct AccessList(BTreeMap<AccessId, ListedToken>);

impl AccessList {
    pub fn iter(&self) -> impl Iterator<Item = (&AccessId, &ListedToken)> {
        self.0.iter()
    }

    pub fn is_revoked(&self, id: &AccessId) -> bool {
        self.0.get(id).is_some_and(|listed| listed.revoked)
    }

    /// Adds a new token.
    ///
    /// # Errors
    /// The list is full.
    pub fn add(&mut self, token: AccessToken, now_ms: u64) -> Result<(), String> {
        self.drop_expired(now_ms);
        let is_valid = |listed: &&ListedToken| {
            !listed.revoked && !listed.token.as_ref().is_some_and(|t| t.is_expired(now_ms))
        };
        if self.0.values().filter(is_valid).count() >= ACCESS_TOKENS_MAX {
            return Err(format!("a cluster has at most {ACCESS_TOKENS_MAX} tokens; revoke some"));
        }
        if self.0.len() >= ACCESS_LIST_MAX {
            return Err("the list of revoked and expired tokens is full; try again tomorrow".into());
        }
        self.0.insert(token.id.clone(), ListedToken { token: Some(token), revoked: false });
        Ok(())
    }

    /// Revokes a token, even if the list does not have it.
    pub fn revoke(&mut self, id: AccessId) {
        let listed = self.0.entry(id).or_default();
        listed.revoked = true;
        listed.shorten();
    }

    /// Adds what another node knows. Returns whether this list changed.
    pub fn merge(&mut self, theirs: Self, now_ms: u64) -> bool {
        let before = self.digest();
        for (id, listed) in theirs.0 {
            let ours = self.0.entry(id).or_default();
            ours.revoked |= listed.revoked;
            // Both are the same token, unless two were signed with one id.
            ours.token = ours.token.take().max(listed.token);
            ours.shorten();
        }
        self.drop_expired(now_ms);
        self.digest() != before
    }

    /// Drops tokens that expired a while ago. No node accepts them, revoked or not.
    pub fn drop_expired(&mut self, now_ms: u64) {
        let then = now_ms.saturating_sub(KEPT_EXPIRED_MS);
        self.0.retain(|_, listed| !listed.token.as_ref().is_some_and(|t| t.is_expired(then)));
    }

    /// Returns the list in JSON, for the disk and for other nodes.
    pub fn encode(&self) -> Vec<u8> {
        // Strings, numbers and lists under string keys: serializing them to memory cannot fail.
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Reads the list that [`Self::encode`] wrote.
    ///
    /// # Errors
    /// The text is no such list.
    pub fn decode(text: &[u8]) -> Result<Self, String> {
        serde_json::from_slice(text).map_err(|error| error.to_string())
    }

    /// Returns a number that is equal for equal lists.
    pub fn digest(&self) -> u64 {
        xxh3_64(&self.encode())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;

    fn token(id: u8, expires: Option<u64>) -> AccessToken {
        let grants = Grants { admin: true, ..Grants::default() };
        let id = AccessId(id.to_string());
        AccessToken { name: format!("t{}", id.0), id, created: 0, expires, grants }
    }

    /// A list after some tokens were created and revoked.
    fn list() -> impl Strategy<Value = AccessList> {
        prop::collection::vec((0u8..6, any::<bool>()), 0..8).prop_map(|steps| {
            let mut list = AccessList::default();
            for (id, revokes) in steps {
                let id_text = AccessId(id.to_string());
                match revokes {
                    true => list.revoke(id_text),
                    false if !list.is_revoked(&id_text) => {
                        list.add(token(id, None), NOW_MS).unwrap()
                    }
                    false => {}
                }
            }
            list
        })
    }

    proptest! {
        #[test]
        fn merging_is_independent_of_the_order_and_keeps_revocations(
            (a, b, c) in (list(), list(), list()),
        ) {
            let merged = |lists: [&AccessList; 3]| {
                let mut all = AccessList::default();
                for list in lists {
                    all.merge(list.clone(), NOW_MS);
                }
                all
            };
            let all = merged([&a, &b, &c]);
            prop_assert_eq!(&all, &merged([&c, &a, &b]));
            prop_assert_eq!(&all, &merged([&all, &b, &b]));
            for list in [&a, &b, &c] {
                for (id, listed) in list.iter() {
                    prop_assert!(!listed.revoked || all.is_revoked(id));
                }
            }
            prop_assert_eq!(AccessList::decode(&all.encode()), Ok(all));
        }
    }

    #[test]
    fn revocation_stays_until_the_token_has_expired_everywhere() {
        let expires = NOW_MS / 1000;
        let mut list = AccessList::default();
        list.add(token(1, Some(expires)), 0).unwrap();
        list.add(token(2, None), 0).unwrap();
        ["1", "2"].iter().for_each(|id| list.revoke(AccessId((*id).to_owned())));
        list.drop_expired(NOW_MS + 1000);
        assert!(list.is_revoked(&AccessId("1".into())));
        list.drop_expired(NOW_MS + KEPT_EXPIRED_MS);
        assert!(!list.is_revoked(&AccessId("1".into())));
        list.drop_expired(u64::MAX);
        assert!(list.is_revoked(&AccessId("2".into())));
    }

    #[test]
    fn full_list_still_revokes_and_forgets_expired_tokens() {
        let mut list = AccessList::default();
        let numbered =
            |n: usize, expires| AccessToken { id: AccessId(n.to_string()), ..token(0, expires) };
        let soon = Some(NOW_MS / 1000 + 1);
        (0..ACCESS_TOKENS_MAX).for_each(|n| list.add(numbered(n, soon), NOW_MS).unwrap());
        let next = numbered(ACCESS_TOKENS_MAX, None);
        assert!(list.add(next.clone(), NOW_MS).is_err());
        assert!(list.clone().add(next.clone(), NOW_MS + 1000).is_ok(), "the others have expired");
        list.revoke(AccessId("0".into()));
        list.add(next, NOW_MS).unwrap();
    }
}
