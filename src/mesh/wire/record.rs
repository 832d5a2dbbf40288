//! The building blocks of other messages: versions, records and purge floors.

use a3_ports::RecordSummary;
use a3_types::{Ballot, Content, Floor, Key, Record, Version};

use super::value::{WireValue, message, read, required};
use super::{Malformed, proto};

message!(proto::Version { hlc, writer, rmw } = Version);
message!(proto::Ballot { hlc, writer } = Ballot);
message!(proto::Seen { version, written, live, checksum, tombstone } = RecordSummary);
message!(proto::KeyedRecord { key, record } = (Key, Record): (key, record));
message!(proto::Floor { written, version, ballot_hlc, ballot_writer } =
    Floor: Floor { written, version, ballot: Ballot { hlc: ballot_hlc, writer: ballot_writer } });

required!(proto::Version = Version, proto::Ballot = Ballot, proto::Record = Record);

/// The floor is omitted for a slot that has never been purged, so this common case costs nothing on
/// the wire.
impl WireValue<Option<proto::Floor>> for Floor {
    fn into_wire(self) -> Option<proto::Floor> {
        (self != Floor::default()).then(|| self.into_wire())
    }

    fn from_wire(wire: Option<proto::Floor>) -> Result<Self, Malformed> {
        wire.map_or(Ok(Floor::default()), Floor::from_wire)
    }
}

/// A record keeps the checksum that its coordinator computed, so that the replica can verify it.
impl WireValue<proto::Record> for Record {
    fn into_wire(self) -> proto::Record {
        let proto::Content { tombstone, value, content_type, expires_at_ms } =
            self.content.into_wire();
        proto::Record {
            version: self.version.into_wire(),
            written: self.written.0,
            tombstone,
            value,
            content_type,
            expires_at_ms,
            checksum: self.checksum,
        }
    }

    fn from_wire(wire: proto::Record) -> Result<Self, Malformed> {
        let proto::Record {
            version,
            written,
            tombstone,
            value,
            content_type,
            expires_at_ms,
            checksum,
        } = wire;
        let content =
            Content::from_wire(proto::Content { tombstone, value, content_type, expires_at_ms })?;
        Ok(Record {
            version: read("version", version)?,
            written: read("written", written)?,
            content,
            checksum,
        })
    }
}

impl WireValue<proto::Content> for Content {
    fn into_wire(self) -> proto::Content {
        match self {
            Content::Tombstone => proto::Content { tombstone: true, ..Default::default() },
            Content::Value { bytes, content_type, expires_at_ms } => {
                let content_type = content_type.into_wire();
                proto::Content { tombstone: false, value: bytes, content_type, expires_at_ms }
            }
        }
    }

    fn from_wire(wire: proto::Content) -> Result<Self, Malformed> {
        let proto::Content { tombstone, value, content_type, expires_at_ms } = wire;
        if !tombstone {
            let content_type = read("content_type", content_type)?;
            return Ok(Content::Value { bytes: value, content_type, expires_at_ms });
        }

        if !value.is_empty() || !content_type.is_empty() || expires_at_ms.is_some() {
            return Err("a tombstone must not have a value, content type or expiry time".into());
        }
        Ok(Content::Tombstone)
    }
}
