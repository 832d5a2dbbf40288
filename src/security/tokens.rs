//! Signs and verifies access tokens.
//!
//! A token is a JSON Web Token (RFC 7519) signed with HMAC-SHA256. The key is derived from the
//! cluster CA, so any node can verify any token, and replacing the CA invalidates all of them.

use a3_types::AccessToken;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hmac;

/// `{"alg":"HS256","typ":"JWT"}` in base64. Any other header is rejected, so that a token cannot
/// choose its own verification algorithm.
const JWT_HEADER: &str = "eyJhbGciOiJIUzI1NiIsInR5cCI6IkpXVCJ9";
/// The label used to derive the token signing key, which keeps that key independent of any other
/// use of the CA's private key.
const DERIVATION_LABEL: &[u8] = b"a3.store access tokens";

/// Signs and checks access tokens.
#[derive(Clone, Debug)]
pub struct TokenSigner {
    /// One key per CA. New tokens are signed with the first.
    keys: Vec<SigningKey>,
}

#[derive(Clone, Debug)]
struct SigningKey {
    /// The ID of the CA from which the key is derived.
    ca: String,
    key: hmac::Key,
}

impl TokenSigner {
    /// Derives the signing keys from the CAs' IDs and private keys.
    pub(super) fn new<'a>(cas: impl Iterator<Item = (String, &'a [u8])>) -> Self {
        let key = |(ca, private): (String, &[u8])| {
            let derived = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, private), DERIVATION_LABEL);
            SigningKey { ca, key: hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref()) }
        };
        Self { keys: cas.map(key).collect() }
    }

    /// Returns the ID of the CA with which new tokens are signed.
    pub(crate) fn ca(&self) -> Option<String> {
        self.keys.first().map(|key| key.ca.clone())
    }

    /// Whether the token is known to be signed by a CA that this node no longer trusts.
    pub(crate) fn has_retired_ca(&self, token: &AccessToken) -> bool {
        token.ca.as_ref().is_some_and(|ca| self.keys.iter().all(|key| key.ca != *ca))
    }

    /// Encodes and signs a token, returning the string that clients send.
    pub fn sign(&self, token: &AccessToken) -> String {
        // Serialization cannot fail, because the claims are only strings, numbers and lists.
        let claims = serde_json::to_vec(token).unwrap_or_default();
        let mut text = format!("{JWT_HEADER}.{}", URL_SAFE_NO_PAD.encode(claims));
        if let Some(SigningKey { key, .. }) = self.keys.first() {
            let signature = hmac::sign(key, text.as_bytes());
            text = format!("{text}.{}", URL_SAFE_NO_PAD.encode(signature));
        }
        text
    }

    /// Verifies and decodes a token. Returns `None` unless one of the cluster's CAs signed it.
    pub fn verify(&self, text: &str) -> Option<AccessToken> {
        let ca = Some(self.find_signing_key(text)?.ca.clone());

        let (payload, _signature) = text.rsplit_once('.')?;
        let claims = decode_claims(payload.strip_prefix(JWT_HEADER)?.strip_prefix('.')?)?;
        Some(AccessToken { ca, ..claims })
    }

    /// Returns a signer that uses only the CA that signed this token.
    pub(crate) fn signer_of(&self, text: &str) -> Option<Self> {
        Some(Self { keys: vec![self.find_signing_key(text)?.clone()] })
    }

    fn find_signing_key(&self, text: &str) -> Option<&SigningKey> {
        let (payload, signature) = text.rsplit_once('.')?;
        let signature = URL_SAFE_NO_PAD.decode(signature).ok()?;
        self.keys.iter().find(|key| hmac::verify(&key.key, payload.as_bytes(), &signature).is_ok())
    }

    /// Decodes a token's claims without verifying its signature.
    pub fn unverified_claims(text: &str) -> Option<AccessToken> {
        decode_claims(text.strip_prefix(JWT_HEADER)?.split('.').nth(1)?)
    }

    /// Returns the byte offset of the first token in `text`.
    pub(crate) fn find_token_offset(text: &str) -> Option<usize> {
        text.find(JWT_HEADER)
    }
}

fn decode_claims(claims: &str) -> Option<AccessToken> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(claims).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use a3_types::{AccessTokenId, Grants};

    use super::*;

    fn token() -> AccessToken {
        AccessToken {
            id: AccessTokenId("k7Qm2p9x41Zc".into()),
            name: "shop".into(),
            created: 1_800_000_000,
            expires: Some(1_800_000_060),
            cluster: Some(AccessToken::ANY_CLUSTER),
            creator: None,
            ca: None,
            grants: Grants { write: vec!["orders/".into()], ..Grants::default() },
        }
    }

    #[test]
    fn only_unchanged_tokens_of_known_cas_are_accepted() {
        let signer_with =
            |cas: &[&str]| TokenSigner::new(cas.iter().map(|ca| ((*ca).to_owned(), ca.as_bytes())));
        let (signer, other) = (signer_with(&["ours"]), signer_with(&["theirs"]));
        let verified = AccessToken { ca: Some("ours".into()), ..token() };

        let text = signer.sign(&token());
        assert_eq!(signer.verify(&text), Some(verified.clone()));
        assert!(other.has_retired_ca(&verified) && !signer.has_retired_ca(&verified));
        assert!(!other.has_retired_ca(&token()));
        assert_eq!(other.verify(&text), None);
        assert_eq!(signer_with(&["theirs", "ours"]).verify(&text), Some(verified));

        for at in 0..text.len() {
            let mut changed = text.clone().into_bytes();
            changed[at] = if changed[at] == b'A' { b'B' } else { b'A' };
            let changed = String::from_utf8(changed).unwrap();
            assert!(signer.verify(&changed).is_none(), "{at}: {changed}");
        }

        for bad in ["", ".", "..", JWT_HEADER, &text[..text.len() - 1], &format!("{text}.")] {
            assert_eq!(signer.verify(bad), None, "{bad}");
        }
        let unsigned = text.rsplit_once('.').unwrap().0;
        assert_eq!(signer.verify(&format!("{unsigned}.")), None);
    }
}
