//! Parses the files that an import accepts, one chunk at a time and in bounded memory.
//!
//! [`encoding`] converts the text to UTF-8, and [`recognition`] passes it to [`csv`] or [`json`].
//! Both yield the [`fields`] of each record, which the caller validates. [`key_columns`] turns the
//! rows of an arbitrary table into records.
//!
//! Invariant: a line is in memory at most twice, as its text and as its fields, whether or not it
//! is valid. The limit on the length of a line depends on this.

mod csv;
mod encoding;
mod fields;
mod json;
mod json_strings;
mod key_columns;
mod recognition;

pub(crate) use fields::{FileError, LineFields, NumberedLine, RecordError};
pub(crate) use key_columns::KeyColumns;
pub(crate) use recognition::{BodyRecordReader, ReadOptions, TransferFormat};
