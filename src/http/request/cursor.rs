//! Cursors: positions that a response returns and a later request resumes from. Clients treat them
//! as opaque text.
//!
//! Each cursor ends with a checksum, so that we can reject one that is truncated, made up, or meant
//! for a different endpoint.

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The kind of stream or listing that a cursor belongs to.
#[derive(Clone, Copy, Debug)]
pub(in crate::http) enum CursorKind {
    Listing = 0,
    Watch = 1,
    ReverseListing = 2,
}

const CHECKSUM_BYTES: usize = 4;

pub(in crate::http) fn encode(kind: CursorKind, position: &[u8]) -> String {
    BASE64_URL_SAFE_NO_PAD.encode([position, &cursor_checksum(kind, position)].concat())
}

pub(in crate::http) fn decode(kind: CursorKind, cursor: &[u8]) -> Option<Bytes> {
    let bytes = BASE64_URL_SAFE_NO_PAD.decode(cursor).ok()?;
    let (position, checksum) = bytes.split_at_checked(bytes.len().checked_sub(CHECKSUM_BYTES)?)?;
    (checksum == cursor_checksum(kind, position)).then(|| Bytes::copy_from_slice(position))
}

fn cursor_checksum(kind: CursorKind, position: &[u8]) -> [u8; CHECKSUM_BYTES] {
    (xxh3_64_with_seed(position, kind as u64) as u32).to_be_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn cursor_round_trips_and_rejects_truncation_and_other_kinds(
            position in prop::collection::vec(any::<u8>(), 0..40), cut in 1usize..4,
        ) {
            let cursor = encode(CursorKind::Listing, &position);
            let part = &cursor.as_bytes()[..cursor.len() - cut];
            prop_assert_eq!(decode(CursorKind::Listing, part), None);
            prop_assert_eq!(decode(CursorKind::Watch, cursor.as_bytes()), None);
            let whole = decode(CursorKind::Listing, cursor.as_bytes());
            prop_assert_eq!(whole, Some(Bytes::from(position)));
        }
    }
}
