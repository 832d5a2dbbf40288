//! The protocol that commands use to control a running `a3 dev`.
//!
//! It lives outside `dev` to avoid a dependency cycle: `client` finds nodes through the control
//! socket, and `dev` uses `client`.

pub(in crate::cli) mod load_report;
pub(in crate::cli) mod marker;
pub(in crate::cli) mod request;
pub(in crate::cli) mod socket;
pub(in crate::cli) mod state;
