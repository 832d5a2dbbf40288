//! `a3 touch`: changes the expiry time of a value without sending the value again.

use bytes::Bytes;
use clap::Args;
use hyper::Method;
use hyper::header::HeaderMap;

use super::write::{WriteArgs, ttl_parser};
use crate::toolkit::CliError;
use crate::toolkit::arguments::{KeyArg, key_parser};

const EXAMPLES: &str = "Examples:
  a3 touch session/42 15m

Never let it expire:
  a3 touch session/42 none";

/// Set or remove the expiry time of a value.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(in crate::cli) struct Touch {
    /// Key to update (1 to 1024 bytes).
    #[arg(value_parser = key_parser())]
    key: KeyArg,
    /// Time until the value expires, such as 60s, 15m, 12h or 30d. With `none`, it never expires.
    #[arg(value_name = "DURATION", value_parser = ttl_parser(&["none"]))]
    ttl: String,
    #[command(flatten)]
    write: WriteArgs,
}

impl Touch {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        self.write.send(Method::PATCH, &self.key, Some(self.ttl), HeaderMap::new(), Bytes::new())
    }
}
