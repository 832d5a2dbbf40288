//! Access tokens and the permissions they grant.
//!
//! The fields are serialized under their RFC 7519 names, so that standard JWT tools can display
//! them.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::id::ClusterId;
use super::limits::{ACCESS_PREFIXES_MAX, ACCESS_TOKEN_NAME_BYTES_MAX, KEY_BYTES_MAX};

/// The length of a token ID, in hexadecimal digits.
const ID_DIGITS: usize = 12;
/// The name of the token that the CLI signs for itself.
const CLI_TOKEN_NAME: &str = "a3";
/// How long the CLI's own token is valid, in seconds. It must outlast long exports and watches.
const CLI_TOKEN_LIFETIME_S: u64 = 7 * 24 * 3600;

/// The unique ID of an access token, used to revoke it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct AccessTokenId(pub String);

impl AccessTokenId {
    /// Creates an ID from 48 random bits.
    pub fn from_random(random: Uuid) -> Self {
        Self(random.simple().to_string()[..ID_DIGITS].to_owned())
    }

    /// Parses an ID, ignoring case.
    pub fn parse(text: &str) -> Option<Self> {
        let is_id = text.len() == ID_DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_id.then(|| Self(text.to_ascii_lowercase()))
    }
}

/// The claims of an access token. Clients send them in signed form.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AccessToken {
    #[serde(rename = "jti")]
    pub id: AccessTokenId,
    /// A human-readable name, which need not be unique.
    #[serde(rename = "sub")]
    pub name: String,
    /// When the token was created, in seconds since 1970.
    #[serde(rename = "iat")]
    pub created: u64,
    /// When the token expires, in seconds since 1970.
    #[serde(rename = "exp", default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<u64>,
    /// The cluster in which the token is valid. Other clusters with the same CA must reject the
    /// token, because they would not learn of its revocation. `None` for the CLI's own tokens and
    /// those from release 0.2.0.
    #[serde(rename = "aud", default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterId>,
    /// The token that created this one, or `None` if the CLI created it using the CA.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub creator: Option<AccessTokenId>,
    /// The ID of the CA that signed the token. `None` if no node has verified the token since 0.13.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<String>,
    #[serde(flatten)]
    pub grants: Grants,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Grants {
    /// Allows everything, including topology changes.
    #[serde(default, skip_serializing_if = "is_false")]
    pub admin: bool,
    /// Allows `GET /metrics`.
    #[serde(default, skip_serializing_if = "is_false")]
    pub metrics: bool,
    /// The key prefixes that may be read. An empty prefix matches every key.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub read: Vec<String>,
    /// The prefixes of keys that may be read and written.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub write: Vec<String>,
}

impl Grants {
    /// Whether all keys with this prefix may be read.
    pub fn may_read(&self, prefix: &[u8]) -> bool {
        self.may_write(prefix) || is_prefix_granted(&self.read, prefix)
    }

    /// Whether all keys with this prefix may be written.
    pub fn may_write(&self, prefix: &[u8]) -> bool {
        self.admin || is_prefix_granted(&self.write, prefix)
    }

    /// Whether the token may view the cluster's state. A metrics-only token may not.
    pub fn may_see_cluster(&self) -> bool {
        self.admin || !self.read.is_empty() || !self.write.is_empty()
    }
}

impl AccessToken {
    /// The cluster ID used in a token that is signed before its cluster exists, as in `a3 dev`.
    pub const ANY_CLUSTER: ClusterId = ClusterId(Uuid::nil());

    /// Creates the token that the CLI signs for itself with the CA. It is never saved or printed,
    /// so it needs no revocation and works even on a node that lacks the revocation list.
    pub fn for_cli(id: AccessTokenId, now_s: u64) -> Self {
        Self {
            id,
            name: CLI_TOKEN_NAME.to_owned(),
            created: now_s,
            expires: Some(now_s + CLI_TOKEN_LIFETIME_S),
            cluster: None,
            creator: None,
            ca: None,
            grants: Grants { admin: true, ..Grants::default() },
        }
    }

    /// Whether this token was created by [`Self::for_cli`] or its equivalent in release 0.2.0.
    pub fn is_cli_token(&self) -> bool {
        self.cluster.is_none()
            && self.name == CLI_TOKEN_NAME
            && self.expires == Some(self.created.saturating_add(CLI_TOKEN_LIFETIME_S))
    }

    /// Checks the limits of a new token.
    ///
    /// # Errors
    /// Returns a message for the user who is creating the token.
    pub fn check(&self) -> Result<(), String> {
        let Self { name, grants, .. } = self;
        if name.is_empty() || name.len() > ACCESS_TOKEN_NAME_BYTES_MAX {
            return Err(format!("the name must be 1 to {ACCESS_TOKEN_NAME_BYTES_MAX} bytes long"));
        }

        if grants.read.len() + grants.write.len() > ACCESS_PREFIXES_MAX {
            return Err(format!("a token can have at most {ACCESS_PREFIXES_MAX} prefixes"));
        }
        let prefix_bytes: usize = grants.read.iter().chain(&grants.write).map(String::len).sum();
        if prefix_bytes > KEY_BYTES_MAX {
            return Err(format!("the prefixes must not exceed {KEY_BYTES_MAX} bytes in total"));
        }

        if *grants == Grants::default() {
            return Err("the token has no permissions: add read, write, metrics or admin".into());
        }
        Ok(())
    }

    pub fn is_expired(&self, now_ms: u64) -> bool {
        self.expires.is_some_and(|expires| expires.saturating_mul(1000) <= now_ms)
    }
}

fn is_prefix_granted(granted: &[String], prefix: &[u8]) -> bool {
    granted.iter().any(|granted| prefix.starts_with(granted.as_bytes()))
}

#[expect(
    clippy::trivially_copy_pass_by_ref,
    reason = "`skip_serializing_if` requires a function that takes a reference"
)]
fn is_false(flag: &bool) -> bool {
    !flag
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_grants_only_the_keys_that_begin_with_it() {
        let grants = Grants {
            read: vec!["catalog/".into()],
            write: vec!["orders/".into()],
            ..Grants::default()
        };

        for (key, read, write) in [
            ("orders/1", true, true),
            ("orders/", true, true),
            ("orders", false, false),
            ("ORDERS/1", false, false),
            ("catalog/1", true, false),
            ("", false, false),
        ] {
            let key = key.as_bytes();
            assert_eq!((grants.may_read(key), grants.may_write(key)), (read, write), "{key:?}");
        }

        assert!(Grants { read: vec![String::new()], ..Grants::default() }.may_read(b""));
        assert!(Grants { admin: true, ..Grants::default() }.may_write(b""));
    }
}
