//! `a3 add` and `a3 merge`: atomic updates, in which the store computes the new value.

use std::ffi::OsString;

use bytes::Bytes;
use clap::Args;
use hyper::Method;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderValue};

use super::write::{WriteArgs, read_value, ttl_parser};
use crate::rest::records::MERGE_PATCH_CONTENT_TYPE;
use crate::toolkit::CliError;
use crate::toolkit::arguments::{KeyArg, key_parser};

const ADD_EXAMPLES: &str = "Examples:
  a3 add visits

Subtract, but never go below 0:
  a3 add seats -1 --min 0

Allow 100 calls per minute:
  a3 add calls/ada --max 100 --ttl 60s";

const MERGE_EXAMPLES: &str = r#"Examples:
  a3 merge flags @patch.json

Set one field, and remove another:
  a3 merge flags '{"dark": true, "old": null}'"#;

const TTL_HELP: &str =
    "Time until the value expires, such as 60s or 30d, or `none`. Applies only to a new key";

/// Add to a counter and print the result.
///
/// A counter is an integer stored as text. A missing key counts as 0.
#[derive(Debug, Args)]
#[command(after_help = ADD_EXAMPLES)]
pub(in crate::cli) struct Add {
    /// Counter key (1 to 1024 bytes).
    #[arg(value_parser = key_parser())]
    key: KeyArg,
    /// Amount to add (may be negative). To set a value, use a3 put.
    #[arg(value_name = "N", default_value_t = 1, allow_negative_numbers = true)]
    amount: i64,
    /// Lower bound. If the sum would fall below it, change nothing and exit with code 4.
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    min: Option<i64>,
    /// Upper bound. If the sum would exceed it, change nothing and exit with code 4.
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    max: Option<i64>,
    #[arg(long, value_name = "DURATION", value_parser = ttl_parser(&["none"]), help = TTL_HELP)]
    ttl: Option<String>,
    #[command(flatten)]
    write: WriteArgs,
}

impl Add {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        let mut parameters = vec![format!("add={}", self.amount)];
        parameters.extend(self.min.map(|min| format!("min={min}")));
        parameters.extend(self.max.map(|max| format!("max={max}")));
        parameters.extend(self.ttl);

        let query = parameters.join("&");
        self.write.send(Method::PATCH, &self.key, Some(query), HeaderMap::new(), Bytes::new())
    }
}

/// Patch a JSON value and print the result.
///
/// The argument is a merge patch (RFC 7396). A missing key counts as {}.
#[derive(Debug, Args)]
#[command(after_help = MERGE_EXAMPLES)]
pub(in crate::cli) struct Merge {
    /// Key to update (1 to 1024 bytes).
    #[arg(value_parser = key_parser())]
    key: KeyArg,
    /// Patch to apply. Use @FILE to read a file, or - for stdin.
    #[arg(value_name = "JSON", default_value = "-")]
    patch: OsString,
    #[arg(long, value_name = "DURATION", value_parser = ttl_parser(&["none"]), help = TTL_HELP)]
    ttl: Option<String>,
    #[command(flatten)]
    write: WriteArgs,
}

impl Merge {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        let patch = read_value(self.patch)?;
        if patch.is_empty() {
            // With --ttl, the node would take this for a request to change only the expiry time.
            return Err(CliError::Usage("the patch is empty".into()));
        }
        if self.ttl.is_some() && patch.trim_ascii() == b"null" {
            // The node would only change the expiry time.
            return Err(CliError::Usage("to store null with --ttl, use a3 put".into()));
        }

        let headers = HeaderMap::from_iter([(
            CONTENT_TYPE,
            HeaderValue::from_static(MERGE_PATCH_CONTENT_TYPE),
        )]);
        self.write.send(Method::PATCH, &self.key, self.ttl, headers, patch)
    }
}
