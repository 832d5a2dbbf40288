//! Messages that a watch uses to fetch a replica's recent changes.

use a3_ports::{PeerReply, PeerRequest};
use a3_types::limits::{CHANGES_PER_PAGE_MAX, CHANGES_WAIT_MS_MAX, KEY_BYTES_MAX};
use a3_types::{
    ChangeKind, ChangesPage, ChangesRequest, Epoch, KeyChange, LogPosition, Version, WatchFilter,
};

use super::value::{
    CallMessage, WireValue, convert, message, oneof, read, replica_replies, required,
    wrong_call_error,
};
use super::{Malformed, proto};

message!(proto::ChangesRequest { watched, from, wait_ms, ..Default::default() } = ChangesRequest);
message!(proto::ChangesReply {
    changes if changes.len() <= CHANGES_PER_PAGE_MAX, at, reaches, more, ..Default::default()
} = ChangesPage);
message!(proto::Position { boot, seq } = LogPosition);
required!(proto::Position = LogPosition);
oneof!(proto::changes_request::Watched = WatchFilter {
    Key(key) = One(key),
    Prefix(prefix) = Prefix(prefix),
});

replica_replies! { ChangesReply = Changed; }

impl CallMessage for proto::ChangesRequest {
    type Value = PeerRequest;

    fn write(request: PeerRequest) -> Result<Self, Malformed> {
        let PeerRequest::Changes { epoch, ask } = request else {
            return Err(wrong_call_error(&request));
        };
        Ok(Self { epoch: epoch.0, ..ask.into_wire() })
    }

    fn read(self) -> Result<PeerRequest, Malformed> {
        let epoch = Epoch(self.epoch);
        let mut ask = ChangesRequest::from_wire(self)?;
        if matches!(&ask.watched, WatchFilter::Prefix(prefix) if prefix.len() > KEY_BYTES_MAX) {
            return Err("the prefix is too long".into());
        }

        ask.wait_ms = ask.wait_ms.min(CHANGES_WAIT_MS_MAX);
        Ok(PeerRequest::Changes { epoch, ask })
    }
}

/// Checks that the changes continue from the requested position.
pub(super) fn check_page(request: &ChangesRequest, page: &ChangesPage) -> Result<(), Malformed> {
    let moves_forward =
        request.from.is_some_and(|from| from.boot == page.at.boot && from.seq <= page.at.seq);
    let is_valid = if page.reaches { moves_forward } else { page.changes.is_empty() };
    if !is_valid {
        return Err("the changes do not continue from the requested position".into());
    }
    Ok(())
}

impl WireValue<proto::Change> for KeyChange {
    fn into_wire(self) -> proto::Change {
        let KeyChange { key, version: Version { hlc, writer, rmw }, kind } = self;
        let (tombstone, expires_at_ms) = match kind {
            ChangeKind::Put { expires_at_ms } => (false, expires_at_ms),
            ChangeKind::Delete | ChangeKind::Expire => (true, None),
        };

        proto::Change {
            key: key.into_wire(),
            hlc: hlc.0,
            writer: writer.0,
            rmw,
            tombstone,
            expires_at_ms,
        }
    }

    fn from_wire(wire: proto::Change) -> Result<Self, Malformed> {
        let proto::Change { key, hlc, writer, rmw, tombstone, expires_at_ms } = wire;
        let version = Version { hlc: read("hlc", hlc)?, writer: read("writer", writer)?, rmw };
        let kind = if !tombstone {
            ChangeKind::Put { expires_at_ms }
        } else if version.is_expiry() {
            ChangeKind::Expire
        } else {
            ChangeKind::Delete
        };
        Ok(KeyChange { key: read("key", key)?, version, kind })
    }
}
