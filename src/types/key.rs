//! Keys, their tokens, and the slots that the tokens fall into.
//!
//! `token = xxh3_64(key)`, seeded by the cluster ID. The token's first byte is the slot.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::id::ClusterId;
use super::limits::KEY_BYTES_MAX;

/// A key: any 1 to [`KEY_BYTES_MAX`] bytes, compared bytewise. Clones share the bytes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(Bytes);

/// Why a key is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    #[error("the key is empty")]
    Empty,
    #[error("the key is {0} bytes long; the limit is {KEY_BYTES_MAX}")]
    TooLong(usize),
}

impl Key {
    /// # Errors
    /// Fails if the key is empty or longer than [`KEY_BYTES_MAX`].
    pub fn new(bytes: impl Into<Bytes>) -> Result<Self, KeyError> {
        let bytes = bytes.into();
        match bytes.len() {
            0 => Err(KeyError::Empty),
            n if n > KEY_BYTES_MAX => Err(KeyError::TooLong(n)),
            _ => Ok(Self(bytes)),
        }
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the shared buffer, so that a message can hold the key without copying it.
    pub fn bytes(&self) -> &Bytes {
        &self.0
    }

    /// Returns a deep copy, which does not keep the original's buffer alive.
    pub fn deep_copy(&self) -> Self {
        Self(Bytes::copy_from_slice(&self.0))
    }

    pub fn token(&self, seed: TokenSeed) -> Token {
        seed.token(&self.0)
    }
}

impl fmt::Display for Key {
    /// Prints the key as text if it is UTF-8 without control characters, else as escaped bytes.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match std::str::from_utf8(&self.0) {
            Ok(text) if !text.chars().any(char::is_control) => f.write_str(text),
            _ => write!(f, "{}", self.0.escape_ascii()),
        }
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({self})")
    }
}

/// The cluster-specific seed for hashing keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TokenSeed(u64);

impl TokenSeed {
    pub fn for_cluster(cluster: ClusterId) -> Self {
        Self(xxh3_64(cluster.0.as_bytes()))
    }

    /// Returns the token of a key's bytes, for callers that do not need a [`Key`].
    pub fn token(self, key: &[u8]) -> Token {
        Token(xxh3_64_with_seed(key, self.0))
    }
}

/// The 64-bit hash of a key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token(pub u64);

impl Token {
    pub fn slot(self) -> Slot {
        Slot(self.0.to_be_bytes()[0])
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// One of 256 equal parts of the keyspace: the first byte of the token.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Slot(pub u8);

impl Slot {
    pub const COUNT: usize = 256;

    /// Returns all slots, in order.
    pub fn all() -> impl DoubleEndedIterator<Item = Slot> + ExactSizeIterator + Clone {
        (0..Self::COUNT).map(|n| Slot(n as u8))
    }

    pub fn index(self) -> usize {
        usize::from(self.0)
    }
}

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:02x}", self.0)
    }
}

impl fmt::Debug for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use uuid::Uuid;

    #[test]
    fn keys_outside_the_length_limits_are_rejected() {
        assert_eq!(Key::new(Bytes::new()), Err(KeyError::Empty));
        assert!(Key::new(vec![0u8; KEY_BYTES_MAX]).is_ok());
        assert_eq!(
            Key::new(vec![0u8; KEY_BYTES_MAX + 1]),
            Err(KeyError::TooLong(KEY_BYTES_MAX + 1))
        );
    }

    #[test]
    fn token_depends_only_on_the_key_and_the_cluster() {
        let seed = TokenSeed::for_cluster(ClusterId(Uuid::from_u128(1)));
        let token = Key::new("name").unwrap().token(seed);
        assert_eq!(token.to_string(), Key::new("name").unwrap().token(seed).to_string());
        assert_eq!(token.slot().0, (token.0 >> 56) as u8);

        let other = TokenSeed::for_cluster(ClusterId(Uuid::from_u128(2)));
        assert_ne!(token, Key::new("name").unwrap().token(other));
    }

    #[test]
    fn keys_print_as_text_or_escaped() {
        assert_eq!(Key::new("a/b 🦀").unwrap().to_string(), "a/b 🦀");
        assert_eq!(Key::new(vec![0xff, b'a', 0]).unwrap().to_string(), "\\xffa\\x00");
        assert_eq!(Key::new("a\nb").unwrap().to_string(), "a\\nb");
    }
}
