//! Parses the bodies of topology change requests, reporting every invalid field.

use std::collections::BTreeSet;

use a3_protocol::topology::change::TopologyRequest;
use a3_types::limits::{MEMBERS_MAX, REPLICATION_FACTOR_MAX, WEIGHT_MAX, ZONE_BYTES_MAX};
use a3_types::{Announcement, Epoch, FeatureLevel, InstanceId, NodeNum};
use serde_json::Value;
use uuid::Uuid;

use crate::http::problem::Problem;
use crate::http::request::json::JsonFields;

/// The largest integer that every JSON parser reads exactly.
const JSON_INTEGER_MAX: f64 = 9_007_199_254_740_991.0;

/// Parses a node name such as `n4`.
pub(super) fn parse_node(name: &str) -> Option<NodeNum> {
    let number = name.strip_prefix('n')?.parse().ok().map(NodeNum)?;
    // Accept only the canonical spelling, so that `n04` and `n+4` are rejected.
    (number.0 > 0 && number.to_string() == name).then_some(number)
}

/// Parses the body of `POST /cluster/plan`.
pub(super) fn parse_plan(body: &[u8]) -> Result<TopologyRequest, Problem> {
    let mut fields = JsonFields::from_body(body)?;
    let change = match fields.take_string("change").as_deref() {
        Some("join") => fields.take_join_request(),
        Some("leave") => fields.take_node().map(TopologyRequest::Leave),
        Some("weight") => {
            let node = fields.take_node();
            let weight = fields.take_weight(None);
            node.zip(weight).map(|(node, weight)| TopologyRequest::Weight(node, weight))
        }
        Some("zone") => {
            let node = fields.take_node();
            let zone = fields.take_zone(None);
            node.zip(zone).map(|(node, zone)| TopologyRequest::Zone(node, zone))
        }
        Some("replication-factor") => {
            fields.take_replication_factor().map(TopologyRequest::ReplicationFactor)
        }
        _ => {
            fields.add_error("change", "must be join, leave, weight, zone or replication-factor");
            return Err(fields.problem());
        }
    };

    fields.finish(change)
}

/// Parses a member's new weight or zone.
pub(super) fn parse_member_change(node: NodeNum, body: &[u8]) -> Result<TopologyRequest, Problem> {
    let mut fields = JsonFields::from_body(body)?;
    let has_weight = fields.has("weight");
    let has_zone = fields.has("zone");
    let weight = fields.take_weight(Some(0));
    let zone = fields.take_zone(Some(None));

    let change = match (has_weight, has_zone) {
        (true, false) => weight.map(|weight| TopologyRequest::Weight(node, weight)),
        (false, true) => zone.map(|zone| TopologyRequest::Zone(node, zone)),
        (true, true) => {
            fields.add_error(
                "zone",
                "must not be combined with weight; change one of them at a time",
            );
            None
        }
        (false, false) => {
            fields.add_error("weight", "missing; send weight or zone");
            None
        }
    };

    fields.finish(change)
}

/// Parses a new replication factor.
pub(super) fn parse_replication_factor(body: &[u8]) -> Result<TopologyRequest, Problem> {
    let mut fields = JsonFields::from_body(body)?;
    let change = fields.take_replication_factor().map(TopologyRequest::ReplicationFactor);
    fields.finish(change)
}

/// Parses a recovery request into the topology's epoch and the permanently lost instances.
pub(super) fn parse_recovery(body: &[u8]) -> Result<(Epoch, BTreeSet<InstanceId>), Problem> {
    let mut fields = JsonFields::from_body(body)?;
    let recovery = fields.epoch().zip(fields.take_instances());
    fields.finish(recovery)
}

fn parse_epoch(value: &Value) -> Option<Epoch> {
    if let Some(integer) = value.as_u64() {
        return (integer > 0).then_some(Epoch(integer));
    }

    // JSON does not distinguish `7.0` from `7`.
    let float = value.as_f64()?;
    let is_valid = float.fract() == 0.0 && (1.0..=JSON_INTEGER_MAX).contains(&float);
    is_valid.then_some(Epoch(float as u64))
}

