//! Hidden aliases that keep code written against earlier releases compiling.
//!
//! Aliases of types, free functions and constants stay in the modules that export them.

use xxhash_rust::xxh3::Xxh3Default;

use crate::{
    AccessId, AccessToken, Content, HealthReport, Hlc, Identity, Key, Leaf, NodeInfo, Record,
    RecordInfo, ReplyError, Span, Version,
};

#[doc(hidden)]
impl AccessToken {
    pub fn of_command(id: AccessId, now_s: u64) -> Self {
        Self::for_cli(id, now_s)
    }

    pub fn is_of_command(&self) -> bool {
        self.is_cli_token()
    }
}

#[doc(hidden)]
impl HealthReport {
    pub fn differs_much(&self, other: &Self) -> bool {
        self.differs_significantly(other)
    }
}

#[doc(hidden)]
impl Identity {
    pub fn is_whole_member(&self) -> bool {
        self.is_intact_member()
    }
}

#[doc(hidden)]
impl Leaf {
    pub fn within_slot(self) -> usize {
        self.index_in_slot()
    }

    pub const IN_SLOT: usize = Self::PER_SLOT;
}

#[doc(hidden)]
impl NodeInfo {
    pub fn differs_much(&self, other: &Self) -> bool {
        self.differs_significantly(other)
    }
}

#[doc(hidden)]
impl Record {
    pub fn seal(key: &Key, version: Version, written: Hlc, content: Content) -> Self {
        Self::new(key, version, written, content)
    }

    pub fn end_by(&self, now: Hlc, key: &Key) -> Option<Record> {
        self.tombstone_if_expired(now, key)
    }

    pub fn open_checksum(&self, key: &Key) -> Xxh3Default {
        self.partial_checksum(key)
    }
}

#[doc(hidden)]
impl RecordInfo {
    pub fn weight(&self) -> usize {
        self.message_bytes()
    }
}

#[doc(hidden)]
impl ReplyError {
    pub fn lacks_room(&self) -> bool {
        self.lacks_space()
    }
}

#[doc(hidden)]
impl Span {
    pub fn parts(self) -> impl Iterator<Item = Span> {
        self.children()
    }

    pub const PARTS: usize = Self::FANOUT;
}

#[doc(hidden)]
impl Version {
    pub fn can_be_of(&self, written: Hlc) -> bool {
        self.is_plausible_at(written)
    }
}
