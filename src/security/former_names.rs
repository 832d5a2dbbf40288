//! Hidden aliases that keep code written against earlier releases compiling.
//!
//! Aliases of types, free functions and constants stay in the modules that export them.

#![expect(non_upper_case_globals, reason = "the constants stand in for renamed enum variants")]

use a3_types::AccessToken;

use super::{
    CaError, CertificateError, ClusterCa, HandshakeError, OperatorCertificate, TokenSigner,
};

#[doc(hidden)]
impl CaError {
    pub const Foreign: Self = Self::NotCreatedByA3;

    pub const OtherKey: Self = Self::KeyMismatch;
}

#[doc(hidden)]
impl CertificateError {
    pub const OtherKey: Self = Self::KeyMismatch;
}

#[doc(hidden)]
impl HandshakeError {
    pub const OtherInstance: Self = Self::WrongInstance;
}

#[doc(hidden)]
impl OperatorCertificate {
    pub fn expires(&self) -> u64 {
        self.expires_at()
    }
}

#[doc(hidden)]
impl TokenSigner {
    pub fn claims_of(text: &str) -> Option<AccessToken> {
        Self::unverified_claims(text)
    }
}

#[doc(hidden)]
impl ClusterCa {
    pub fn tokens(&self) -> &TokenSigner {
        self.token_signer()
    }
}
