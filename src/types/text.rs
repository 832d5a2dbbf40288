//! Text helpers: choosing between plain text and base64 for a value, escaping, and plurals.
//!
//! Invariant: a value written as plain text takes at most [`escaped_bytes_max`] bytes. JSON needs
//! six bytes to escape a control character, so without this limit a value could exceed the longest
//! line that a node accepts.

use crate::limits::HUGE_VALUE_BYTES_MIN;

/// The number of bytes by which escaped text may exceed its base64 encoding.
const ESCAPE_OVERHEAD_BYTES_MAX: usize = 4096;

/// Returns a number with its noun, such as `1 key` or `2 copies`.
pub fn pluralize(count: impl ToString, noun: &str) -> String {
    let count = count.to_string();
    match noun.strip_suffix("copy") {
        _ if count == "1" => format!("1 {noun}"),
        Some(start) => format!("{count} {start}copies"),
        None => format!("{count} {noun}s"),
    }
}

/// Makes text fit to print on one line, by escaping line breaks and other invisible characters.
/// Quotes and backslashes stay as they are, so that JSON remains readable.
pub fn escape_line(text: &str) -> String {
    const KEPT: [char; 3] = ['"', '\'', '\\'];

    let mut escaped = String::with_capacity(text.len());
    for part in text.split_inclusive(KEPT) {
        let plain = part.trim_end_matches(KEPT);
        escaped.extend(plain.escape_debug());
        escaped.push_str(&part[plain.len()..]);
    }
    escaped
}

/// Returns the maximum encoded size of a value of this length, as plain text or base64.
pub fn escaped_bytes_max(bytes: usize) -> usize {
    bytes.div_ceil(3) * 4 + ESCAPE_OVERHEAD_BYTES_MAX
}

/// Returns the bytes as text if they are UTF-8 and, once escaped, not much longer than base64.
/// `cost` gives the escaped length of a byte.
pub fn as_text_if_compact(bytes: &[u8], cost: impl Fn(u8) -> usize) -> Option<&str> {
    let text = std::str::from_utf8(bytes).ok()?;
    let length: usize = bytes.iter().map(|byte| cost(*byte)).sum();
    (length <= escaped_bytes_max(bytes.len())).then_some(text)
}

/// Returns a value as text for a JSON document, or `None` if it needs base64. That is the case if
/// it is not UTF-8, or if it is huge and escaping would more than double its length.
pub fn json_text(value: &[u8]) -> Option<&str> {
    let text = std::str::from_utf8(value).ok()?;
    (text.len() < HUGE_VALUE_BYTES_MIN || json_escaped_text_len(text) <= 2 * text.len())
        .then_some(text)
}

/// Returns the maximum size of a value in a JSON document, as [`json_text`] or base64.
pub fn json_bytes_max(value: &[u8]) -> usize {
    json_text(value).map_or(0, json_escaped_text_len).max(value.len().div_ceil(3) * 4)
}

fn json_escaped_text_len(text: &str) -> usize {
    text.bytes().map(json_escaped_len).sum()
}

/// Returns the escaped length of a byte in a JSON string.
pub fn json_escaped_len(byte: u8) -> usize {
    match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' | 0x08 | 0x0c => 2,
        0..0x20 => 6,
        _ => 1,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_that_is_shorter_in_base64_is_not_sent_as_text() {
        for (bytes, text) in [
            (&b"plain"[..], true),
            (b"\xff", false),
            (b"", true),
            (&[1; 500], true),
            (&[1; 2000], false),
            (&[b'\n'; 5000], true),
            (&[b'\n'; 10_000], false),
            (&[b'x'; 1_000_000], true),
        ] {
            assert_eq!(
                as_text_if_compact(bytes, json_escaped_len).is_some(),
                text,
                "{} of {:?}",
                bytes.len(),
                bytes.first()
            );
        }
    }

    #[test]
    fn only_a_huge_text_of_control_characters_is_encoded() {
        let zeros = vec![0; HUGE_VALUE_BYTES_MIN];
        assert!(json_text(&zeros).is_none());
        assert!(json_text(&zeros[1..]).is_some());
        assert!(json_text(&vec![b'"'; HUGE_VALUE_BYTES_MIN]).is_some());
        assert_eq!([&zeros[..9], b"abc", b"\xff"].map(json_bytes_max), [54, 4, 4]);
    }

    #[test]
    fn json_cost_is_the_length_in_json() {
        for byte in 0..0x80u8 {
            let written = serde_json::to_string(std::str::from_utf8(&[byte]).unwrap()).unwrap();
            assert_eq!(written.len() - 2, json_escaped_len(byte), "{byte}");
        }
    }
}