impl JsonFields {
    /// Reads an integer field. JSON does not distinguish `1.0` from `1`, so both are accepted.
    fn take_integer_in_range(
        &mut self,
        name: &'static str,
        default: Option<u32>,
        low: u32,
        high: u32,
    ) -> Option<u32> {
        let expected = format!("a whole number from {low} to {high}");
        let range = f64::from(low)..=f64::from(high);
        self.take_field(name, default, &expected, |value| {
            value.as_f64().filter(|n| n.fract() == 0.0 && range.contains(n)).map(|n| n as u32)
        })
    }

    fn epoch(&mut self) -> Option<Epoch> {
        self.take_field("epoch", None, "a topology epoch, 1 or greater", |value| {
            parse_epoch(&value)
        })
    }

    fn take_instances(&mut self) -> Option<BTreeSet<InstanceId>> {
        self.take_field(
            "lost",
            None,
            &format!("a list of at most {MEMBERS_MAX} instances"),
            |value| {
                let list = value.as_array().filter(|list| list.len() <= MEMBERS_MAX)?;
                list.iter().map(|instance| instance.as_str()?.parse().ok()).collect()
            },
        )
    }

    fn take_node(&mut self) -> Option<NodeNum> {
        self.take_field("node", None, "a node name, such as n4", |value| {
            parse_node(value.as_str()?)
        })
    }

    fn take_weight(&mut self, default: Option<u32>) -> Option<u32> {
        self.take_integer_in_range("weight", default, 0, WEIGHT_MAX)
    }

    fn take_replication_factor(&mut self) -> Option<u8> {
        self.take_integer_in_range("rf", None, 1, REPLICATION_FACTOR_MAX as u32)
            .and_then(|rf| rf.try_into().ok())
    }

    /// Reads the `zone` field, where `null` means that the member has no zone.
    fn take_zone(&mut self, default: Option<Option<String>>) -> Option<Option<String>> {
        let expected = format!("a name of 1 to {ZONE_BYTES_MAX} bytes, or null for no zone");
        self.take_field("zone", default, &expected, |value| match value {
            Value::Null => Some(None),
            Value::String(zone) if (1..=ZONE_BYTES_MAX).contains(&zone.len()) => Some(Some(zone)),
            _ => None,
        })
    }

