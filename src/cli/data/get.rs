//! `a3 get`: prints the exact bytes of a value.

use bytes::Bytes;
use clap::Args;
use hyper::Method;

use crate::cli::CliError;
use crate::cli::arguments::{KeyArg, key};
use crate::cli::client::{Client, KeyRequestArgs, block_on};
use crate::cli::output::{self, Output};

/// Print the exact bytes of a value.
///
/// With `-o json`, print the record instead. It has the version for `--if-match`, the expiry time,
/// and the copy of each replica.
#[derive(Debug, Args)]
pub(in crate::cli) struct Get {
    /// Key, 1 to 1024 bytes.
    #[arg(value_parser = key())]
    key: KeyArg,
    /// Print the version of the value instead, which `--if-match` takes.
    #[arg(long)]
    etag: bool,
    #[command(flatten)]
    request: KeyRequestArgs,
    #[command(flatten)]
    output: Output,
}

impl Get {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        let shows_record = self.output.is_json();
        let path = self.request.path(&self.key, shows_record.then(|| "view=record".into()));
        let headers = self.request.headers();
        let response = block_on(Client::new().send(
            Method::GET,
            &self.request.asked.host,
            &path,
            headers,
            Bytes::new(),
        ))?
        .success()
        .map_err(|e| if self.request.is_strict() { e.of_strict_request() } else { e })?;
        if shows_record {
            output::json(&response.json()?)
        } else if self.etag {
            let missing =
                || CliError::Failed("the response has no ETag: is this an a3 node?".into());
            output::line(response.header("etag").ok_or_else(missing)?.trim_matches('"'))
        } else {
            output::write(&response.body)
        }
    }
}
