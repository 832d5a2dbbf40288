//! Commands that read and write keys.

pub(super) mod delete;
mod diagram;
pub(super) mod du;
pub(super) mod export;
mod export_csv;
pub(super) mod get;
pub(super) mod import;
pub(super) mod lines;
pub(super) mod ls;
pub(super) mod prefix;
pub(super) mod put;
pub(super) mod touch;
mod trace;
pub(super) mod update;
pub(super) mod watch;
mod write;
