//! Refuses a request that is meant for another cluster.
//!
//! An address does not identify a cluster: two clusters may listen on neighboring ports, and a
//! test may be given the address of real data. So a client can list the clusters that it means in
//! `A3-Cluster`. A client that does not know its cluster yet sends `*`, and learns the ID from the
//! response.

use a3_types::ClusterId;
use axum::http::{HeaderMap, HeaderName, HeaderValue};

use crate::http::problem::{Code, Problem};
use crate::rest::problem::A3_CLUSTER;

/// Looking a header up by a string would parse its name for every request.
static HEADER_NAME: HeaderName = HeaderName::from_static(A3_CLUSTER);

/// A request's `A3-Cluster` header, compared with the cluster of this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClusterMatch {
    /// The request names this node's cluster, or has no such header.
    Accepted,
    /// The request asks which cluster this is.
    Asked(ClusterId),
    /// The request names only clusters other than this one.
    Refused(ClusterId),
    /// The request names a cluster, but this node has not joined any yet.
    NotJoined,
}

impl ClusterMatch {
    pub(super) fn of(headers: &HeaderMap, own_cluster: impl FnOnce() -> Option<ClusterId>) -> Self {
        let Some(header) = headers.get(&HEADER_NAME) else { return Self::Accepted };
        let own_cluster = own_cluster();
        if header == "*" {
            return own_cluster.map_or(Self::Accepted, Self::Asked);
        }

        let Some(own_cluster) = own_cluster else { return Self::NotJoined };
        let mut named = header.to_str().unwrap_or_default().split(',');
        if named.any(|id| id.trim().parse().is_ok_and(|id: ClusterId| id == own_cluster)) {
            Self::Accepted
        } else {
            Self::Refused(own_cluster)
        }
    }

    /// # Errors
    /// Fails unless this node may serve the request.
    pub(super) fn check(self) -> Result<(), Problem> {
        match self {
            Self::Accepted | Self::Asked(_) => Ok(()),
            Self::Refused(own_cluster) => Err(Problem::new(
                Code::WrongCluster,
                format!("this node belongs to another cluster ({own_cluster})"),
            )),
            Self::NotJoined => {
                Err(Problem::new(Code::NotReady, "this node has not joined a cluster yet"))
            }
        }
    }

    /// Names this node's cluster in the response, unless the client already knows it.
    pub(super) fn add_header(self, headers: &mut HeaderMap) {
        if let Self::Asked(own_cluster) | Self::Refused(own_cluster) = self
            && let Ok(value) = HeaderValue::try_from(own_cluster.to_string())
        {
            headers.insert(A3_CLUSTER, value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_without_a_cluster_serves_only_requests_that_name_none() {
        let verdict = |value| {
            let mut headers = HeaderMap::new();
            headers.insert(A3_CLUSTER, HeaderValue::from_static(value));
            ClusterMatch::of(&headers, || None).check().map_err(|problem| problem.code())
        };

        assert_eq!(verdict("*"), Ok(()));
        assert_eq!(verdict("11283315-514d-80d2-a2e2-a64a6b3cd03e"), Err(Code::NotReady));
    }
}
