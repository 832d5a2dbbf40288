//! Translates a topology change into the REST requests that plan and start it, and checks whether
//! it has taken effect.

use a3_types::NodeNum;
use hyper::Method;
use serde_json::{Value, json};

use crate::rest::NodeName;
use crate::rest::cluster::{ClusterBody, MemberBody};
use crate::rest::topology::ChangeBody;
use crate::toolkit::CliError;
use crate::toolkit::arguments::NodeArg;
use crate::toolkit::client::{Client, Host};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RequestedChange {
    Join { node: NodeArg, weight: u32, zone: Option<String> },
    Leave { node: NodeArg },
    Weight { node: NodeArg, weight: u32 },
    Zone { node: NodeArg, zone: Option<String> },
    ReplicationFactor { rf: u8 },
}

impl RequestedChange {
    /// Returns the body of `POST /cluster/plan`.
    fn plan_body(&self) -> Value {
        match self {
            RequestedChange::Join { node, weight, zone } => {
                json!({
                    "change": "join", "node": node.to_string(), "weight": weight, "zone": zone,
                })
            }
            RequestedChange::Leave { node } => {
                json!({ "change": "leave", "node": node.to_string() })
            }
            RequestedChange::Weight { node, weight } => {
                json!({ "change": "weight", "node": node.to_string(), "weight": weight })
            }
            RequestedChange::Zone { node, zone } => {
                json!({ "change": "zone", "node": node.to_string(), "zone": zone })
            }
            RequestedChange::ReplicationFactor { rf } => {
                json!({ "change": "replication-factor", "rf": rf })
            }
        }
    }

    /// Returns the HTTP request that starts the change. Returns `None` for a join, which the new
    /// node initiates itself at startup.
    fn http_request(&self) -> Option<(Method, String, Option<Value>)> {
        let member = |node: &NodeArg| format!("/cluster/members/{node}");

        Some(match self {
            RequestedChange::Join { .. } => return None,
            RequestedChange::Leave { node } => {
                (Method::POST, format!("{}/leave", member(node)), None)
            }
            RequestedChange::Weight { node, weight } => {
                (Method::PUT, member(node), Some(json!({ "weight": weight })))
            }
            RequestedChange::Zone { node, zone } => {
                (Method::PUT, member(node), Some(json!({ "zone": zone })))
            }
            RequestedChange::ReplicationFactor { rf } => {
                (Method::PUT, "/cluster/replication-factor".to_owned(), Some(json!({ "rf": rf })))
            }
        })
    }

    pub(super) async fn fetch_plan(&self, client: &Client, host: &Host) -> Result<Value, CliError> {
        client.send_json(Method::POST, host, "/cluster/plan", Some(self.plan_body())).await?.json()
    }

    /// Starts the change and returns its state.
    pub(super) async fn begin(&self, client: &Client, host: &Host) -> Result<Value, CliError> {
        let Some((method, path, body)) = self.http_request() else {
            return Err(CliError::Usage("to add a node, start it with a3 join".into()));
        };
        client.send_json(method, host, &path, body).await?.json()
    }

    /// Reconstructs the request behind a topology change that another client started, using the
    /// change's description and the current cluster state.
    pub(super) fn infer_from_change(change: &ChangeBody, cluster: &ClusterBody) -> Option<Self> {
        let node = || change.member.as_ref()?.to_string().parse::<NodeArg>().ok();

        Some(match change.change.as_str() {
            "join" => RequestedChange::Join { node: node()?, weight: 1, zone: None },
            "leave" => RequestedChange::Leave { node: node()? },
            "weight" => {
                let node = node()?;
                let weight = find_member(cluster, &node)?.weight;
                RequestedChange::Weight { node, weight }
            }
            "zone" => {
                let node = node()?;
                let zone = find_member(cluster, &node)?.zone.clone();
                RequestedChange::Zone { node, zone }
            }
            _ => RequestedChange::ReplicationFactor { rf: cluster.rf },
        })
    }

    /// Whether this change has taken effect in the cluster.
    pub(super) fn is_applied(&self, cluster: &ClusterBody) -> bool {
        let member = |node: &NodeArg| find_member(cluster, node);
        match self {
            RequestedChange::Join { node, .. } => member(node).is_some(),
            RequestedChange::Leave { node } => member(node).is_none(),
            RequestedChange::Weight { node, weight } => {
                member(node).is_some_and(|m| m.weight == *weight)
            }
            RequestedChange::Zone { node, zone } => member(node).is_some_and(|m| m.zone == *zone),
            RequestedChange::ReplicationFactor { rf } => cluster.rf == *rf,
        }
    }
}

fn find_member<'a>(cluster: &'a ClusterBody, node: &NodeArg) -> Option<&'a MemberBody> {
    cluster.members.iter().find(|member| member.id == NodeName::from(NodeNum(node.0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requested_changes_become_api_requests() {
        let node = NodeArg(2);
        let zone = Some("b".to_owned());
        let requests = |change: &RequestedChange| (change.plan_body(), change.http_request());
        let put = |path: &str, body| Some((Method::PUT, path.to_owned(), Some(body)));

        let leave = RequestedChange::Leave { node: node.clone() };
        let posted = Some((Method::POST, "/cluster/members/n2/leave".to_owned(), None));
        assert_eq!(requests(&leave), (json!({"change": "leave", "node": "n2"}), posted));

        let moved = RequestedChange::Zone { node: node.clone(), zone: zone.clone() };
        let request = put("/cluster/members/n2", json!({"zone": "b"}));
        assert_eq!(
            requests(&moved),
            (json!({"change": "zone", "node": "n2", "zone": "b"}), request)
        );

        let copies = RequestedChange::ReplicationFactor { rf: 3 };
        let request = put("/cluster/replication-factor", json!({"rf": 3}));
        assert_eq!(requests(&copies), (json!({"change": "replication-factor", "rf": 3}), request));

        let join = RequestedChange::Join { node, weight: 1, zone };
        assert_eq!(
            requests(&join),
            (json!({"change": "join", "node": "n2", "weight": 1, "zone": "b"}), None)
        );
    }

    #[test]
    fn node_is_inferred_from_the_member_field() {
        let change = serde_json::from_value(json!({"change": "leave", "member": "n2"})).unwrap();

        let found = RequestedChange::infer_from_change(&change, &ClusterBody::default());

        assert_eq!(found, Some(RequestedChange::Leave { node: NodeArg(2) }));
    }

    #[test]
    fn change_is_applied_if_the_cluster_matches_it() {
        let member =
            |id, weight| MemberBody { id: NodeNum(id).into(), weight, ..MemberBody::default() };
        let cluster = ClusterBody {
            rf: 2,
            members: vec![member(1, 1), member(2, 3)],
            ..ClusterBody::default()
        };

        let node = NodeArg;
        for (change, expected) in [
            (RequestedChange::Leave { node: node(2) }, false),
            (RequestedChange::Leave { node: node(3) }, true),
            (RequestedChange::Weight { node: node(2), weight: 3 }, true),
            (RequestedChange::Weight { node: node(1), weight: 3 }, false),
            (RequestedChange::Zone { node: node(1), zone: None }, true),
            (RequestedChange::Zone { node: node(1), zone: Some("b".into()) }, false),
            (RequestedChange::ReplicationFactor { rf: 2 }, true),
            (RequestedChange::ReplicationFactor { rf: 3 }, false),
        ] {
            assert_eq!(change.is_applied(&cluster), expected, "{change:?}");
        }
    }
}
