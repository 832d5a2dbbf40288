//! What a client can write: a value, a tombstone, a new expiry time, or an update to the current
//! value. A time to live (TTL) starts at the moment of the write, as measured by the median clock.

pub(crate) mod merge;
pub(crate) mod update;

use bytes::Bytes;

use super::limits::{SMALL_VALUE_BYTES_MAX, TTL_MS_MAX};
use super::record::{Content, ContentType, Record};
use super::version::Hlc;
use update::{Update, UpdateError};

/// How long a value lives after it is written: 1 to [`TTL_MS_MAX`] milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ttl(u64);

impl Ttl {
    /// Returns `None` if `ms` is zero or exceeds [`TTL_MS_MAX`].
    pub fn from_ms(ms: u64) -> Option<Self> {
        (1..=TTL_MS_MAX).contains(&ms).then_some(Self(ms))
    }

    pub fn ms(self) -> u64 {
        self.0
    }
}

/// The content of a write, as the client sent it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum NewContent {
    Value {
        bytes: Bytes,
        /// `None` means `application/octet-stream`.
        content_type: Option<ContentType>,
        /// `None` if the value never expires.
        ttl: Option<Ttl>,
    },
    Tombstone,
}

impl NewContent {
    /// Returns a value that never expires.
    pub fn value(bytes: impl Into<Bytes>) -> Self {
        NewContent::Value { bytes: bytes.into(), content_type: None, ttl: None }
    }

    /// Returns the combined size of the value and content type in bytes.
    pub fn size(&self) -> usize {
        match self {
            NewContent::Value { bytes, content_type, .. } => {
                bytes.len() + content_type.as_ref().map_or(0, |c| c.bytes().len())
            }
            NewContent::Tombstone => 0,
        }
    }

    /// Converts stored content, replacing its expiry time with `ttl`.
    pub fn from_content(content: Content, ttl: Option<Ttl>) -> Self {
        match content {
            Content::Value { bytes, content_type, .. } => {
                NewContent::Value { bytes, content_type, ttl }
            }
            Content::Tombstone => NewContent::Tombstone,
        }
    }

    /// Splits this into the content, with no expiry time set, and the TTL.
    pub fn into_parts(self) -> (Content, Option<Ttl>) {
        match self {
            NewContent::Value { bytes, content_type, ttl } => {
                (Content::Value { bytes, content_type, expires_at_ms: None }, ttl)
            }
            NewContent::Tombstone => (Content::Tombstone, None),
        }
    }

    /// Converts the TTL to an absolute expiry time. Calls `now` only if there is a TTL.
    pub fn into_content_at(self, now: impl FnOnce() -> Hlc) -> Content {
        match self {
            NewContent::Value { bytes, content_type, ttl } => Content::Value {
                bytes,
                content_type,
                expires_at_ms: ttl.map(|ttl| now().ms() + ttl.ms()),
            },
            NewContent::Tombstone => Content::Tombstone,
        }
    }
}

/// The change that a Paxos write makes to a key's current value.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Edit {
    /// Replaces the current value, if there is one.
    Write(NewContent),
    /// Keeps the value, but replaces or removes its TTL.
    Touch { ttl: Option<Ttl> },
    /// Computes the new value from the current one. `ttl` applies only if this creates the key.
    Update { update: Update, ttl: Option<Ttl> },
}

impl Edit {
    /// Returns the new content, given the live record if there is one.
    ///
    /// # Errors
    /// Fails if an update cannot be applied to the live record.
    pub fn apply(&self, live: Option<&Record>, now: Hlc) -> Result<Content, UpdateError> {
        let current = live.map_or(&Content::Tombstone, |record| &record.content);
        let content = match (self, current) {
            (Edit::Write(content), _) => content.clone(),
            (Edit::Touch { ttl }, current) => NewContent::from_content(current.clone(), *ttl),
            (Edit::Update { update, ttl }, Content::Tombstone) => {
                let (bytes, content_type) = update.apply(None)?;
                NewContent::Value { bytes, content_type, ttl: *ttl }
            }
            (
                Edit::Update { update, .. },
                Content::Value { bytes, content_type, expires_at_ms },
            ) => {
                let (bytes, content_type) = update.apply(Some((bytes, content_type)))?;
                return Ok(Content::Value { bytes, content_type, expires_at_ms: *expires_at_ms });
            }
        };

        Ok(content.into_content_at(|| now))
    }

