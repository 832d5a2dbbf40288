//! Converts the results of a listing to JSON: a single page, or the lines of a stream.

use std::borrow::Cow;

use a3_node::listing::{KeyPage, ListedKey};
use a3_types::{Direction, Level, SlotSet, text};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use serde::Serialize;

use crate::rest::encode_key;
use crate::rest::records::{CommonPrefixBody, ItemBody, ListingEndBody, PageBody};

impl<'a> From<&'a ListedKey> for ItemBody<'a> {
    fn from(item: &'a ListedKey) -> Self {
        let (key, key_base64) = encode_key(item.key.as_bytes());
        let outline = item.outline.as_ref();
        let value = outline.and_then(|outline| outline.value.as_ref());
        let text = value.and_then(|value| text::json_text(value));
        let binary = if text.is_none() { value } else { None };

        Self {
            key,
            key_base64,
            version: outline.map(|outline| outline.version.to_string()),
            bytes: outline.map(|outline| outline.bytes),
            content_type: outline.map(|outline| {
                outline
                    .content_type
                    .as_ref()
                    .map_or("application/octet-stream", |kind| kind.as_str())
                    .into()
            }),
            expires_at_ms: outline.and_then(|outline| outline.expires_at_ms),
            value: text.map(Cow::Borrowed),
            value_base64: binary.map(|value| BASE64_STANDARD.encode(value)),
            damaged: outline.is_none(),
        }
    }
}

impl<'a> From<&'a Bytes> for CommonPrefixBody<'a> {
    fn from(prefix: &'a Bytes) -> Self {
        let (prefix, prefix_base64) = encode_key(prefix);
        Self { prefix, prefix_base64 }
    }
}

impl<'a> PageBody<'a> {
    pub(super) fn from_page(page: &'a KeyPage, level: Level, next: Option<String>) -> Self {
        Self {
            items: page.items.iter().map(ItemBody::from).collect(),
            common_prefixes: page.common_prefixes.iter().map(CommonPrefixBody::from).collect(),
            next,
            strict: page.strict,
            covered: (!page.strict).then_some(page.is_covered(level)),
            unreachable_slots: slot_names(page.missing),
        }
    }
}

pub(in crate::http) fn slot_names(slots: SlotSet) -> Vec<String> {
    slots.iter().map(|slot| slot.to_string()).collect()
}

impl ListingEndBody {
    pub(super) fn add(&mut self, page: &KeyPage) {
        self.items += (page.items.len() + page.common_prefixes.len()) as u64;
        self.strict &= page.strict;
        for slot in slot_names(page.missing) {
            if let Err(index) = self.unreachable_slots.binary_search(&slot) {
                self.unreachable_slots.insert(index, slot);
            }
        }
    }
}

/// Appends a line for each key and common prefix on the page, merged in the listing's order.
pub(super) fn write_page_lines(page: &KeyPage, direction: Direction, lines: &mut Vec<u8>) {
    let mut prefixes = page.common_prefixes.iter().peekable();
    for item in &page.items {
        let is_earlier = |prefix: &&Bytes| direction.order(prefix, item.key.as_bytes()).is_lt();
        while let Some(prefix) = prefixes.next_if(is_earlier) {
            write_line(&CommonPrefixBody::from(prefix), lines);
        }
        write_line(&ItemBody::from(item), lines);
    }

    for prefix in prefixes {
        write_line(&CommonPrefixBody::from(prefix), lines);
    }
}

/// Appends `body` as one line of JSON.
pub(in crate::http) fn write_line(body: &impl Serialize, lines: &mut Vec<u8>) {
    // Serializing to memory cannot fail, because all map keys are strings.
    let _ = serde_json::to_writer(&mut *lines, body);
    lines.push(b'\n');
}

#[cfg(test)]
mod tests {
    use a3_types::{Content, ContentType, Hlc, Key, Record, RecordInfo, Version, WriterId};

    use super::*;
    use crate::rest::records::ListingEndLine;

    fn item(key: &[u8], value: Option<&'static [u8]>) -> ListedKey {
        let key = Key::new(key.to_vec()).unwrap();
        let version = Version::plain(Hlc::from_ms(5), WriterId(1));
        let outline = value.map(|value| {
            let content_type = Some(ContentType::new("text/plain").unwrap());
            let content =
                Content::Value { bytes: value.into(), content_type, expires_at_ms: Some(9) };
            RecordInfo::from_record(&Record::new(&key, version, Hlc::from_ms(5), content), true)
        });
        ListedKey { key, outline }
    }

    #[test]
    fn page_is_written_as_ordered_lines() {
        let page = KeyPage {
            items: vec![item(b"a", Some(b"x")), item(b"b\xff", Some(b"\xff")), item(b"c", None)],
            common_prefixes: vec![Bytes::from_static(b"a/"), Bytes::from_static(b"z/")],
            next: None,
            strict: true,
            missing: SlotSet::NONE,
        };
        let mut lines = Vec::new();
        let mut end = ListingEndBody { strict: true, ..ListingEndBody::default() };

        write_page_lines(&page, Direction::Forward, &mut lines);
        end.add(&page);
        write_line(&ListingEndLine { end }, &mut lines);

        let rest = r#""version":"0000000000050000-1-0","bytes":1,"content_type":"text/plain","expires_at_ms":9"#;
        let expected = [
            format!(r#"{{"key":"a",{rest},"value":"x"}}"#),
            r#"{"prefix":"a/"}"#.to_owned(),
            format!(
                r#"{{"key":"b{}","key_base64":"Yv8=",{rest},"value_base64":"/w=="}}"#,
                '\u{fffd}'
            ),
            r#"{"key":"c","damaged":true}"#.to_owned(),
            r#"{"prefix":"z/"}"#.to_owned(),
            r#"{"end":{"items":5,"strict":true,"unreachable_slots":[]}}"#.to_owned(),
        ];
        assert_eq!(String::from_utf8(lines).unwrap().lines().collect::<Vec<_>>(), expected);
    }
}
