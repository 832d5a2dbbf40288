//! The response to `GET /cluster/placement`.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};
use utoipa::openapi::{ArrayBuilder, Ref, RefOr, Schema};
use utoipa::{PartialSchema, ToSchema};

use super::NodeName;
use super::cluster::PlacementBody;

/// Extends [`PlacementBody`], which cannot gain a field because programs may construct it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PlacementReport {
    #[serde(flatten)]
    pub(crate) placement: PlacementBody,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) damaged: Vec<NodeName>,
}

/// A derived schema would use `allOf`, which changes the types in generated clients.
impl PartialSchema for PlacementReport {
    fn schema() -> RefOr<Schema> {
        let description = "With `copies=true`, the home replicas whose copy is damaged, if any.";
        let damaged = ArrayBuilder::new()
            .items(Ref::from_schema_name(NodeName::name()))
            .description(Some(description));

        let mut schema = PlacementBody::schema();
        if let RefOr::T(Schema::Object(object)) = &mut schema {
            object.properties.insert("damaged".to_owned(), damaged.into());
        }
        schema
    }
}

impl ToSchema for PlacementReport {
    fn name() -> Cow<'static, str> {
        PlacementBody::name()
    }

    fn schemas(schemas: &mut Vec<(String, RefOr<Schema>)>) {
        PlacementBody::schemas(schemas);
    }
}
