//! `a3 touch`: changes the expiry time of a value without sending the value again.

use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use hyper::Method;
use hyper::header::HeaderMap;

use super::write::WriteArgs;
use crate::cli::CliError;
use crate::cli::arguments::{KeyArg, duration, key};

const EXAMPLES: &str = "Examples:
  a3 touch session/42 15m   # expires 15 minutes from now
  a3 touch session/42 none  # never expires";

/// Set or remove the expiry time of a value.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(in crate::cli) struct Touch {
    /// Key, 1 to 1024 bytes.
    #[arg(value_parser = key())]
    key: KeyArg,
    /// Time until the value expires, such as 60s, 15m, 12h or 30d. With `none`, it never expires.
    #[arg(value_name = "DURATION", value_parser = new_end)]
    ttl: ExpiryArg,
    #[command(flatten)]
    write: WriteArgs,
}

#[derive(Clone, Copy, Debug)]
enum ExpiryArg {
    In(Duration),
    Never,
}

fn new_end(text: &str) -> Result<ExpiryArg, String> {
    if text == "none" { Ok(ExpiryArg::Never) } else { duration(text).map(ExpiryArg::In) }
}

impl Touch {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        let ttl = match self.ttl {
            ExpiryArg::In(ttl) => format!("ttl={}ms", ttl.as_millis()),
            ExpiryArg::Never => "ttl=none".to_owned(),
        };
        self.write.send(Method::PATCH, &self.key, Some(ttl), HeaderMap::new(), Bytes::new())
    }
}
