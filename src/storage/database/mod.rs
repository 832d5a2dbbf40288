//! Connections to the database: their settings, the schema, the log, and their errors.

pub(crate) mod batch_error;
pub(crate) mod connection;
pub(crate) mod files;
pub(crate) mod migrations;
pub(crate) mod open_error;
pub(crate) mod wal;
