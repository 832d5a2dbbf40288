//! `a3 get`: prints the exact bytes of a value.

use std::io::Write as _;

use bytes::Bytes;
use clap::Args;
use hyper::Method;

use super::trace::TraceArgs;
use crate::toolkit::CliError;
use crate::toolkit::arguments::{KeyArg, key_parser};
use crate::toolkit::client::{Client, KeyRequestArgs, RestResponse, block_on};
use crate::toolkit::output::{self, Output};

const EXAMPLES: &str = "Examples:
  a3 get color

Show the version and each replica's copy:
  a3 get color -o json

Show what each node did:
  a3 get color --trace";

const HINT_ONLY_WARNING: &str = "a3: only a fallback replied, so this read is not strict and may be \
    stale (see: a3 explain strict)";
const FALLBACK_NOTE: &str =
    "a3: a fallback stood in for a replica, so this read is not strict (see: a3 explain strict)";

/// Print the value of a key, byte for byte.
///
/// With `-o json`, print the full record instead, including the version (for use with
/// `--if-match`), the expiration time and each replica's copy.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(in crate::cli) struct Get {
    /// Key to read (1 to 1024 bytes).
    #[arg(value_parser = key_parser())]
    key: KeyArg,
    /// Print the version instead of the value, for use with `--if-match`.
    #[arg(long)]
    etag: bool,
    #[command(flatten)]
    request: KeyRequestArgs,
    #[command(flatten)]
    trace: TraceArgs,
    #[command(flatten)]
    output: Output,
}

impl Get {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        let view = self.output.is_json().then(|| "view=record".into());
        let path = self.request.path(&self.key, self.trace.extend_query(view));
        let host = &self.request.target.host;
        let headers = self.request.headers();
        let response =
            block_on(Client::new().send(Method::GET, host, &path, headers, Bytes::new()))?;
        let trace = self.trace.pending_trace(host, &response);

        if response.header("a3-strict") == Some("false") && !self.output.is_json() {
            // Print the note first, because the value may not end with a newline.
            output::print_note(if self.request.is_quorum() {
                FALLBACK_NOTE
            } else {
                HINT_ONLY_WARNING
            });
        }

        let response = response
            .error_for_status()
            .map_err(|e| if self.request.is_strict() { e.with_strict_advice() } else { e });
        if self.output.is_json()
            && let Some(trace) = &trace
        {
            return trace.print_json(response.and_then(|response| response.json()));
        }

        let result = response.and_then(|response| self.print(&response));
        if let Some(trace) = trace {
            // Leave a blank line between the diagram and the other output. A value is printed
            // before the diagram, whereas an error is printed after it.
            let (before, after) = if result.is_ok() { ("\n\n", "") } else { ("", "\n") };
            // Print the diagram to stderr, because stdout is reserved for the value. Ignore write
            // errors, so that a closed stderr does not make the command fail.
            let _ = writeln!(std::io::stderr(), "{before}{}{after}", trace.diagram());
        }
        result
    }

    fn print(&self, response: &RestResponse) -> Result<(), CliError> {
        if self.output.is_json() {
            output::print_json(&response.json()?)
        } else if self.etag {
            let etag = response.header("etag").ok_or_else(|| {
                CliError::Failed("the response has no ETag: is this an a3 node?".into())
            })?;
            output::print_line(etag.trim_matches('"'))
        } else {
            output::write(&response.body)
        }
    }
}
