//! The sender of a request: the addresses of its connection, and its access token.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use a3_protocol::access::TokenRejection;
use a3_types::{AccessToken, Grants, Key};
use axum::http::Extensions;

use crate::http::problem::{Code, Problem};

/// The client that sent a request. Handlers that learn keys from a body ask it for permission.
#[derive(Clone, Debug)]
pub(in crate::http) struct TokenHolder(pub(in crate::http) Arc<AccessToken>);

impl TokenHolder {
    /// Returns the client of a request. `None` if the request needs no token.
    pub(in crate::http) fn of(extensions: &Extensions) -> Option<Self> {
        extensions.get().cloned()
    }

    /// Returns the problem of this client, whose token the node does not accept.
    pub(in crate::http) fn rejected(&self, why: TokenRejection) -> Problem {
        let name = &self.0.name;
        match why {
            TokenRejection::ListIncomplete => {
                Problem::new(Code::NotReady, format!("the access token {name} {why}"))
            }
            _ => Problem::invalid_token(format!("the access token {name} is not valid: it {why}")),
        }
    }

    /// # Errors
    /// The problem of a client that may not write this key, or not read it.
    pub(in crate::http) fn check(&self, key: &Key, writes: bool) -> Result<(), Problem> {
        let Self(token) = self;
        let (grants, key) = (&token.grants, key.as_bytes());
        let is_granted = if writes { grants.may_write(key) } else { grants.may_read(key) };
        if is_granted { Ok(()) } else { Err(not_allowed(token)) }
    }
}

/// The two ends of the connection on which a request arrived.
#[derive(Clone, Copy, Debug)]
pub(in crate::http) struct ConnectionAddresses {
    pub(in crate::http) local: SocketAddr,
    pub(in crate::http) client: IpAddr,
}

pub(in crate::http) fn not_allowed(token: &AccessToken) -> Problem {
    let Grants { read, write, metrics, .. } = &token.grants;
    let listed = |what: &str, prefixes: &[String]| {
        let quoted: Vec<String> = prefixes.iter().map(|prefix| format!("{prefix:?}")).collect();
        (!quoted.is_empty()).then(|| format!("{what} keys that begin with {}", quoted.join(" or ")))
    };
    let granted = [listed("write", write), listed("read", read)];
    let metrics = metrics.then(|| "read the metrics".to_owned());
    let granted: Vec<String> = granted.into_iter().chain([metrics]).flatten().collect();
    let name = &token.name;
    Problem::new(
        Code::NotAllowed,
        format!("the access token {name} may {}", granted.join(", and ")),
    )
}
