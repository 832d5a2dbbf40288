//! The sender of a request: the addresses of its connection, and its access token.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use a3_protocol::access::TokenRejection;
use a3_types::{AccessToken, Grants, Key};
use axum::http::Extensions;

use crate::http::problem::{Code, Problem};

/// An authenticated client. Handlers that read keys from the request body use this to check the
/// client's access to each key.
#[derive(Clone, Debug)]
pub(in crate::http) struct TokenHolder(pub(in crate::http) Arc<AccessToken>);

impl TokenHolder {
    /// Returns `None` if the request did not need a token.
    pub(in crate::http) fn from_extensions(extensions: &Extensions) -> Option<Self> {
        extensions.get().cloned()
    }

    /// Returns the problem that explains why this client's token was rejected.
    pub(in crate::http) fn rejection_problem(&self, reason: TokenRejection) -> Problem {
        let name = &self.0.name;
        match reason {
            TokenRejection::ListIncomplete => {
                Problem::new(Code::NotReady, format!("the access token {name} {reason}"))
            }
            _ => {
                Problem::invalid_token(format!("the access token {name} is not valid: it {reason}"))
            }
        }
    }

    /// Fails with `not-allowed` unless the token grants access to the key: write access if `writes`
    /// is set, and read access otherwise.
    pub(in crate::http) fn check_key_access(&self, key: &Key, writes: bool) -> Result<(), Problem> {
        let Self(token) = self;
        let grants = &token.grants;
        let key = key.as_bytes();
        let is_granted = if writes { grants.may_write(key) } else { grants.may_read(key) };
        if is_granted {
            return Ok(());
        }
        Err(not_allowed_problem(token, if writes { "write this key" } else { "read this key" }))
    }
}

/// The two ends of the connection on which a request arrived.
#[derive(Clone, Copy, Debug)]
pub(in crate::http) struct ConnectionAddresses {
    pub(in crate::http) local: SocketAddr,
    pub(in crate::http) client: IpAddr,
}

/// Returns a 403 problem that names the `action` that the token may not perform, such as "write
/// this key", and lists what it is allowed to do.
pub(in crate::http) fn not_allowed_problem(token: &AccessToken, action: &str) -> Problem {
    let Grants { read, write, metrics, .. } = &token.grants;

    let mut permissions = Vec::new();
    for (verb, prefixes) in [("write", write), ("read", read)] {
        if !prefixes.is_empty() {
            let quoted: Vec<String> = prefixes.iter().map(|prefix| format!("{prefix:?}")).collect();
            permissions.push(format!("{verb} keys that begin with {}", quoted.join(" or ")));
        }
    }
    if *metrics {
        permissions.push("read the metrics".to_owned());
    }

    let name = &token.name;
    let permissions = permissions.join(", and ");
    Problem::new(
        Code::NotAllowed,
        format!("the access token {name} may not {action}; it may {permissions}"),
    )
}
