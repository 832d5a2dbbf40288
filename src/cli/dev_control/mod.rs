//! How commands talk to a running `a3 dev`: its socket, their requests, and its state.
//!
//! This is no part of `dev`: `client` finds nodes through the socket, and `dev` uses `client`.

pub(in crate::cli) mod load_report;
pub(in crate::cli) mod request;
pub(in crate::cli) mod socket;
pub(in crate::cli) mod state;
