//! State that all drivers share, such as routing and peer health. Nothing here depends on a driver.

pub(crate) mod backoff;
pub mod deadline;
pub mod directory;
pub mod event_log;
pub mod health;
pub(crate) mod hint_backlog;
pub mod latest;
pub mod missed_slots;
pub mod reply_inbox;
pub mod routing;
pub(crate) mod throttle;
