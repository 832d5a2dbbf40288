//! How commands talk to a running `a3 dev`: its socket, their requests, and its state.

pub(in crate::cli) mod load_report;
pub(in crate::cli) mod request;
pub(in crate::cli) mod socket;
pub(in crate::cli) mod state;
