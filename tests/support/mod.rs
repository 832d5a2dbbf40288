//! Helpers that the integration tests share.
#![allow(dead_code, reason = "no test binary uses every helper")]

pub(crate) mod client;
pub(crate) mod machine;
pub(crate) mod seed;
pub(crate) mod transcript;
pub(crate) mod waiting;
