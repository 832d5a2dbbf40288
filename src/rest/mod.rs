//! The JSON request and response bodies of the REST API, also called documents. The `http` module
//! builds the responses from the node's state, and the `cli` module parses them.

/// Defines JSON body structs with public fields. Deserialization fills in defaults for missing
/// fields and ignores unknown ones, so that the CLI can talk to nodes that run a different version.
///
/// We cannot simply put `#[serde(default)]` on each struct, because that would also make its fields
/// optional in the OpenAPI description, although nodes always send them.
macro_rules! documents {
    ($($(#[$about:meta])* struct $name:ident {
        $($(#[$field_about:meta])* $field:ident: $type:ty,)*
    })*) => {$(
        #[derive(Clone, Debug, Default, PartialEq, serde::Serialize, utoipa::ToSchema)]
        $(#[$about])*
        pub struct $name {
            $($(#[$field_about])* pub $field: $type,)*
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                #[derive(Default, serde::Deserialize)]
                #[serde(default)]
                struct Lenient {
                    $($field: $type,)*
                }
                let Lenient { $($field,)* } = Lenient::deserialize(deserializer)?;
                Ok(Self { $($field,)* })
            }
        }
    )*};
}

pub mod cluster;
pub(crate) mod date;
pub mod problem;
pub mod records;
pub mod repair;
pub mod states;
pub mod tokens;
pub mod topology;
pub mod traces;

use std::borrow::{Borrow, Cow};
use std::fmt;

use a3_types::NodeNum;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The name of a node, such as `n1`.
#[derive(
    Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema,
)]
#[schema(example = "n1", pattern = "^n[0-9]+$")]
pub struct NodeName(String);

impl From<NodeNum> for NodeName {
    fn from(node: NodeNum) -> Self {
        Self(node.to_string())
    }
}

impl fmt::Display for NodeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Allows calling `join` on a slice of names.
impl Borrow<str> for NodeName {
    fn borrow(&self) -> &str {
        &self.0
    }
}

pub(crate) fn node_names<'a>(nodes: impl IntoIterator<Item = &'a NodeNum>) -> Vec<NodeName> {
    nodes.into_iter().copied().map(NodeName::from).collect()
}

/// Encodes a key or prefix for JSON: as lossy text, plus base64 if it is not valid UTF-8.
pub(crate) fn encode_key(key: &[u8]) -> (Cow<'_, str>, Option<String>) {
    let text = String::from_utf8_lossy(key);
    let exact = matches!(text, Cow::Owned(_)).then(|| BASE64_STANDARD.encode(key));
    (text, exact)
}

/// Returns the bytes of a key or a prefix. This is the inverse of `encode_key`.
pub fn key_bytes(text: &str, base64: Option<&str>) -> Vec<u8> {
    let exact = base64.and_then(|base64| BASE64_STANDARD.decode(base64).ok());
    exact.unwrap_or_else(|| text.as_bytes().to_vec())
}

#[cfg(test)]
mod tests {
    use super::cluster::ClusterBody;
    use super::*;

    #[test]
    fn missing_fields_are_empty_and_unknown_ones_ignored() {
        let cluster: ClusterBody = serde_json::from_str(
            r#"{"epoch": 7, "news": 1, "members": [{"id": "n2", "keys": null}]}"#,
        )
        .unwrap();
        assert_eq!((cluster.epoch, cluster.cluster_id.as_str(), cluster.rf), (7, "", 0));
        assert_eq!((&cluster.members[0].id, cluster.members[0].weight), (&NodeNum(2).into(), 0));
    }

    #[test]
    fn every_key_survives_json() {
        for (key, exact) in [(&b"k"[..], None), (b"a\xff", Some("Yf8="))] {
            let (text, base64) = encode_key(key);
            assert_eq!(
                (base64.as_deref(), key_bytes(&text, base64.as_deref())),
                (exact, key.to_vec())
            );
        }
    }
}
