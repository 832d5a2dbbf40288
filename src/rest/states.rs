//! The status enums used in REST responses. JSON and OpenAPI represent them as open-ended strings,
//! so that a later release can add values.

use std::fmt;

use serde::{Deserialize, Serialize};

macro_rules! states {
    ($($(#[$about:meta])* $name:ident { $($state:ident = $text:literal),* })*) => {$(
        $(#[$about])*
        #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
        pub enum $name {
            $(#[serde(rename = $text)] $state,)*
            /// A value that this release does not know.
            #[serde(untagged)]
            Other(String),
        }

        impl $name {
            pub fn as_str(&self) -> &str {
                match self {
                    $(Self::$state => $text,)*
                    Self::Other(text) => text,
                }
            }
        }

        impl From<&str> for $name {
            fn from(text: &str) -> Self {
                match text {
                    $($text => Self::$state,)*
                    _ => Self::Other(text.to_owned()),
                }
            }
        }

        impl Default for $name {
            fn default() -> Self {
                Self::Other(String::new())
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(self.as_str())
            }
        }
    )*};
}

states! {
    /// Whether all keys can be read and written.
    HealthStatus { Healthy = "healthy", Degraded = "degraded", Unavailable = "unavailable" }
    /// The state of a member according to gossip.
    GossipState { Alive = "alive", Suspect = "suspect", Down = "down" }
    /// The state that a node reports for itself.
    OwnState {
        Starting = "starting", Serving = "serving", Draining = "draining", Failed = "failed"
    }
    OperationStatus { Running = "running", Done = "done", Failed = "failed", Aborted = "aborted" }
    /// Whether the replicas agree.
    CopyStatus { Equal = "equal", Differs = "differs", Unknown = "unknown" }
    /// Whether a failed write took effect.
    WriteOutcome { Applied = "applied", NotApplied = "not_applied", Unknown = "unknown" }
    /// A member's state, as determined when planning a recovery.
    FoundState { Whole = "whole", Rebuilding = "rebuilding", Lost = "lost", Unclear = "unclear" }
}

#[test]
fn state_of_another_release_keeps_its_text() {
    let read = |json| serde_json::from_str::<WriteOutcome>(json).unwrap();
    assert_eq!(read(r#""not_applied""#), WriteOutcome::NotApplied);
    assert_eq!(serde_json::to_string(&read(r#""later""#)).unwrap(), r#""later""#);
}
