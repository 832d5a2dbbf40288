//! The timeline of a key: what clients requested, what the nodes sent, and what each disk held.
//!
//! ```text
//!   each node                a3 dev
//!   Recorder --- socket ---> Collector ---> analysis ---> Timeline ---> Story ---> SVG
//! ```
//!
//! [`recording`] captures raw observations as cheaply as possible, because nobody will look at most
//! keys. On demand, `analysis` links the observations of one key, describes each in a sentence and
//! marks anomalies. A [`Story`] selects the events that a reader needs, and [`draw`] turns them
//! into a diagram. Both need nothing but the [`Timeline`].

mod analysis;
mod drawing;
mod event;
mod observation;
pub mod recording;
mod story;
#[cfg(test)]
mod tests;

pub use drawing::{draw, draw_story};
pub use event::{Anomaly, Cause, EventKind, MessageKind, Timeline, TimelineEvent};
pub use story::Story;
