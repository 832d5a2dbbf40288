//! Messages that many others contain: versions, records and floors.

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

/// A slot that was never purged has no floor. Nearly all slots are of this kind and thus cost
/// nothing on the wire.
impl WireValue<Option<proto::Floor>> for Floor {
    fn into_wire(self) -> Option<proto::Floor> {
        (self != Floor::default()).then(|| self.into_wire())
    }

    fn from_wire(wire: Option<proto::Floor>) -> Result<Self, Malformed> {
        wire.map_or(Ok(Floor::default()), Floor::from_wire)
    }
}

/// The record is sent as its coordinator sealed it. The replica verifies the checksum.
impl WireValue<proto::Record> for Record {
    fn into_wire(self) -> proto::Record {
        let proto::Content { tombstone, value, content_type, expires_at_ms } =
            self.content.into_wire();
        let (version, written, checksum) =
            (self.version.into_wire(), self.written.0, self.checksum);
        proto::Record { version, written, tombstone, value, content_type, expires_at_ms, checksum }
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
        match tombstone {
            false => Ok(Content::Value {
                bytes: value,
                content_type: read("content_type", content_type)?,
                expires_at_ms,
            }),
            true if value.is_empty() && content_type.is_empty() && expires_at_ms.is_none() => {
                Ok(Content::Tombstone)
            }
            true => Err("a tombstone has a value".into()),
        }
    }
}
