//! Conversions between the generated protobuf messages and the types of the ports.
//!
//! Invariants:
//! - Generated types stay within `mesh`, and everything from a peer is checked here first.
//! - Every input has a result. A missing, too long or unknown field returns [`Malformed`], without
//!   a panic or a guess. The replica rejects well-formed but wrong records, such as those with a
//!   timestamp too far ahead or a wrong checksum.
//! - Keys, values, content types and packets are not copied. They share the buffer of the message.

mod changes;
pub(super) mod forward;
mod hashtree;
mod peer;
mod propose;
mod purge;
mod record;
pub(super) mod register;
pub(super) mod replica;
mod scan;
pub(super) mod status;
mod value;

#[cfg(test)]
pub(super) mod tests;

use std::borrow::Cow;

use a3_ports::{Header, PeerError, PeerReply, PeerRequest};
use a3_types::InstanceId;
pub(super) use value::CallMessage;

use value::{WireValue, message, read};

/// The code of `proto/a3/mesh/v1/mesh.proto`. `build.rs` generates it.
pub(super) mod proto {
    #![allow(unreachable_pub, unused_qualifications)]
    #![allow(clippy::all, clippy::large_futures, clippy::too_many_lines, reason = "generated")]
    tonic::include_proto!("a3.mesh.v1");
}

/// A received message violates the protocol or a limit. Nothing of it was executed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(super) struct Malformed(pub(super) Cow<'static, str>);

impl From<&'static str> for Malformed {
    fn from(message: &'static str) -> Self {
        Self(Cow::Borrowed(message))
    }
}

impl From<String> for Malformed {
    fn from(message: String) -> Self {
        Self(Cow::Owned(message))
    }
}

impl From<Malformed> for PeerError {
    fn from(malformed: Malformed) -> Self {
        PeerError::Protocol(malformed.0.into_owned())
    }
}

message!(proto::Header { cluster, node, instance, to_instance, hlc, wall_ms, mark, known_mark } =
    (Header, Option<InstanceId>):
    (Header { cluster, node, instance, hlc, wall_ms, mark, known_mark }, to_instance));

/// Converts the header of a message to an instance. `None` addresses any instance.
pub(super) fn header(header: &Header, to: Option<InstanceId>) -> proto::Header {
    (*header, to).into_wire()
}

/// Converts the header of a received message. Also returns the instance to which it is addressed.
pub(super) fn read_header(
    header: Option<proto::Header>,
) -> Result<(Header, Option<InstanceId>), Malformed> {
    read("header", header.ok_or("the header is missing")?)
}

/// Converts the reply to a request. It may contain only what the request asks for.
pub(super) fn read_reply(
    request: &PeerRequest,
    reply: impl CallMessage<Value = PeerReply>,
) -> Result<PeerReply, Malformed> {
    let reply = reply.read()?;
    match (request, &reply) {
        (PeerRequest::GetChunkHash { spans, .. }, PeerReply::ChunkHashes(hashes)) => {
            hashtree::check_hashes(spans, hashes)
        }
        (PeerRequest::FetchRange(comparison), PeerReply::Differences(difference)) => {
            hashtree::check_difference(comparison, difference)
        }
        (PeerRequest::FetchSlot { after, .. }, PeerReply::SlotPage { entries, next, .. }) => {
            hashtree::check_page(after.as_ref(), entries, next.as_ref())
        }
        (PeerRequest::Scan { scan, .. }, PeerReply::Scanned(page)) => scan::check_page(scan, page),
        (PeerRequest::Changes { ask, .. }, PeerReply::Changed(page)) => {
            changes::check_page(ask, page)
        }
        _ => Ok(()),
    }?;
    Ok(reply)
}
