//! The wire format in which a node sends observations to `a3 dev`. It needs no versioning, because
//! both processes run the same binary.
//!
//! A frame consists of a two-byte length, a head, and an optional observation. The collector
//! decodes only the head, and stores the rest as is until the key is queried.

use a3_types::NodeNum;
use serde::{Deserialize, Serialize};

use super::Moment;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum FrameHead<'a> {
    Observation {
        at: Moment,
        #[serde(serialize_with = "crate::observation::as_bytes")]
        key: &'a [u8],
        topic: Topic,
    },
    /// Starts a commit. The disk changes that follow are tentative until `Committed` arrives.
    Committing,
    Committed,
    /// Everything up to this moment has been sent.
    CaughtUp(Moment),
    /// Some frames before this moment were dropped, because the node's buffer was full.
    Dropped(Moment),
}

/// Classifies an observation, so that the history can count and trim entries without decoding them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Topic {
    Request,
    Row,
    Hint(NodeNum),
    ReadMessage,
    Other,
}

impl Topic {
    pub(super) fn is_on_disk(self) -> bool {
        matches!(self, Self::Row | Self::Hint(_))
    }
}

/// Appends a length-prefixed frame to `buffer`.
pub(super) fn append(buffer: &mut Vec<u8>, contents: &impl Serialize) {
    let start = buffer.len();
    buffer.extend([0, 0]);
    let is_encoded = postcard::to_io(contents, &mut *buffer).is_ok();

    match u16::try_from(buffer.len() - start - 2) {
        Ok(length) if is_encoded => buffer[start..start + 2].copy_from_slice(&length.to_le_bytes()),
        // This should not happen, because keys and excerpts are far shorter than 64 KiB.
        _ => buffer.truncate(start),
    }
}

/// Removes the first frame from `bytes`, unless it is incomplete.
pub(super) fn take<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, rest) = bytes.split_first_chunk()?;
    let (frame, rest) = rest.split_at_checked(u16::from_le_bytes(*length).into())?;
    *bytes = rest;
    Some(frame)
}
