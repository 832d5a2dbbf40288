//! `a3 put`: stores a value.

use std::ffi::OsString;
use std::io::Read as _;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use hyper::Method;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderValue, IF_NONE_MATCH};

use super::write::WriteArgs;
use crate::cli::CliError;
use crate::cli::arguments::{KeyArg, duration, key};

const EXAMPLES: &str = "Examples:
  a3 put color blue
  a3 put session/42 ada --ttl 1h30m  # expires by itself
  a3 put lock ada --if-absent        # only one client succeeds
  a3 put logo @logo.png              # the content of a file";

/// Store a value under a key.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(in crate::cli) struct Put {
    /// Key, 1 to 1024 bytes.
    #[arg(value_parser = key())]
    key: KeyArg,
    /// Value, @FILE for the content of a file, or - for stdin.
    #[arg(default_value = "-", allow_negative_numbers = true)]
    value: OsString,
    /// Content type of the value. Reads return it.
    #[arg(long, value_name = "TYPE")]
    content_type: Option<HeaderValue>,
    /// Time until the value expires, such as 60s, 15m, 12h or 30d.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    ttl: Option<Duration>,
    /// Store the value only if the key has none, otherwise exit with code 4. Of several concurrent
    /// commands, exactly one succeeds.
    #[arg(long, conflicts_with = "if_match")]
    if_absent: bool,
    #[command(flatten)]
    write: WriteArgs,
}

impl Put {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        let value = read(self.value)?;
        let mut headers = HeaderMap::new();
        headers.extend(self.content_type.map(|value| (CONTENT_TYPE, value)));
        headers.extend(self.if_absent.then(|| (IF_NONE_MATCH, HeaderValue::from_static("*"))));
        let ttl = self.ttl.map(|ttl| format!("ttl={}ms", ttl.as_millis()));
        self.write.send(Method::PUT, &self.key, ttl, headers, value)
    }
}

fn read(value: OsString) -> Result<Bytes, CliError> {
    let bytes = value.as_bytes();
    if bytes == b"-" {
        let mut all = Vec::new();
        std::io::stdin()
            .lock()
            .read_to_end(&mut all)
            .map_err(|e| CliError::Failed(format!("cannot read stdin: {e}")))?;
        return Ok(all.into());
    }
    if let Some(path) = bytes.strip_prefix(b"@") {
        let path = std::path::Path::new(std::ffi::OsStr::from_bytes(path));
        let content =
            std::fs::read(path).map_err(|e| CliError::Usage(format!("{}: {e}", path.display())))?;
        return Ok(content.into());
    }
    Ok(value.into_vec().into())
}
