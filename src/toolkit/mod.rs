//! What the commands of `cli` and `lab` share: the REST client, arguments, output and errors.

pub(crate) mod arguments;
pub(crate) mod ca_file;
pub(crate) mod client;
pub(crate) mod dev_control;
pub(crate) mod error;
pub(crate) mod glossary;
pub(crate) mod output;

pub(crate) use error::CliError;
