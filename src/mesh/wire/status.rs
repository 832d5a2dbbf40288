//! Conversions between a [`PeerError`] and a gRPC status.
//!
//! Refusals that must be distinguishable from other failures are identified by the `a3-refusal`
//! metadata. Any other status is interpreted by its code, and defaults to [`PeerError::Lost`]
//! because the request may have been executed. A node that rejects a caller from another cluster
//! puts its own cluster ID in `a3-cluster`, so that the error message can show it.
//!
//! All this applies only to a status sent by the peer. If the connection fails, the status is
//! created locally, with the [connection error](connection_error) as its source, and its code says
//! nothing about the request. For example, a stream that was reset with `ENHANCE_YOUR_CALM` has the
//! code `RESOURCE_EXHAUSTED`, just like a refusal.

use std::error::Error;

use a3_ports::{PeerError, PeerHandler};
use a3_types::ClusterId;
use h2::Reason;
use tonic::metadata::MetadataValue;
use tonic::{Code, ConnectError, Status};

use super::Malformed;
use crate::security::HandshakeError;

const REFUSAL_HEADER: &str = "a3-refusal";
const CLUSTER_HEADER: &str = "a3-cluster";
const WRONG_RECIPIENT: &str = "wrong-recipient";
const FOREIGN_CLUSTER: &str = "foreign-cluster";
const REFUSED: &str = "refused";
const NODE_NUMBER_IN_USE: &str = "number-in-use";

/// Returns the status that a server sends for an error.
pub(in crate::mesh) fn to_status(error: PeerError) -> Status {
    match error {
        PeerError::WrongRecipient => refusal_status(WRONG_RECIPIENT, error.to_string()),
        PeerError::ForeignCluster(cluster) => {
            let mut status = refusal_status(FOREIGN_CLUSTER, error.to_string());
            // A UUID is printable ASCII, so the conversion cannot fail.
            if let Ok(cluster) = MetadataValue::try_from(cluster.to_string()) {
                status.metadata_mut().insert(CLUSTER_HEADER, cluster);
            }
            status
        }
        PeerError::Refused(reason) => refusal_status(REFUSED, reason),
        PeerError::NumberInUse(reason) => refusal_status(NODE_NUMBER_IN_USE, reason),
        PeerError::Protocol(detail) => Status::invalid_argument(detail),
        PeerError::Overloaded => Status::resource_exhausted(error.to_string()),
        PeerError::TimedOut => Status::deadline_exceeded(error.to_string()),
        PeerError::Unreachable | PeerError::Untrusted(_) => {
            refusal_status(REFUSED, error.to_string())
        }
        PeerError::Lost => Status::aborted(error.to_string()),
    }
}

/// Returns the status for a caller that the handler rejected. A `ForeignCluster` status carries
/// this node's cluster ID, because that is the foreign cluster from the caller's point of view.
pub(in crate::mesh) fn admission_error_status(
    error: PeerError,
    handler: &dyn PeerHandler,
) -> Status {
    match (error, handler.header(None).cluster) {
        (PeerError::ForeignCluster(_), Some(ours)) => to_status(PeerError::ForeignCluster(ours)),
        (error, _) => to_status(error),
    }
}

impl From<Malformed> for Status {
    fn from(malformed: Malformed) -> Self {
        to_status(malformed.into())
    }
}

fn refusal_status(reason: &'static str, text: String) -> Status {
    let mut status = Status::failed_precondition(text);
    status.metadata_mut().insert(REFUSAL_HEADER, MetadataValue::from_static(reason));
    status
}

/// Converts a received status to an error.
pub(in crate::mesh) fn to_peer_error(status: &Status) -> PeerError {
    if status.source().is_some() {
        return connection_error(status);
    }
    if let Some(refusal) = read_refusal(status) {
        return refusal;
    }

    match status.code() {
        Code::InvalidArgument | Code::Unimplemented => {
            PeerError::Protocol(status.message().to_owned())
        }
        Code::FailedPrecondition => PeerError::Refused(status.message().to_owned()),
        Code::ResourceExhausted => PeerError::Overloaded,
        Code::DeadlineExceeded => PeerError::TimedOut,
        _ => PeerError::Lost,
    }
}

fn read_refusal(status: &Status) -> Option<PeerError> {
    let metadata = |name| status.metadata().get(name)?.to_str().ok();
    let reason = metadata(REFUSAL_HEADER)?;

    if reason == WRONG_RECIPIENT {
        return Some(PeerError::WrongRecipient);
    }
    if reason == NODE_NUMBER_IN_USE {
        return Some(PeerError::NumberInUse(status.message().to_owned()));
    }
    if reason == FOREIGN_CLUSTER
        && let Some(cluster) = metadata(CLUSTER_HEADER).and_then(|id| id.parse::<ClusterId>().ok())
    {
        return Some(PeerError::ForeignCluster(cluster));
    }
    Some(PeerError::Refused(status.message().to_owned()))
}

/// Classifies a connection failure. The request may have been executed unless the connection was
/// never established.
pub(in crate::mesh) fn connection_error(error: &(dyn Error + 'static)) -> PeerError {
    let mut peer_error = PeerError::Lost;
    let mut next = Some(error);
    while let Some(cause) = next {
        match cause.downcast_ref() {
            Some(HandshakeError::WrongInstance) => return PeerError::WrongRecipient,
            Some(error) => return PeerError::Untrusted(error.to_string()),
            None => {}
        }

        let reason = cause.downcast_ref().and_then(h2::Error::reason);
        if reason == Some(Reason::INADEQUATE_SECURITY) {
            return PeerError::Untrusted(
                "the peer requires TLS: copy its CLUSTER_CA to this node".into(),
            );
        }

        if cause.is::<ConnectError>() {
            peer_error = PeerError::Unreachable;
        }
        next = cause.source();
    }
    peer_error
}
