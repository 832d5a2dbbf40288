//! All limits that are not settings, with their units. Settings (value size, hint bytes, timeouts)
//! are in `a3::config`, and reach a module through its `Options`.

use std::time::Duration;

/// Estimates how long it takes to send and store a value under load, assuming 8 MB/s.
pub fn transfer_time(bytes: usize) -> Duration {
    Duration::from_micros(bytes as u64 / 8)
}

/// Longest key, in bytes. The shortest is one byte.
pub const KEY_BYTES_MAX: usize = 1024;
/// Longest content type that is stored with a value, in bytes.
pub(crate) const CONTENT_TYPE_BYTES_MAX: usize = 255;
/// Maximum TTL of a value, in milliseconds (about 31 years). The minimum is 1 ms.
pub const TTL_MS_MAX: u64 = 999_999_999_999;
/// The highest allowed value of the `VALUE_BYTES_MAX` setting, which defaults to 1 MiB.
pub const VALUE_BYTES_CEILING: usize = 64 * 1024 * 1024;
/// Maximum size of a value before and after a merge patch. The limit exists because a batch of
/// patches parses the value many times.
pub const MERGE_BYTES_MAX: usize = 1024 * 1024;
/// Maximum nesting depth of a merge patch.
pub(crate) const PATCH_DEPTH_MAX: usize = 64;
/// Maximum number of members in a cluster.
pub const MEMBERS_MAX: usize = 256;
/// Maximum number of copies of a key.
pub const REPLICATION_FACTOR_MAX: usize = 16;
/// Longest name of an access token, in bytes.
pub const ACCESS_TOKEN_NAME_BYTES_MAX: usize = 64;
/// Maximum number of access tokens about which one node warns at a time.
pub const WARNED_TOKENS_MAX: usize = 64;
/// Maximum number of prefixes per access token.
pub const ACCESS_PREFIXES_MAX: usize = 32;
/// Maximum number of unrevoked access tokens in a cluster.
pub const ACCESS_TOKENS_MAX: usize = 1_000;
/// Maximum number of listed access tokens, including revoked ones. It applies separately to tokens
/// with and without an expiry time.
pub const ACCESS_LIST_ENTRIES_MAX: usize = 50_000;
/// Longest zone name, in bytes.
pub const ZONE_BYTES_MAX: usize = 64;
/// Longest published address (`host:port`), in bytes.
pub const ADDRESS_BYTES_MAX: usize = 255;
/// Largest weight of a member.
pub const WEIGHT_MAX: u32 = 1000;
/// How long the result of a request with an `Idempotency-Key` is kept, in milliseconds.
pub const RESULT_RETENTION_MS: u64 = 600_000;
/// A register keeps the results of this many recent requests with an `Idempotency-Key`, regardless
/// of their age.
pub const RECENT_RESULTS_MAX: usize = 8;
/// Maximum number of idempotent write results that a key's Paxos register can hold, including those
/// waiting to be moved to the `results` table.
pub const REGISTER_RESULTS_MAX: usize = RECENT_RESULTS_MAX + 4 * PROPOSALS_PER_BALLOT_MAX;
/// Maximum number of results that a node stores under idempotency keys. At this limit, new requests
/// with an `Idempotency-Key` are rejected.
pub const STORED_RESULTS_MAX: u64 = 10_000_000;
/// Maximum number of stored results of idempotent writes in one page of a slot transfer.
pub const RESULTS_PER_PAGE_MAX: usize = 4096;
/// Maximum number of conditional writes that can be batched into one Paxos ballot.
pub const PROPOSALS_PER_BALLOT_MAX: usize = 64;
/// Longest `Idempotency-Key`, in bytes.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 255;
/// Maximum number of entity tags in a precondition, slightly fewer than fit in a 16 KiB header.
pub const CONDITION_TAGS_MAX: usize = 512;
/// Longest timeout of a conditional write that is forwarded to its proposer, in milliseconds.
pub const PROPOSAL_TIMEOUT_MS_MAX: u64 = 60_000;
/// Number of traces that a node keeps.
pub const TRACES_MAX: usize = 64;
/// Maximum number of steps in a trace, excluding the response.
pub const TRACE_STEPS_MAX: usize = 256;
/// Maximum length of a trace step's label or detail, in characters.
pub const TRACE_TEXT_CHARS_MAX: usize = 200;
/// Maximum total size of the requests batched into one mesh message. A single request may be
/// larger.
pub const MESH_MESSAGE_BYTES_MAX: usize = 1024 * 1024;
/// Maximum size of a value sent on a peer's main stream, in bytes. Larger values use a separate
/// stream, so that they do not delay small ones.
pub const SMALL_VALUE_BYTES_MAX: usize = 64 * 1024;
/// Largest value that a batch returns if it is asked to omit large ones, in bytes. Above this size,
/// a separate request is faster than encoding the value as JSON.
pub const BATCHED_VALUE_BYTES_MAX: usize = 256 * 1024;
/// A value of at least this size is *huge*, and nodes avoid copying it in memory.
pub const HUGE_VALUE_BYTES_MIN: usize = 1024 * 1024 + 1;
/// Longest gossip packet, in bytes.
pub const GOSSIP_PACKET_BYTES_MAX: usize = 64 * 1024;
/// Maximum number of Merkle tree nodes in one `GetChunkHash` request. Each adds 128 bytes to the
/// reply.
pub const CHUNK_HASH_SPANS_MAX: usize = 4096;
/// Maximum number of records listed in a `FetchRange` request, at 28 bytes each. A request for a
/// single Merkle leaf may exceed this limit.
pub const FETCH_RANGE_ENTRIES_MAX: usize = 16_384;
/// Maximum number of differing keys that one comparison reports.
pub const DIFFERING_KEYS_MAX: usize = 100_000;
/// Maximum total size of the keys that one comparison reports.
pub const DIFFERING_KEYS_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum number of keys per `Scan` reply. Reading them takes a millisecond or two, about as long
/// as any other job on a database connection.
pub const SCAN_ROWS_MAX: usize = 2048;
/// Approximate maximum size of a `Scan` reply, in bytes. A single value may be larger.
pub const SCAN_BYTES_MAX: usize = 512 * 1024;
/// Longest delimiter of a listing, in bytes.
pub const DELIMITER_BYTES_MAX: usize = 64;
/// Maximum number of keys and common prefixes per listing page.
pub const LISTING_ITEMS_MAX: usize = 1000;
/// Maximum number of keys examined per listing page, including deleted keys and those grouped under
/// a common prefix.
pub const LISTING_ROWS_MAX: usize = 10_000;
/// Approximate maximum size of a listing page, in bytes. A single value may be larger.
pub const LISTING_BYTES_MAX: usize = 1024 * 1024;
/// Maximum number of changes per `Changes` reply.
pub const CHANGES_PER_PAGE_MAX: usize = 500;
/// Approximate maximum total size of the keys in a `Changes` reply, in bytes.
pub const CHANGES_PAGE_BYTES_MAX: usize = 64 * 1024;
/// Longest time that a replica may wait before it replies to `Changes`, in milliseconds.
pub const CHANGES_WAIT_MS_MAX: u32 = 10_000;

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the limits that concern clients and operators.
    #[test]
    fn limits_page_matches_the_constants() {
        let page = include_str!("../../docs/limits.md");
        for row in [
            format!("| key | 1 to {} bytes |", thousands(KEY_BYTES_MAX)),
            format!("| content type | 1 to {CONTENT_TYPE_BYTES_MAX} visible"),
            format!("1 MiB, at most {} MiB |", VALUE_BYTES_CEILING >> 20),
            format!(
                "1 to {IDEMPOTENCY_KEY_BYTES_MAX} visible ASCII characters; results are kept for {} minutes, and the last {RECENT_RESULTS_MAX} of each key are kept longer",
                RESULT_RETENTION_MS / 60_000
            ),
            format!("of each key | {}:", thousands(STORED_RESULTS_MAX as usize)),
            format!("`If-None-Match` | {CONDITION_TAGS_MAX} |"),
            format!(
                "{} items, {} keys scanned",
                thousands(LISTING_ITEMS_MAX),
                thousands(LISTING_ROWS_MAX)
            ),
            format!("1 to {}; 1 to {DELIMITER_BYTES_MAX} bytes |", thousands(LISTING_ITEMS_MAX)),
            format!(
                "| {}, or {} MiB of names |",
                thousands(DIFFERING_KEYS_MAX),
                DIFFERING_KEYS_BYTES_MAX >> 20
            ),
            format!("| {TRACES_MAX}; {TRACE_STEPS_MAX} | the oldest trace"),
            format!("{} MiB before and after; {PATCH_DEPTH_MAX} levels", MERGE_BYTES_MAX >> 20),
            format!("| members | {MEMBERS_MAX} |"),
            format!("| copies of a key | 1 to {REPLICATION_FACTOR_MAX} |"),
            format!("| weight of a member | 0 to {} |", thousands(WEIGHT_MAX as usize)),
            format!(
                "| access tokens | {} valid tokens. Counting revoked tokens too, {} that have a `ttl`",
                thousands(ACCESS_TOKENS_MAX),
                thousands(ACCESS_LIST_ENTRIES_MAX)
            ),
            format!("1 to {ACCESS_TOKEN_NAME_BYTES_MAX} bytes, and {ACCESS_PREFIXES_MAX} prefixes"),
            format!("| zone's name | 1 to {ZONE_BYTES_MAX} bytes |"),
        ] {
            assert!(page.contains(&row), "{row}");
        }
    }

    fn thousands(number: usize) -> String {
        let above = number / 1000;
        let below = number % 1000;
        if above == 0 { below.to_string() } else { format!("{},{below:03}", thousands(above)) }
    }
}
