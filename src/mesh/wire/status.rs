//! Conversions between a [`PeerError`] and a gRPC status.
//!
//! Some refusals must be distinguishable from all other failures, so the metadata field
//! `a3-refusal` has their name. Any other status is judged by its code. In doubt it becomes
//! [`PeerError::Lost`], because the request may have been executed. If a node rejects another
//! cluster, `a3-cluster` has the id of its own cluster, for the user to read.
//!
//! This applies only to a status from the peer. If the connection fails, this side creates the
//! status, and its source is the [connection error](connection_error). Its code then says nothing
//! about the request.
//! For example, a stream that was reset with `ENHANCE_YOUR_CALM` has the code `RESOURCE_EXHAUSTED`,
//! like a refusal.

use std::error::Error;

use a3_ports::{PeerError, PeerHandler};
use a3_types::ClusterId;
use h2::Reason;
use tonic::metadata::MetadataValue;
use tonic::{Code, ConnectError, Status};

use super::Malformed;
use crate::security::HandshakeError;

const REFUSAL: &str = "a3-refusal";
const CLUSTER: &str = "a3-cluster";
const WRONG_RECIPIENT: &str = "wrong-recipient";
const FOREIGN_CLUSTER: &str = "foreign-cluster";
const REFUSED: &str = "refused";
const NUMBER_IN_USE: &str = "number-in-use";
/// Nodes up to 0.4.0 mark and recognize that refusal only by these words.
const NUMBER_IN_USE_TEXT: &str = "lives as instance";

/// Returns the status that a server sends for an error.
pub(in crate::mesh) fn status(error: PeerError) -> Status {
    match error {
        PeerError::WrongRecipient => refusal(WRONG_RECIPIENT, error.to_string()),
        PeerError::ForeignCluster(cluster) => {
            let mut status = refusal(FOREIGN_CLUSTER, error.to_string());
            // A UUID is printable ASCII, so this always has a value to insert.
            if let Ok(cluster) = MetadataValue::try_from(cluster.to_string()) {
                status.metadata_mut().insert(CLUSTER, cluster);
            }
            status
        }
        PeerError::Refused(reason) => refusal(REFUSED, reason),
        PeerError::NumberInUse(reason) => refusal(NUMBER_IN_USE, reason),
        PeerError::Protocol(detail) => Status::invalid_argument(detail),
        PeerError::Overloaded => Status::resource_exhausted(error.to_string()),
        PeerError::TimedOut => Status::deadline_exceeded(error.to_string()),
        PeerError::Unreachable | PeerError::Untrusted(_) => refusal(REFUSED, error.to_string()),
        PeerError::Lost => Status::aborted(error.to_string()),
    }
}

/// Returns the status for a caller that the handler does not admit. To the caller, the foreign
/// cluster is this one.
pub(in crate::mesh) fn not_admitted(error: PeerError, handler: &dyn PeerHandler) -> Status {
    match (error, handler.header(None).cluster) {
        (PeerError::ForeignCluster(_), Some(ours)) => status(PeerError::ForeignCluster(ours)),
        (error, _) => status(error),
    }
}

impl From<Malformed> for Status {
    fn from(malformed: Malformed) -> Self {
        status(malformed.into())
    }
}

fn refusal(reason: &'static str, text: String) -> Status {
    let mut status = Status::failed_precondition(text);
    status.metadata_mut().insert(REFUSAL, MetadataValue::from_static(reason));
    status
}

/// Returns the error that a received status means.
pub(in crate::mesh) fn error(status: &Status) -> PeerError {
    if status.source().is_some() {
        return connection_error(status);
    }
    let text = |name| status.metadata().get(name).and_then(|v| v.to_str().ok());
    let cluster = || text(CLUSTER).and_then(|c| c.parse::<ClusterId>().ok());
    match text(REFUSAL) {
        Some(WRONG_RECIPIENT) => return PeerError::WrongRecipient,
        Some(reason)
            if reason == NUMBER_IN_USE || status.message().contains(NUMBER_IN_USE_TEXT) =>
        {
            return PeerError::NumberInUse(status.message().to_owned());
        }
        Some(reason) => {
            let foreign =
                cluster().filter(|_| reason == FOREIGN_CLUSTER).map(PeerError::ForeignCluster);
            return foreign.unwrap_or_else(|| PeerError::Refused(status.message().to_owned()));
        }
        None => {}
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

/// Returns the error of a call whose connection failed. Unless there was no connection, the request
/// may have been executed.
pub(in crate::mesh) fn connection_error(error: &(dyn Error + 'static)) -> PeerError {
    let (mut found, mut next) = (PeerError::Lost, Some(error));
    while let Some(cause) = next {
        match cause.downcast_ref() {
            Some(HandshakeError::OtherInstance) => return PeerError::WrongRecipient,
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
            found = PeerError::Unreachable;
        }
        next = cause.source();
    }
    found
}
