//! The protocol that commands use to control a running `a3 dev`.
//!
//! It lives below `lab`, because `client` finds nodes through the control socket.

pub(crate) mod load_report;
pub(crate) mod marker;
pub(crate) mod request;
pub(crate) mod socket;
pub(crate) mod state;
