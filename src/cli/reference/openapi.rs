//! `a3 openapi`: prints the description of the REST interface. It needs no node.

use clap::Args;

use crate::cli::{CliError, output};

/// Print the OpenAPI document that every node serves.
#[derive(Debug, Args)]
pub(in crate::cli) struct Openapi {}

impl Openapi {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        output::verbatim(crate::http::openapi_json().trim_end())
    }
}
