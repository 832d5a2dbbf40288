//! Converts records and receipts to JSON response bodies.

use a3_node::kv::request::{ReadResult, Receipt};
use a3_ports::RecordSummary;
use a3_types::{Key, NodeNum, Record};
use utoipa::ToSchema;

use crate::rest::records::{CopyBody, ReceiptBody, RecordBody};
use crate::rest::{encode_key, node_names};

/// A value, consisting of arbitrary bytes.
#[derive(Debug, ToSchema)]
#[schema(as = Value, value_type = String, format = Binary, example = "hello")]
#[expect(dead_code, reason = "only used for OpenAPI")]
pub(in crate::http) struct ValueBytes(Vec<u8>);

impl ReceiptBody {
    pub(in crate::http) fn from_receipt(key: &Key, receipt: &Receipt, message: &str) -> Self {
        let (key, key_base64) = encode_key(key.as_bytes());
        Self {
            ok: true,
            message: message.to_owned(),
            key: key.into_owned(),
            key_base64,
            version: receipt.version.to_string(),
            consistency: receipt.level.to_string(),
            replicas: node_names(&receipt.replicas),
            acked: node_names(&receipt.acked),
            hinted: receipt
                .hinted
                .iter()
                .map(|(home, fallback)| ((*home).into(), (*fallback).into()))
                .collect(),
            strict: receipt.strict,
            expires_at_ms: receipt.expires_at_ms,
            value: receipt.value.as_ref().and_then(|json| serde_json::from_slice(json).ok()),
        }
    }
}

impl From<&(NodeNum, Option<RecordSummary>)> for CopyBody {
    fn from((node, summary): &(NodeNum, Option<RecordSummary>)) -> Self {
        Self {
            node: (*node).into(),
            version: summary.map(|summary| summary.version.to_string()),
            live: summary.is_some_and(|summary| summary.live),
        }
    }
}

impl<'a> RecordBody<'a> {
    /// Returns `None` for a tombstone.
    pub(in crate::http) fn from_record(
        key: &'a Key,
        record: &'a Record,
        found: &'a ReadResult,
    ) -> Option<Self> {
        Some(Self {
            strict: found.strict,
            replicas: node_names(&found.replicas),
            copies: found.copies.iter().map(CopyBody::from).collect(),
            ..Self::without_copies(key, record)?
        })
    }
}

#[cfg(test)]
mod tests {
    use a3_types::{Content, ContentType, Hlc, Level, Version, WriterId};
    use serde_json::json;

    use super::*;

    fn receipt() -> Receipt {
        Receipt {
            version: Version::plain(Hlc(0x18f), WriterId(1)),
            level: Level::Quorum,
            replicas: vec![NodeNum(1), NodeNum(2)],
            acked: vec![NodeNum(1)],
            hinted: vec![(NodeNum(2), NodeNum(3))],
            strict: false,
            created: true,
            expires_at_ms: None,
            value: None,
        }
    }

    #[test]
    fn receipt_lists_replicas_and_hints() {
        let key = Key::new("a \"b\"\n").unwrap();
        assert_eq!(
            serde_json::to_value(ReceiptBody::from_receipt(&key, &receipt(), "stored")).unwrap(),
            json!({
                "ok": true, "message": "stored", "key": "a \"b\"\n", "version": "000000000000018f-1-0",
                "consistency": "quorum", "replicas": ["n1", "n2"], "acked": ["n1"], "hinted": {"n2": "n3"},
                "strict": false,
            })
        );
    }

    #[test]
    fn binary_key_is_also_returned_as_base64() {
        let key = Key::new(vec![b'a', 0xff]).unwrap();
        let body =
            serde_json::to_value(ReceiptBody::from_receipt(&key, &receipt(), "stored")).unwrap();
        assert_eq!((&body["key"], &body["key_base64"]), (&json!("a\u{fffd}"), &json!("Yf8=")));
    }

    #[test]
    fn record_has_text_or_base64_and_each_copy() {
        let key = Key::new("k").unwrap();
        let version = Version::plain(Hlc::from_ms(5), WriterId(1));
        let record_json = |bytes: &'static [u8]| {
            let content = Content::Value {
                bytes: bytes.into(),
                content_type: Some(ContentType::new("text/plain").unwrap()),
                expires_at_ms: None,
            };
            let record = Record::new(&key, version, Hlc::from_ms(5), content);
            let summary = RecordSummary::from_record(&record, Hlc::from_ms(6));
            let found = ReadResult {
                record: Some(record.clone()),
                live: true,
                strict: true,
                replicas: vec![NodeNum(1), NodeNum(2)],
                copies: vec![(NodeNum(1), Some(summary)), (NodeNum(2), None)],
                purged_up_to: Version::default(),
            };
            serde_json::to_value(RecordBody::from_record(&key, &record, &found).unwrap()).unwrap()
        };

        let text = record_json(b"hi");
        assert_eq!(
            (&text["value"], &text["bytes"], &text["written_ms"]),
            (&json!("hi"), &json!(2), &json!(5))
        );
        assert_eq!(
            text["copies"],
            json!([
                {"node": "n1", "version": version.to_string(), "live": true},
                {"node": "n2", "version": null, "live": false},
            ])
        );

        let raw = record_json(b"\xff");
        assert_eq!((&raw["value_base64"], raw.get("value")), (&json!("/w=="), None));
    }
}
