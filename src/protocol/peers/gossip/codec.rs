//! The wire format of gossip packets.
//!
//! ```text
//! packet   = format:1  tag:1  probe:1  from:id  incarnation:2  to:id  [other:id]
//!            [count:2  member*]
//! member   = id  incarnation:2  state:1
//! id       = node:2  instance:16  generation:8  renewal:4  info:8  length:1  address:length
//! ```
//! Numbers are big-endian. An all-zero instance in `to` addresses whichever node receives the
//! packet, and the decoder replaces it with that node's identity.
//!
//! Each identity in a packet carries the member's [`InfoVersion`], which is hidden from `foca`. The
//! encoder takes the newest known version from a table, and the decoder updates that table. The
//! table is in an `Arc` because both `foca` and [`super::Membership`] need access to it.

use std::collections::BTreeMap;
use std::sync::Arc;

use a3_types::limits::{ADDRESS_BYTES_MAX, MEMBERS_MAX};
use a3_types::{InfoVersion, InstanceId, NodeNum};
use bytes::{Buf, BufMut};
use foca::{Codec, Header, Member, Message, State};
use parking_lot::Mutex;
use uuid::Uuid;

use super::id::GossipId;

const FORMAT_VERSION: u8 = 1;
const DECLARED_DOWN_TAG: u8 = 10;
const ID_BYTES: usize = 2 + 16 + 8 + 4 + 8 + 1;
/// The maximum number of instances whose [`InfoVersion`] is remembered. It exceeds the member limit
/// because instances that have left or been replaced stay in the table.
const INFO_VERSIONS_MAX: usize = 4 * MEMBERS_MAX;

/// Whether the packet tells its recipient that it has been declared down.
pub(super) fn is_declared_down_notice(packet: &[u8]) -> bool {
    packet.get(1) == Some(&DECLARED_DOWN_TAG)
}

/// Why a packet could not be encoded or decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum WireError {
    #[error("the gossip packet is truncated")]
    Truncated,
    #[error(
        "the gossip packet uses format {0}, but this node supports only format {FORMAT_VERSION}"
    )]
    UnsupportedFormat(u8),
    #[error("the gossip packet contains unknown code {0}")]
    UnknownCode(u8),
    #[error("an address in the gossip packet is not valid UTF-8")]
    InvalidAddress,
    #[error("the gossip packet is full")]
    PacketFull,
}

struct InfoTable {
    own_id: GossipId,
    own_info_version: u64,
    info_versions: BTreeMap<InstanceId, InfoVersion>,
    /// The address that the last packet came from.
    sender_address: Option<Arc<str>>,
    received_info: ReceivedInfo,
}

/// What the decoder has learned since the last call to [`GossipCodec::take_received`].
#[derive(Default)]
pub(super) struct ReceivedInfo {
    /// The new version of each member's status report that has changed.
    pub(super) new_versions: Vec<InfoVersion>,
    /// Whether a packet reported the state of any member, apart from its sender.
    pub(super) has_member_updates: bool,
}

#[derive(Clone)]
pub(super) struct GossipCodec(Arc<Mutex<InfoTable>>);

impl GossipCodec {
    pub(super) fn new(own_id: GossipId) -> Self {
        Self(Arc::new(Mutex::new(InfoTable {
            own_id,
            own_info_version: 0,
            info_versions: BTreeMap::new(),
            sender_address: None,
            received_info: ReceivedInfo::default(),
        })))
    }

    pub(super) fn set_identity(&self, me: &GossipId) {
        let own = &mut self.0.lock().own_id;
        if own != me {
            *own = me.clone();
        }
    }

    pub(super) fn sender(&self) -> Option<Arc<str>> {
        self.0.lock().sender_address.clone()
    }

    pub(super) fn set_own_info_version(&self, info: u64) {
        self.0.lock().own_info_version = info;
    }

    pub(super) fn take_received(&self) -> ReceivedInfo {
        std::mem::take(&mut self.0.lock().received_info)
    }
}

impl InfoTable {
    fn info_version_of(&self, id: &GossipId) -> u64 {
        if id.instance == self.own_id.instance {
            return self.own_info_version;
        }
        self.info_versions
            .get(&id.instance)
            .filter(|s| s.generation == id.generation)
            .map_or(0, |s| s.info)
    }

    fn record_version(&mut self, version: InfoVersion) {
        let known = self.info_versions.get(&version.instance);
        let has_capacity = known.is_some() || self.info_versions.len() < INFO_VERSIONS_MAX;
        if version.instance != self.own_id.instance
            && has_capacity
            && known.is_none_or(|k| version.newer_than(k))
        {
            self.info_versions.insert(version.instance, version);
            self.received_info.new_versions.push(version);
        }
    }

    fn put_id(&self, id: &GossipId, buf: &mut impl BufMut) -> Result<(), WireError> {
        let address = id.address.as_bytes();
        // Addresses are validated on input, so the length should always fit in one byte.
        let length = u8::try_from(address.len()).map_err(|_| WireError::PacketFull)?;
        check_capacity(buf, ID_BYTES + address.len())?;

        buf.put_u16(id.node.0);
        buf.put_slice(id.instance.0.as_bytes());
        buf.put_u64(id.generation);
        buf.put_u32(id.renewal);
        buf.put_u64(self.info_version_of(id));
        buf.put_u8(length);
        buf.put_slice(address);
        Ok(())
    }
}

const _: () = assert!(ADDRESS_BYTES_MAX <= u8::MAX as usize);

