//! Deserializes the fields that may be huge.
//!
//! serde_json unescapes a string in a buffer of its own and then copies it, so that a value would
//! be in memory three times. We let it check the syntax, and unescape straight into the result.

use serde::de::Error;
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

/// Deserializes a JSON string as its contents. Any other JSON value is kept as its original text,
/// so that large numbers are not rounded.
pub(super) fn text_or_json<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<String>, D::Error> {
    match Option::<&RawValue>::deserialize(deserializer)?.map(RawValue::get) {
        Some(json) if json.starts_with('"') => parse_string(json).map(Some),
        other => Ok(other.map(str::to_owned)),
    }
}

/// Deserializes a JSON string or `null`.
pub(super) fn text_only<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<String>, D::Error> {
    Option::<&RawValue>::deserialize(deserializer)?.map(|json| parse_string(json.get())).transpose()
}

fn parse_string<E: Error>(json: &str) -> Result<String, E> {
    let escaped = json.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    let escaped = escaped.ok_or_else(|| E::custom("invalid type, expected a string"))?;
    unescape(escaped).ok_or_else(|| E::custom("lone surrogate in hex escape"))
}

/// Returns `None` if an escape is only half of a surrogate pair.
fn unescape(mut rest: &str) -> Option<String> {
    let mut text = String::with_capacity(rest.len());
    while let Some((plain, escape)) = rest.split_once('\\') {
        text.push_str(plain);

        rest = escape.get(1..)?;
        text.push(match escape.chars().next()? {
            'b' => '\u{8}',
            'f' => '\u{c}',
            'n' => '\n',
            'r' => '\r',
            't' => '\t',
            'u' => take_code_point(&mut rest)?,
            literal => literal,
        });
    }

    text.push_str(rest);
    text.shrink_to_fit();
    Some(text)
}

/// Reads the digits that follow `\u`, and a second escape if they begin a surrogate pair.
fn take_code_point(rest: &mut &str) -> Option<char> {
    let first = take_code_unit(rest)?;
    if let Some(character) = char::from_u32(first.into()) {
        return Some(character);
    }

    *rest = rest.strip_prefix("\\u")?;
    char::decode_utf16([first, take_code_unit(rest)?]).next()?.ok()
}

fn take_code_unit(rest: &mut &str) -> Option<u16> {
    let (digits, after_digits) = rest.split_at_checked(4)?;
    *rest = after_digits;
    u16::from_str_radix(digits, 16).ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn strings_are_read_as_serde_json_reads_them(
            json in r#""([au0é🦀]|\\["\\/bfnrtx]|\\u(0000|00e9|FFFF|d83e|DD80|\+123)|\\ud83e\\udd80){0,6}""#
        ) {
            let text = text_only(&mut serde_json::Deserializer::from_str(&json));
            prop_assert_eq!(text.ok(), serde_json::from_str::<Option<String>>(&json).ok());
        }
    }
}
