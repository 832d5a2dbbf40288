//! The signatures of access tokens.
//!
//! A token is a JSON Web Token (RFC 7519) with HMAC-SHA256. The key comes from the CA of the
//! cluster, so every node can check every token, and a new CA ends all tokens.

use a3_types::AccessToken;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hmac;

/// `{"alg":"HS256","typ":"JWT"}` in base64. Another header is refused, so a token cannot choose how
/// it is checked.
const HEADER: &str = "eyJhbGciOiJIUzI1NiIsInR5cCI6IkpXVCJ9";
/// Separates these keys from everything else for which the CA's key is used.
const PURPOSE: &[u8] = b"a3.store access tokens";

/// Signs and checks access tokens.
#[derive(Clone, Debug)]
pub struct TokenSigner {
    /// One for each CA. The first one signs.
    keys: Vec<hmac::Key>,
}

impl TokenSigner {
    /// Takes the private keys of the cluster's CAs.
    pub(super) fn new<'a>(private_keys: impl Iterator<Item = &'a [u8]>) -> Self {
        let key = |private: &[u8]| {
            let derived = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, private), PURPOSE);
            hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref())
        };
        Self { keys: private_keys.map(key).collect() }
    }

    /// Returns the text that the client sends.
    pub fn sign(&self, token: &AccessToken) -> String {
        // Strings, numbers and lists under string keys: serializing them to memory cannot fail.
        let claims = serde_json::to_vec(token).unwrap_or_default();
        let mut text = format!("{HEADER}.{}", URL_SAFE_NO_PAD.encode(claims));
        if let Some(key) = self.keys.first() {
            let signature = hmac::sign(key, text.as_bytes());
            text = format!("{text}.{}", URL_SAFE_NO_PAD.encode(signature));
        }
        text
    }

    /// Returns the token in a text. `None` if no CA of this cluster has signed it.
    pub fn verify(&self, text: &str) -> Option<AccessToken> {
        self.key_of(text)?;
        decoded(text.rsplit_once('.')?.0.strip_prefix(HEADER)?.strip_prefix('.')?)
    }

    /// Returns a signer with only the CA that has signed this text.
    pub fn signer_of(&self, text: &str) -> Option<Self> {
        Some(Self { keys: vec![self.key_of(text)?.clone()] })
    }

    fn key_of(&self, text: &str) -> Option<&hmac::Key> {
        let (signed, signature) = text.rsplit_once('.')?;
        let signature = URL_SAFE_NO_PAD.decode(signature).ok()?;
        self.keys.iter().find(|key| hmac::verify(key, signed.as_bytes(), &signature).is_ok())
    }

    /// Returns what a text claims to be, without a check of its signature.
    pub fn claims_of(text: &str) -> Option<AccessToken> {
        decoded(text.strip_prefix(HEADER)?.split('.').nth(1)?)
    }

    /// Returns where the first token in a text begins.
    pub fn find_in(text: &str) -> Option<usize> {
        text.find(HEADER)
    }
}

fn decoded(claims: &str) -> Option<AccessToken> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(claims).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use a3_types::{AccessId, Grants};

    use super::*;

    fn token() -> AccessToken {
        AccessToken {
            id: AccessId("k7Qm2p9x41Zc".into()),
            name: "shop".into(),
            created: 1_800_000_000,
            expires: Some(1_800_000_060),
            cluster: Some(AccessToken::ANY_CLUSTER),
            creator: None,
            grants: Grants { write: vec!["orders/".into()], ..Grants::default() },
        }
    }

    #[test]
    fn only_unchanged_tokens_of_known_cas_are_accepted() {
        let (ours, theirs): (&[u8], &[u8]) = (b"our key", b"their key");
        let signer = TokenSigner::new([ours].into_iter());
        let other = TokenSigner::new([theirs].into_iter());
        let text = signer.sign(&token());
        assert_eq!(signer.verify(&text), Some(token()));
        assert_eq!(other.verify(&text), None);
        assert_eq!(TokenSigner::new([theirs, ours].into_iter()).verify(&text), Some(token()));
        for at in 0..text.len() {
            let mut changed = text.clone().into_bytes();
            changed[at] = if changed[at] == b'A' { b'B' } else { b'A' };
            let changed = String::from_utf8(changed).unwrap();
            assert!(signer.verify(&changed).is_none(), "{at}: {changed}");
        }
        for bad in ["", ".", "..", HEADER, &text[..text.len() - 1], &format!("{text}.")] {
            assert_eq!(signer.verify(bad), None, "{bad}");
        }
        let unsigned = text.rsplit_once('.').unwrap().0;
        assert_eq!(signer.verify(&format!("{unsigned}.")), None);
    }
}