    /// Builds the request that a joining node would send. The addresses are left empty, because
    /// they do not affect the plan.
    fn take_join_request(&mut self) -> Option<TopologyRequest> {
        let node = self.take_node();
        let weight = self.take_weight(Some(1));
        let zone = self.take_zone(Some(None));

        Some(TopologyRequest::Join(Announcement {
            node: node?,
            weight: weight?,
            zone: zone?,
            instance: InstanceId(Uuid::nil()),
            mesh_address: String::new(),
            http_address: String::new(),
            cluster_size: 1,
            rf: 1,
            features: FeatureLevel::SUPPORTED,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::problem::Code;

    fn invalid_fields(read: Result<TopologyRequest, Problem>) -> Vec<String> {
        let body: Value = serde_json::from_slice(&read.unwrap_err().body("r")).unwrap();
        assert_eq!(body["code"], "bad-body", "{body}");
        body["parameters"]
            .as_array()
            .unwrap()
            .iter()
            .map(|p| p["name"].as_str().unwrap().to_owned())
            .collect()
    }

    #[test]
    fn node_has_exactly_one_spelling() {
        assert_eq!(
            (parse_node("n1"), parse_node("n65535")),
            (Some(NodeNum(1)), Some(NodeNum(65_535)))
        );
        for wrong in ["", "n", "1", "n0", "n01", "n+1", "n65536", "N1", " n1", "n1 "] {
            assert_eq!(parse_node(wrong), None, "{wrong:?}");
        }
    }

    #[test]
    fn every_topology_change_can_be_planned() {
        let parse = |body: &str| parse_plan(body.as_bytes()).unwrap();
        assert_eq!(parse(r#"{"change":"leave","node":"n2"}"#), TopologyRequest::Leave(NodeNum(2)));
        assert_eq!(
            parse(r#"{"change":"weight","node":"n1","weight":3.0}"#),
            TopologyRequest::Weight(NodeNum(1), 3)
        );
        assert_eq!(
            parse(r#"{"change":"zone","node":"n1","zone":"b"}"#),
            TopologyRequest::Zone(NodeNum(1), Some("b".into()))
        );
        assert_eq!(
            parse(r#"{"change":"zone","node":"n1","zone":null}"#),
            TopologyRequest::Zone(NodeNum(1), None)
        );
        assert_eq!(
            parse(r#"{"change":"replication-factor","rf":2}"#),
            TopologyRequest::ReplicationFactor(2)
        );

        let TopologyRequest::Join(plain) = parse(r#"{"change":"join","node":"n4"}"#) else {
            panic!("a join")
        };
        assert_eq!((plain.node, plain.weight, plain.zone), (NodeNum(4), 1, None));

        let TopologyRequest::Join(heavy) =
            parse(r#"{"change":"join","node":"n4","weight":2,"zone":"b"}"#)
        else {
            panic!("a join")
        };
        assert_eq!((heavy.weight, heavy.zone.as_deref()), (2, Some("b")));
    }

    #[test]
    fn all_invalid_members_of_plan_are_listed() {
        let parse = |body: &str| invalid_fields(parse_plan(body.as_bytes()));
        assert_eq!(parse("{}"), ["change"]);
        assert_eq!(parse(r#"{"change":"grow"}"#), ["change"]);
        assert_eq!(parse(r#"{"change":"leave"}"#), ["node"]);
        assert_eq!(
            parse(r#"{"change":"join","node":4,"weight":-1,"zone":"","rf":2}"#),
            ["node", "weight", "zone", "rf"]
        );
        assert_eq!(parse(r#"{"change":"weight","node":"n1","weight":1001}"#), ["weight"]);
        assert_eq!(parse(r#"{"change":"replication-factor","rf":17}"#), ["rf"]);

        for no_object in ["", "[]", "1", "{"] {
            assert_eq!(
                parse_plan(no_object.as_bytes()).unwrap_err().code(),
                Code::BadRequest,
                "{no_object}"
            );
        }
    }

    #[test]
    fn recovery_needs_epoch_and_lost_instances() {
        let instance = "018f3c5a-1b2c-7000-8000-000000000001";
        let read =
            parse_recovery(format!(r#"{{"epoch":7.0,"lost":["{instance}"]}}"#).as_bytes()).unwrap();
        assert_eq!(read, (Epoch(7), [instance.parse().unwrap()].into()));

        let bad = |body: &str| parse_recovery(body.as_bytes()).unwrap_err().code();
        for wrong in [
            "{}",
            r#"{"epoch":0,"lost":[]}"#,
            r#"{"epoch":1,"lost":["n2"]}"#,
            r#"{"epoch":1,"lost":[],"yes":1}"#,
        ] {
            assert_eq!(bad(wrong), Code::BadBody, "{wrong}");
        }
    }

    #[test]
    fn member_request_changes_weight_or_zone() {
        let parse = |body: &str| parse_member_change(NodeNum(1), body.as_bytes());
        assert_eq!(parse(r#"{"weight":0}"#), Ok(TopologyRequest::Weight(NodeNum(1), 0)));
        assert_eq!(
            parse(r#"{"zone":"b"}"#),
            Ok(TopologyRequest::Zone(NodeNum(1), Some("b".into())))
        );

        assert_eq!(invalid_fields(parse("{}")), ["weight"]);
        assert_eq!(invalid_fields(parse(r#"{"weight":1,"zone":"b"}"#)), ["zone"]);
        assert_eq!(invalid_fields(parse(r#"{"weight":1.5,"rf":1}"#)), ["weight", "rf"]);

        assert_eq!(invalid_fields(parse_replication_factor(br#"{"rf":"3"}"#)), ["rf"]);
        assert_eq!(
            parse_replication_factor(br#"{"rf":3}"#),
            Ok(TopologyRequest::ReplicationFactor(3))
        );
    }
}
