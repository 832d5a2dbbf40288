//! Lists keys in order, one page at a time, by merging scans from the replicas of all slots.
//!
//! [`ScanPageBuilder`] selects the keys that one replica returns, and [`ListingMachine`] merges the
//! replies of many replicas into one page. Both walk through a [`KeyRange`](a3_types::KeyRange), in
//! either direction.

mod machine;
mod scan_page;
mod slot_quorum;
mod sources;

#[cfg(test)]
mod moving_hint_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod tombstone_tests;

pub use machine::{KeyPage, ListRequest, ListedKey, ListingMachine, ListingState, ScanToSend};
pub use scan_page::{ScanPageBuilder, ScanStep, scan_rows};

use a3_types::Key;

/// Returns the key up to and including the first delimiter after `prefix`, such as `a/b/` for the
/// key `a/b/c` and the prefix `a/`. Returns `None` if there is no such delimiter or `delimiter` is
/// empty. The key must begin with `prefix`.
pub(crate) fn common_prefix<'a>(prefix: &[u8], delimiter: &[u8], key: &'a Key) -> Option<&'a [u8]> {
    if delimiter.is_empty() {
        return None;
    }

    let rest = key.as_bytes().get(prefix.len()..)?;
    let offset = rest.windows(delimiter.len()).position(|window| window == delimiter)?;
    key.as_bytes().get(..prefix.len() + offset + delimiter.len())
}

#[cfg(test)]
mod prefix_tests {
    use super::tests::key;
    use super::*;

    #[test]
    fn common_prefix_ends_at_the_first_delimiter() {
        let common_prefix = |prefix: &str, delimiter: &str, k: &str| {
            common_prefix(prefix.as_bytes(), delimiter.as_bytes(), &key(k))
                .map(|c| String::from_utf8_lossy(c).into_owned())
        };
        assert_eq!(common_prefix("", "/", "a/b/c").as_deref(), Some("a/"));
        assert_eq!(common_prefix("a/", "/", "a/b/c").as_deref(), Some("a/b/"));
        assert_eq!(
            common_prefix("a", "/", "a/b").as_deref(),
            Some("a/"),
            "the delimiter may follow at once"
        );
        assert_eq!((common_prefix("a/", "/", "a/b"), common_prefix("", "", "a/b")), (None, None));
        assert_eq!(common_prefix("", "::", "a:b::c").as_deref(), Some("a:b::"));
    }
}
