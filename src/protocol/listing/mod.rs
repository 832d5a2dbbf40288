//! Lists keys in order, one page at a time, by merging scans from the replicas of all slots.
//!
//! [`ScanPageBuilder`] selects the keys that one replica returns, and [`ListingMachine`] merges the
//! replies of many replicas into one page. Both start at a *position*, which is an inclusive lower
//! bound on the remaining keys. A position need not be a valid key, and may exceed the maximum key
//! length by one byte.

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
use bytes::Bytes;

/// Returns the smallest byte string that sorts after `key`.
pub fn position_after(key: &Key) -> Bytes {
    [key.as_bytes(), &[0]].concat().into()
}

/// Returns the smallest byte string that sorts after all keys with this prefix, if there is one.
pub(crate) fn prefix_end(prefix: &[u8]) -> Option<Bytes> {
    let last = prefix.iter().rposition(|byte| *byte != 0xff)?;
    let mut end = prefix[..=last].to_vec();
    // The increment cannot overflow, because `rposition` found a byte other than 0xff.
    end[last] += 1;
    Some(end.into())
}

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
mod position_tests {
    use super::tests::key;
    use super::*;

    #[test]
    fn next_position_follows_a_key_or_its_common_prefix() {
        assert_eq!(&position_after(&key("a"))[..], b"a\0");
        assert_eq!(prefix_end(b"ab").as_deref(), Some(&b"ac"[..]));
        assert_eq!(prefix_end(b"a\xff\xff").as_deref(), Some(&b"b"[..]));
        assert_eq!((prefix_end(b"\xff"), prefix_end(b"")), (None, None));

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
