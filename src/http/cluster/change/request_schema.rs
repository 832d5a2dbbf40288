//! OpenAPI schemas for topology change requests. They only document what [`super::request`] parses.
//! We do not parse these bodies with serde, because it stops at the first error.

#![expect(dead_code, reason = "these types only exist to generate OpenAPI schemas")]

use serde::Deserialize;
use utoipa::ToSchema;

// The pattern below matches exactly the names that `request::parse_node` accepts.
/// The name of a node, such as `n1`.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(value_type = String,
    pattern = "^n([1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5])$")]
pub(in crate::http) struct NodeText(String);

/// The name of a zone, at most 64 bytes long.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(value_type = String, example = "b", min_length = 1, max_length = 64, format = "zone")]
pub(super) struct ZoneText(String);

/// A member's share of the slots, relative to the other members.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(value_type = u32, minimum = 0, maximum = 1000)]
pub(super) struct WeightNumber(u32);

/// The number of copies of each key.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(value_type = u8, example = 3, minimum = 1, maximum = 16)]
pub(super) struct CopiesNumber(u8);

/// A topology change to plan.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = WantedChange, example = json!({"change": "join", "node": "n4"}))]
#[serde(untagged)]
pub(super) enum PlanRequestBody {
    Leave(WantedLeave),
    Join(WantedJoin),
    Weight(WantedWeight),
    Zone(WantedZone),
    ReplicationFactor(WantedReplicationFactor),
}

/// Removes a member after its slots have moved to the others.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct WantedLeave {
    #[schema(inline)]
    change: Leave,
    #[schema(inline, example = "n2")]
    node: NodeText,
}

/// Adds a node to the cluster.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct WantedJoin {
    #[schema(inline)]
    change: Join,
    #[schema(inline)]
    node: NodeText,
    /// The share of the slots, relative to the other members. The default is 1.
    #[schema(required = false, minimum = 0, maximum = 1000, default = 1)]
    weight: u32,
    /// The zone of the node. By default it has none.
    #[schema(inline, required = false)]
    zone: Option<ZoneText>,
}

/// Changes the weight of a member.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct WantedWeight {
    #[schema(inline)]
    change: Weight,
    #[schema(inline, example = "n1")]
    node: NodeText,
    #[schema(inline)]
    weight: WeightNumber,
}

/// Changes the zone of a member. `null` means no zone.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct WantedZone {
    #[schema(inline)]
    change: Zone,
    #[schema(inline, example = "n1")]
    node: NodeText,
    #[schema(inline, required = true)]
    zone: Option<ZoneText>,
}

/// Changes the replication factor.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct WantedReplicationFactor {
    #[schema(inline)]
    change: ReplicationFactor,
    #[schema(inline)]
    rf: CopiesNumber,
}

/// The members that a recovery removes.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = WantedRecovery)]
#[serde(deny_unknown_fields)]
pub(super) struct RecoverBody {
    /// The current epoch, from `GET /cluster/recovery`.
    #[schema(minimum = 1)]
    epoch: u64,
    /// The instance IDs of all members that are permanently lost.
    #[schema(max_items = 256)]
    lost: Vec<InstanceText>,
}

/// The ID of a node instance.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(value_type = String, format = "uuid")]
pub(super) struct InstanceText(String);

/// Defines single-variant enums, which appear in the schema as string constants.
macro_rules! string_constants {
    ($($name:ident)*) => {
        $(
            #[derive(Debug, Deserialize, ToSchema)]
            #[serde(rename_all = "kebab-case")]
            pub(super) enum $name { $name }
        )*
    };
}

string_constants! { Leave Join Weight Zone ReplicationFactor }

/// The new weight or the new zone of a member.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = WantedOfMember)]
#[serde(untagged)]
pub(super) enum MemberChangeBody {
    Weight(OtherWeight),
    Zone(OtherZone),
}

/// A new weight.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct OtherWeight {
    #[schema(inline)]
    weight: WeightNumber,
}

/// A new zone. `null` means no zone.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct OtherZone {
    #[schema(inline, required = true)]
    zone: Option<ZoneText>,
}

/// A new replication factor.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = WantedCopies)]
#[serde(deny_unknown_fields)]
pub(super) struct CopiesBody {
    #[schema(inline)]
    rf: CopiesNumber,
}
