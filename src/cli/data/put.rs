//! `a3 put`: stores a value.

use std::ffi::OsString;

use clap::Args;
use hyper::Method;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderValue, IF_NONE_MATCH};

use super::write::{WriteArgs, read_value, ttl_parser};
use crate::toolkit::CliError;
use crate::toolkit::arguments::{KeyArg, key_parser};

const EXAMPLES: &str = "Examples:
  a3 put color blue

Let the value expire:
  a3 put session/42 ada --ttl 1h30m

Let only the first client succeed:
  a3 put lock ada --if-absent

Store the content of a file:
  a3 put logo @logo.png";

/// Store a value under a key.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(in crate::cli) struct Put {
    /// Key to write (1 to 1024 bytes).
    #[arg(value_parser = key_parser())]
    key: KeyArg,
    /// Value to store. Use @FILE to read a file, or - for stdin.
    #[arg(default_value = "-", allow_negative_numbers = true)]
    value: OsString,
    /// Content type to return when the value is read.
    #[arg(long, value_name = "TYPE")]
    content_type: Option<HeaderValue>,
    /// Time until the value expires, such as 60s, 15m, 12h or 30d. Use `none` for no expiry, or
    /// `keep` to preserve the current expiry time.
    #[arg(long, value_name = "DURATION", value_parser = ttl_parser(&["none", "keep"]))]
    ttl: Option<String>,
    /// Store the value only if the key does not exist, otherwise exit with code 4. If several
    /// commands race, exactly one succeeds.
    #[arg(long, conflicts_with = "if_match")]
    if_absent: bool,
    #[command(flatten)]
    write: WriteArgs,
}

impl Put {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        let output = self.write.output;
        let is_stdin = self.value == "-";
        let value = read_value(self.value)?;
        let stdin_was_empty = is_stdin && value.is_empty();

        let mut headers = HeaderMap::new();
        if let Some(content_type) = self.content_type {
            headers.insert(CONTENT_TYPE, content_type);
        }
        if self.if_absent {
            headers.insert(IF_NONE_MATCH, HeaderValue::from_static("*"));
        }
        self.write.send(Method::PUT, &self.key, self.ttl, headers, value)?;

        if stdin_was_empty {
            output.print_hint(
                "the value is empty because stdin was empty. Without a value, or with -, a3 put \
                 reads stdin. To store a dash: printf - | a3 put KEY",
            );
        }
        Ok(())
    }
}
