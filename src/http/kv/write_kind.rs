//! Classifies a write, in order to choose the status and message of its response.

use a3_node::kv::request::{Edit, Failure, NewContent, Receipt};
use a3_types::Update;
use axum::http::StatusCode;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteKind {
    Put,
    Delete,
    Touch,
    Add,
    Merge,
}

impl WriteKind {
    pub(super) fn from_edit(edit: &Edit) -> Self {
        match edit {
            Edit::Write(NewContent::Tombstone) => Self::Delete,
            Edit::Write(_) | Edit::Update { update: Update::Replace { .. }, .. } => Self::Put,
            Edit::Touch { .. } => Self::Touch,
            Edit::Update { update: Update::Add(_), .. } => Self::Add,
            Edit::Update { update: Update::Merge { .. }, .. } => Self::Merge,
        }
    }

    pub(super) fn message(self) -> &'static str {
        match self {
            Self::Put => "stored",
            Self::Delete => "deleted",
            Self::Touch => "touched",
            Self::Add => "added",
            Self::Merge => "merged",
        }
    }

    pub(super) fn status(self, receipt: &Receipt) -> StatusCode {
        if receipt.created && self != Self::Delete { StatusCode::CREATED } else { StatusCode::OK }
    }

    /// Whether this write is a TTL change (a touch) that failed because the key has no value.
    pub(super) fn is_touch_of_missing_key(self, failure: &Failure) -> bool {
        self == Self::Touch
            && failure.failed_condition.as_ref().is_some_and(|current| current.version.is_none())
    }
}
