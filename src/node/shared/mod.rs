//! State that all drivers share, such as routing and peer health. Nothing here depends on a driver.

pub(crate) mod backoff;
pub mod deadline;
pub(crate) mod directory;
pub mod event_log;
pub(crate) mod finish_on_drop;
pub(crate) mod health;
pub(crate) mod hint_backlog;
pub(crate) mod latest;
pub(crate) mod missed_slots;
pub(crate) mod reply_inbox;
pub(crate) mod routing;
pub(crate) mod throttle;
pub(crate) mod topology_events;
pub(crate) mod warnings;
