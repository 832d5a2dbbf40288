//! `a3 delete`: deletes a key, or all keys with a prefix.

use a3_types::text::pluralize;
use bytes::Bytes;
use clap::{ArgGroup, Args};
use hyper::Method;
use hyper::header::HeaderMap;
use serde_json::json;

use super::prefix::{DeletionCounts, PrefixDeletion, warn_about_wildcard};
use super::write::WriteArgs;
use crate::toolkit::CliError;
use crate::toolkit::arguments::{KeyArg, display_key, key_parser};
use crate::toolkit::client::{Client, block_on};
use crate::toolkit::output::{self, Output, ask_yes_no};

const EXAMPLES: &str = "Examples:
  a3 delete color

Delete all keys with a prefix, after confirmation:
  a3 delete --prefix session/";

/// Delete a key, or all keys with a prefix.
///
/// Deleting a key that does not exist is not an error.
#[derive(Debug, Args)]
#[command(
    after_help = EXAMPLES,
    group = ArgGroup::new("several").conflicts_with_all(["key", "if_match", "idempotency_key", "trace"])
)]
pub(in crate::cli) struct Delete {
    /// Key to delete (1 to 1024 bytes).
    #[arg(value_parser = key_parser(), required_unless_present = "several")]
    key: Option<KeyArg>,
    /// Delete all keys with this prefix. This is not atomic, so keys written in the meantime may or
    /// may not be deleted.
    #[arg(long, value_parser = key_parser(), group = "several")]
    prefix: Option<KeyArg>,
    /// Delete all keys in the cluster.
    #[arg(long, group = "several")]
    all: bool,
    /// Do not ask for confirmation before deleting a prefix or all keys.
    // `requires = "prefix"` would not work here: clap skips that check when a key is given, because
    // the key conflicts with `--prefix`.
    #[arg(short, long, conflicts_with = "key")]
    yes: bool,
    #[command(flatten)]
    write: WriteArgs,
}

impl Delete {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        if self.all {
            return block_on(delete_prefix(&self.write, &[], self.yes));
        }
        if let Some(prefix) = &self.prefix {
            // An empty prefix usually comes from an unset shell variable.
            if prefix.0.is_empty() {
                return Err(CliError::Usage(
                    "nothing was deleted: --prefix is empty; to delete all keys, use --all".into(),
                ));
            }
            return block_on(delete_prefix(&self.write, &prefix.0, self.yes));
        }

        let key = self.key.unwrap_or_default();
        let output = self.write.output;
        self.write.send(Method::DELETE, &key, None, HeaderMap::new(), Bytes::new())?;

        if let Some(hint) = prefix_hint(&key.0) {
            output.print_hint(&hint);
        }
        Ok(())
    }
}

/// Suggests `--prefix` if the key looks like a glob pattern or a directory.
fn prefix_hint(key: &[u8]) -> Option<String> {
    if !key.contains(&b'*') && !key.ends_with(b"/") {
        return None;
    }

    // Strip only a trailing `*`. For `a/*.tmp`, the prefix `a/` would delete too much.
    let prefix = key.strip_suffix(b"*").unwrap_or(key);
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/:._-".contains(byte);
    let is_shell_safe =
        prefix.first().is_some_and(|first| *first != b'-') && prefix.iter().all(is_plain);
    let prefix = if is_shell_safe { String::from_utf8_lossy(prefix) } else { "PREFIX".into() };

    Some(format!(
        "only this exact key was deleted; to delete all keys with a prefix: a3 delete --prefix \
         {prefix}"
    ))
}

async fn delete_prefix(write: &WriteArgs, prefix: &[u8], yes: bool) -> Result<(), CliError> {
    let client = Client::new();
    let host = &write.request.target.host;
    let query_parameters = write.request.query_parameters();
    let deletion = PrefixDeletion { client: &client, host, prefix, query_parameters };
    if !yes {
        confirm_deletion(&deletion, write.output).await?;
    }

    // Report how many keys were deleted, even if an error stops the deletion partway.
    let mut counts = DeletionCounts::default();
    let result = deletion.run(&mut counts).await;
    let DeletionCounts { deleted, failed, reason } = counts;
    if write.output.is_json() {
        output::print_json(&json!({ "deleted": deleted, "failed": failed }))?;
    } else {
        output::print_line(&format!("deleted {}", pluralize(deleted, "key")))?;
    }
    result?;

    if deleted + failed == 0 {
        warn_about_wildcard(prefix, write.output);
    }
    match reason {
        Some(reason) if failed > 0 => Err(CliError::Unavailable(format!(
            "could not delete {}; run the command again. The first error was: {reason}",
            pluralize(failed, "key")
        ))),
        _ => Ok(()),
    }
}

async fn confirm_deletion(deletion: &PrefixDeletion<'_>, output: Output) -> Result<(), CliError> {
    let page = deletion.next_page(None).await?;
    let or_more = if page.next.is_some() { " or more" } else { "" };
    let keys = match deletion.prefix {
        [] => "all keys".to_owned(),
        prefix => format!("all keys that begin with {}", display_key(prefix)),
    };

    match ask_yes_no(&format!("delete {keys} ({}{or_more})?", page.items.len()))? {
        Some(true) => Ok(()),
        Some(false) => Err(CliError::Failed("nothing was deleted".into())),
        None if deletion.prefix.is_empty() => Err(CliError::Usage(
            "nothing was deleted: without a terminal, --all needs --yes".into(),
        )),
        None => {
            output.warn_unconfirmed("deleting the keys");
            Ok(())
        }
    }
}