    /// Returns the value that an increment or merge computed, so that the receipt can include it.
    /// Large values are omitted, because many receipts may be held in memory at the same time.
    pub fn value_to_report(&self, written: &Content) -> Option<Bytes> {
        let is_computed = match self {
            Edit::Update { update: Update::Add(_) | Update::Merge { .. }, .. } => true,
            Edit::Update { update: Update::Replace { .. }, .. } => false,
            Edit::Write(_) | Edit::Touch { .. } => false,
        };

        let Content::Value { bytes, .. } = written else { return None };
        (is_computed && bytes.len() <= SMALL_VALUE_BYTES_MAX).then(|| bytes.clone())
    }

    /// Applies a default TTL to a new value that does not specify one.
    pub fn with_default_ttl(mut self, default: Option<Ttl>) -> Self {
        if let Edit::Write(NewContent::Value { ttl, .. }) | Edit::Update { ttl, .. } = &mut self {
            *ttl = ttl.or(default);
        }
        self
    }

    /// Returns the combined size of the value and content type in bytes.
    pub fn size(&self) -> usize {
        match self {
            Edit::Write(content) => content.size(),
            Edit::Update { update, .. } => update.size(),
            Edit::Touch { .. } => 0,
        }
    }

    pub fn is_delete(&self) -> bool {
        matches!(self, Edit::Write(NewContent::Tombstone))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Addition, Key, Version, WriterId};

    #[test]
    fn ttl_has_limits_and_counts_from_the_write() {
        assert_eq!([0, TTL_MS_MAX + 1].map(Ttl::from_ms), [None, None]);
        let ttl = Ttl::from_ms(1_000);
        let content = NewContent::Value { bytes: "v".into(), content_type: None, ttl }
            .into_content_at(|| Hlc::from_ms(5).next());
        assert_eq!(
            content,
            Content::Value { bytes: "v".into(), content_type: None, expires_at_ms: Some(1_005) }
        );
        assert_eq!(Ttl::from_ms(TTL_MS_MAX).map(Ttl::ms), Some(TTL_MS_MAX));
    }

    #[test]
    fn touch_keeps_value_and_type() {
        let content_type = Some(ContentType::new("text/plain").unwrap());
        let old = Content::Value {
            bytes: "v".into(),
            content_type: content_type.clone(),
            expires_at_ms: Some(7),
        };
        let version = Version::plain(Hlc(1), WriterId(1));
        let record = |content| Record::new(&Key::new("k").unwrap(), version, Hlc(1), content);
        let touched = |ttl, live: Option<Content>| {
            Edit::Touch { ttl: Ttl::from_ms(ttl) }
                .apply(live.map(record).as_ref(), Hlc::from_ms(10))
                .unwrap()
        };
        let with = |expires_at_ms| Content::Value {
            bytes: "v".into(),
            content_type: content_type.clone(),
            expires_at_ms,
        };

        assert_eq!(touched(90, Some(old.clone())), with(Some(100)));
        assert_eq!(touched(0, Some(old)), with(None));
        assert_eq!(touched(90, None), Content::Tombstone);
    }

    #[test]
    fn update_keeps_expiry_time_and_type_unless_it_creates_the_key() {
        let value = |bytes: &'static str, content_type: &'static str, expires_at_ms| {
            let content_type = ContentType::new(content_type).ok();
            Content::Value { bytes: bytes.into(), content_type, expires_at_ms }
        };
        let edit = Edit::Update { update: Update::Add(Addition::new(2)), ttl: Ttl::from_ms(90) };
        let add_to = |live: Option<Content>| {
            let record =
                |content| Record::new(&Key::new("k").unwrap(), Version::default(), Hlc(1), content);
            edit.apply(live.map(record).as_ref(), Hlc::from_ms(10)).unwrap()
        };

        assert_eq!(add_to(None), value("2", "text/plain", Some(100)));
        for end in [None, Some(50)] {
            assert_eq!(add_to(Some(value("5", "a/b", end))), value("7", "a/b", end));
        }
    }
}