fn check_capacity(buf: &impl BufMut, bytes: usize) -> Result<(), WireError> {
    if buf.remaining_mut() < bytes { Err(WireError::PacketFull) } else { Ok(()) }
}

fn check_remaining(buf: &impl Buf, bytes: usize) -> Result<(), WireError> {
    if buf.remaining() < bytes { Err(WireError::Truncated) } else { Ok(()) }
}

fn get_id(buf: &mut impl Buf) -> Result<(GossipId, InfoVersion), WireError> {
    check_remaining(buf, ID_BYTES)?;
    let node = NodeNum(buf.get_u16());
    let mut instance = [0; 16];
    buf.copy_to_slice(&mut instance);
    let instance = InstanceId(Uuid::from_bytes(instance));
    let generation = buf.get_u64();
    let renewal = buf.get_u32();
    let info = buf.get_u64();
    let length = usize::from(buf.get_u8());

    check_remaining(buf, length)?;
    let mut address = vec![0; length];
    buf.copy_to_slice(&mut address);
    let address = String::from_utf8(address).map_err(|_| WireError::InvalidAddress)?.into();

    let version = InfoVersion { node, instance, generation, info };
    Ok((GossipId { node, instance, generation, renewal, address }, version))
}

/// Returns a message's type code and probe number. For an indirect probe, it also returns the
/// member that is being probed or that requested the probe.
fn message_fields(message: &Message<GossipId>) -> (u8, u8, Option<&GossipId>) {
    match message {
        Message::Ping(n) => (0, *n, None),
        Message::Ack(n) => (1, *n, None),
        Message::PingReq { target, probe_number } => (2, *probe_number, Some(target)),
        Message::IndirectPing { origin, probe_number } => (3, *probe_number, Some(origin)),
        Message::IndirectAck { target, probe_number } => (4, *probe_number, Some(target)),
        Message::ForwardedAck { origin, probe_number } => (5, *probe_number, Some(origin)),
        Message::Announce => (6, 0, None),
        Message::Feed => (7, 0, None),
        Message::Gossip => (8, 0, None),
        Message::Broadcast => (9, 0, None),
        Message::TurnUndead => (DECLARED_DOWN_TAG, 0, None),
    }
}

impl Codec<GossipId> for GossipCodec {
    type Error = WireError;

    fn encode_header(
        &mut self,
        header: &Header<GossipId>,
        mut buf: impl BufMut,
    ) -> Result<(), WireError> {
        let table = self.0.lock();
        let (code, probe, other) = message_fields(&header.message);
        check_capacity(&buf, 3)?;
        buf.put_slice(&[FORMAT_VERSION, code, probe]);

        table.put_id(&header.src, &mut buf)?;
        check_capacity(&buf, 2)?;
        buf.put_u16(header.src_incarnation);
        table.put_id(&header.dst, &mut buf)?;
        other.map_or(Ok(()), |id| table.put_id(id, &mut buf))
    }

    fn decode_header(&mut self, mut buf: impl Buf) -> Result<Header<GossipId>, WireError> {
        check_remaining(&buf, 3)?;
        let format = buf.get_u8();
        let code = buf.get_u8();
        let probe_number = buf.get_u8();
        if format != FORMAT_VERSION {
            return Err(WireError::UnsupportedFormat(format));
        }

        let (src, version) = get_id(&mut buf)?;
        check_remaining(&buf, 2)?;
        let src_incarnation = buf.get_u16();
        let (mut dst, _) = get_id(&mut buf)?;

        let mut other = || get_id(&mut buf).map(|(id, _)| id);
        let message = match code {
            0 => Message::Ping(probe_number),
            1 => Message::Ack(probe_number),
            2 => Message::PingReq { target: other()?, probe_number },
            3 => Message::IndirectPing { origin: other()?, probe_number },
            4 => Message::IndirectAck { target: other()?, probe_number },
            5 => Message::ForwardedAck { origin: other()?, probe_number },
            6 => Message::Announce,
            7 => Message::Feed,
            8 => Message::Gossip,
            9 => Message::Broadcast,
            DECLARED_DOWN_TAG => Message::TurnUndead,
            unknown => return Err(WireError::UnknownCode(unknown)),
        };

        let mut table = self.0.lock();
        if dst.is_unknown() {
            dst = table.own_id.clone();
        }
        table.sender_address = Some(src.address.clone());
        table.record_version(version);
        Ok(Header { src, src_incarnation, dst, message })
    }

    fn encode_member(
        &mut self,
        member: &Member<GossipId>,
        mut buf: impl BufMut,
    ) -> Result<(), WireError> {
        check_capacity(&buf, ID_BYTES + member.id().address.len() + 3)?;

        self.0.lock().put_id(member.id(), &mut buf)?;
        buf.put_u16(member.incarnation());
        buf.put_u8(match member.state() {
            State::Alive => 0,
            State::Suspect => 1,
            State::Down => 2,
        });
        Ok(())
    }

    fn decode_member(&mut self, mut buf: impl Buf) -> Result<Member<GossipId>, WireError> {
        let (id, version) = get_id(&mut buf)?;
        check_remaining(&buf, 3)?;
        let incarnation = buf.get_u16();
        let state = match buf.get_u8() {
            0 => State::Alive,
            1 => State::Suspect,
            2 => State::Down,
            unknown => return Err(WireError::UnknownCode(unknown)),
        };

        let mut table = self.0.lock();
        table.record_version(version);
        table.received_info.has_member_updates = true;
        Ok(Member::new(id, incarnation, state))
    }
}
