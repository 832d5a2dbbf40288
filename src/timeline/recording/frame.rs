//! The stream from a node to `a3 dev`. Both run the same binary, so the format has no version.
//!
//! A frame is a length of two bytes, a head, and possibly an observation. The collector decodes
//! only the head, and stores the rest until somebody asks for the key.

use a3_types::NodeNum;
use serde::{Deserialize, Serialize};

use super::Moment;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum FrameHead<'a> {
    Observed {
        at: Moment,
        #[serde(serialize_with = "crate::observation::as_bytes")]
        key: &'a [u8],
        topic: Topic,
    },
    /// The disk changes that follow count only after `Committed`.
    Committing,
    Committed,
    /// Everything up to this moment has been sent.
    CaughtUp(Moment),
    /// Frames were dropped until this moment.
    Dropped(Moment),
}

/// The little that the history must know about an observation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Topic {
    Request,
    Row,
    Hint(NodeNum),
    Other,
}

impl Topic {
    pub(super) fn is_on_disk(self) -> bool {
        matches!(self, Self::Row | Self::Hint(_))
    }
}

pub(super) fn append(buffer: &mut Vec<u8>, contents: &impl Serialize) {
    let start = buffer.len();
    buffer.extend([0, 0]);
    let is_encoded = postcard::to_io(contents, &mut *buffer).is_ok();
    match u16::try_from(buffer.len() - start - 2) {
        Ok(length) if is_encoded => buffer[start..start + 2].copy_from_slice(&length.to_le_bytes()),
        // Keys and excerpts are far shorter than this limit.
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
