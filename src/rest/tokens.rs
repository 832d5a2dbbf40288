//! Access tokens, as clients see them.

use super::NodeName;

/// The maximum number of tokens that one request can restore.
pub(crate) const TOKENS_PER_RESTORE_MAX: usize = 100;

documents! {

/// The access tokens of the cluster.
#[schema(as = Tokens)]
struct TokensBody {
    /// The tokens, sorted by ID.
    tokens: Vec<TokenBody>,
}

/// An access token, without its secret.
#[schema(as = Token)]
struct TokenBody {
    /// The token's ID, which is used to revoke it.
    #[schema(example = "0c59d0d4a3b1")]
    id: String,
    /// The token's name. Empty if the token was unknown to the cluster when its ID was revoked.
    #[schema(example = "shop")]
    name: String,
    /// The prefixes of the keys that the token may read.
    read: Vec<String>,
    /// The prefixes of the keys that the token may read and write.
    write: Vec<String>,
    /// Whether the token may read the metrics.
    metrics: bool,
    /// Whether the token grants full administrative access.
    admin: bool,
    /// When the token was created, in milliseconds since 1970.
    created_ms: Option<u64>,
    /// The ID of the token that created this one. Null if it was created directly with the CA or by
    /// release 0.2.0.
    created_by: Option<String>,
    /// When the token expires, in milliseconds since 1970. Null if it does not expire.
    expires_ms: Option<u64>,
    /// Whether the token was revoked.
    revoked: bool,
    /// Present if the token has stopped working for another reason: it has `expired`, or it was
    /// signed by a `retired-ca`.
    #[serde(default, skip_serializing_if = "Option::is_none")] #[schema(nullable = false)]
    invalid: Option<String>,
}

/// A new access token.
// In a generated Go client, `NewToken` is already the constructor of `Token`.
#[schema(as = CreatedToken)]
struct NewTokenBody {
    /// The token's ID, which is used to revoke it.
    #[schema(example = "0c59d0d4a3b1")]
    id: String,
    /// The text that the client sends after `Authorization: Bearer`. No node stores it, so it
    /// cannot be shown again.
    token: String,
}

/// The result of revoking a token, including which members have been informed.
#[schema(as = Revocation)]
struct RevocationBody {
    /// The ID of the revoked token.
    #[schema(example = "0c59d0d4a3b1")]
    id: String,
    /// The members that reject the token from now on.
    informed: Vec<NodeName>,
    /// The members that have not stored the revocation yet. They start rejecting the token as soon
    /// as they reach another member.
    missing: Vec<MissingMemberBody>,
}

/// A member that has not stored a revocation.
#[schema(as = MissingMember)]
struct MissingMemberBody {
    node: NodeName,
    /// Why the member has not stored the revocation.
    #[schema(example = "unreachable")]
    reason: String,
}

}
