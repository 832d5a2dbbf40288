//! Low-level SQLite access: connections, schema migrations, the write-ahead log and error handling.

pub(crate) mod batch_error;
pub(crate) mod connection;
pub(crate) mod files;
pub(crate) mod migrations;
pub(crate) mod open_error;
pub(crate) mod schema;
pub(crate) mod wal;
