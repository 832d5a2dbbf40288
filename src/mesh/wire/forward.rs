//! Encodes proposals sent on a stream, reusing the messages and status codes of the unary call.

use a3_ports::{PeerError, PeerReply, PeerRequest};
use tonic::{Code, Status};

use super::{CallMessage, Malformed, proto, status};

pub(in crate::mesh) fn read_request(
    request: Option<proto::ProposeRequest>,
) -> Result<PeerRequest, Malformed> {
    request.ok_or("the proposal is missing")?.read()
}

pub(in crate::mesh) fn write_reply(
    id: u64,
    result: Result<PeerReply, PeerError>,
) -> proto::Forwarded {
    match result.and_then(|reply| proto::ProposeReply::write(reply).map_err(invalid_reply_error)) {
        Ok(reply) => proto::Forwarded { id, reply: Some(reply), code: 0, detail: String::new() },
        Err(error) => {
            let status = status::to_status(error);
            let code = status.code() as i32;
            let detail = status.message().to_owned();
            proto::Forwarded { id, reply: None, code, detail }
        }
    }
}

pub(in crate::mesh) fn read_reply(wire: proto::Forwarded) -> Result<PeerReply, PeerError> {
    match wire.reply {
        Some(reply) => reply.read().map_err(invalid_reply_error),
        None => Err(status::to_peer_error(&Status::new(Code::from_i32(wire.code), wire.detail))),
    }
}

/// Logs an invalid reply and returns `Lost`, because the proposal may have been executed.
fn invalid_reply_error(error: Malformed) -> PeerError {
    tracing::warn!(%error, "invalid reply to a proposal");
    PeerError::Lost
}
