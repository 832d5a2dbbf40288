//! Hidden aliases that keep code written against earlier releases compiling.
//!
//! Aliases of types, free functions and constants stay in the modules that export them.

use crate::security::{MemberTls, TokenSigner};
use crate::server::ServeError;

#[doc(hidden)]
impl MemberTls {
    pub fn allows_plain(&self) -> bool {
        self.allows_plaintext()
    }
}

#[doc(hidden)]
impl ServeError {
    pub fn is_configuration(&self) -> bool {
        self.is_configuration_error()
    }
}

#[doc(hidden)]
impl TokenSigner {
    pub fn find_in(text: &str) -> Option<usize> {
        Self::find_token_offset(text)
    }
}
