//! `a3 openapi`: prints the OpenAPI description of the REST API. Works offline.

use clap::Args;

use crate::toolkit::{CliError, output};

/// Print the OpenAPI document that every node serves.
#[derive(Debug, Args)]
pub(in crate::cli) struct Openapi {}

impl Openapi {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        output::print_verbatim(crate::http::openapi_json().trim_end())
    }
}
