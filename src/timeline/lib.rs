//! The timeline of a key: what clients requested, what the nodes sent, and what each disk held.
//!
//! ```text
//!   each node                a3 dev
//!   Recorder --- socket ---> Collector ---> analysis ---> Timeline ---> drawing ---> SVG
//! ```
//!
//! [`recording`] captures raw observations as cheaply as possible, because nobody will look at most
//! keys. On demand, `analysis` links the observations of one key, describes each in a sentence and
//! marks anomalies. [`draw`] needs nothing but the resulting [`Timeline`].

mod analysis;
mod drawing;
mod event;
mod former_names;
mod observation;
pub mod recording;
#[cfg(test)]
mod tests;

pub use drawing::draw;
pub use event::{Anomaly, Cause, EventKind, MessageKind, Timeline, TimelineEvent};
