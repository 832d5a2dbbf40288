//! `a3 ls`: lists keys in order.

use std::borrow::Cow;
use std::ffi::OsString;
use std::io::{self, IsTerminal as _};
use std::os::unix::ffi::OsStrExt as _;

use a3_types::Direction;
use a3_types::limits::LISTING_ITEMS_MAX;
use clap::Args;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};

use super::prefix::warn_about_wildcard;
use crate::rest::key_bytes;
use crate::rest::records::{ItemBody, PageBody};
use crate::toolkit::CliError;
use crate::toolkit::arguments::{KeyArg, PrefixArgs, display_key, key_parser};
use crate::toolkit::client::{
    Client, HostArgs, ListingLevelArgs, block_on, fetch, timeout_parameter,
};
use crate::toolkit::output::{self, Output};

/// The default width of the version column. Versions from conditional writes can be wider.
const VERSION_COLUMNS: usize = 20;
/// The width of the content type column, chosen to leave space for the key in 80 columns.
const TYPE_COLUMNS: usize = 12;
/// How far the content type column may shrink to make space for long versions.
const TYPE_COLUMNS_MIN: usize = 5;
const EXPIRY_COLUMNS: usize = 20;
/// The column headers for `--long`.
const HEADER: [&str; 5] = ["BYTES", "VERSION", "TYPE", "EXPIRES", "KEY"];

const EXAMPLES: &str = "Examples:
  a3 ls

Show sizes, versions and expiry times:
  a3 ls session/ --long

List one level, like a directory:
  a3 ls --delimiter /

List the last 50 keys, beginning with the last:
  a3 ls chat/ --reverse --limit 50";

/// List keys in byte order.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(in crate::cli) struct Ls {
    #[command(flatten)]
    prefix: PrefixArgs,
    /// Group keys by the text between the prefix and this delimiter, and list each group once. Use
    /// `/` for a directory-style listing.
    #[arg(long)]
    delimiter: Option<OsString>,
    /// List only keys that sort after this one.
    #[arg(long, value_name = "KEY", value_parser = key_parser())]
    after: Option<KeyArg>,
    /// List only keys that sort before this one.
    #[arg(long, value_name = "KEY", value_parser = key_parser())]
    before: Option<KeyArg>,
    /// List in descending order.
    #[arg(short, long)]
    reverse: bool,
    /// Maximum number of keys to list.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..))]
    limit: u64,
    /// List all keys.
    #[arg(long, conflicts_with = "limit")]
    all: bool,
    /// Show the size, version, content type and expiry time (UTC) of each key.
    #[arg(short, long)]
    long: bool,
    /// Skip unreachable slots instead of failing.
    #[arg(long)]
    partial: bool,
    #[command(flatten)]
    level: ListingLevelArgs,
    #[command(flatten)]
    target: HostArgs,
    #[command(flatten)]
    output: Output,
}

/// One line of a listing: a key and its metadata, or a common prefix, which has no metadata.
type Entry<'a> = (Vec<u8>, Option<&'a ItemBody<'a>>);

impl Ls {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        block_on(self.list()).map_err(CliError::with_listing_advice)
    }

    async fn list(&self) -> Result<(), CliError> {
        let client = Client::new();
        let limit = if self.all { u64::MAX } else { self.limit };
        let mut remaining = limit;
        let mut cursor = None;
        let mut result = PageBody { strict: true, ..PageBody::default() };

        loop {
            let path = self.request_path(remaining, cursor.as_deref());
            let page: PageBody<'_> = fetch(&client, &self.target.host, &path).await?;
            remaining =
                remaining.saturating_sub((page.items.len() + page.common_prefixes.len()) as u64);
            result.strict &= page.strict;
            if let Some(covered) = page.covered {
                result.covered = Some(covered && result.covered.unwrap_or(true));
            }
            result.unreachable_slots.extend(page.unreachable_slots.iter().cloned());
            cursor.clone_from(&page.next);

            // JSON output is a single document, whereas text can be printed page by page.
            if self.output.is_json() {
                result.items.extend(page.items);
                result.common_prefixes.extend(page.common_prefixes);
            } else {
                let text = self.render(&page, io::stdout().is_terminal());
                if !output::write_unless_closed(text.as_bytes())? {
                    return Ok(());
                }
            }

            if cursor.is_none() || remaining == 0 {
                break;
            }
        }

        result.unreachable_slots.sort_unstable();
        result.unreachable_slots.dedup();
        if self.output.is_json() {
            return output::print_json(&PageBody { next: cursor, ..result });
        }

        if !result.unreachable_slots.is_empty() {
            eprintln!(
                "{} of 256 slots are unreachable: keys may be missing",
                result.unreachable_slots.len()
            );
        }
        if remaining == limit {
            warn_about_wildcard(self.prefix.bytes(), self.output);
        }
        if cursor.is_some() {
            let bound = if self.reverse { "--before" } else { "--after" };
            eprintln!("there may be more keys: list all with --all, or continue with {bound} KEY");
        }
        Ok(())
    }

    fn request_path(&self, remaining: u64, cursor: Option<&str>) -> String {
        let parameter = |name: &str, bytes: &[u8]| {
            format!("{name}={}", percent_encode(bytes, NON_ALPHANUMERIC))
        };

        let mut query = vec![format!("limit={}", remaining.min(LISTING_ITEMS_MAX as u64))];
        query.push(parameter("prefix", self.prefix.bytes()));
        query.extend(
            self.delimiter.as_ref().map(|delimiter| parameter("delimiter", delimiter.as_bytes())),
        );

        let mut bounds = [("after", &self.after), ("before", &self.before)];
        if self.reverse {
            query.push("reverse=true".to_owned());
            bounds.reverse();
        }
        let [start, end] = bounds.map(|(name, key)| Some(parameter(name, &key.as_ref()?.0)));
        query.extend(cursor.map(|cursor| format!("cursor={cursor}")).or(start));
        query.extend(end);

        query.extend(self.partial.then(|| "partial=true".to_owned()));
        query.extend(self.level.query_parameter());
        query.extend(timeout_parameter(&self.target.host));

        format!("/kv?{}", query.join("&"))
    }

    /// Formats keys and common prefixes as one sorted list, with one entry per line.
    fn render(&self, page: &PageBody<'_>, is_terminal: bool) -> String {
        let items = page
            .items
            .iter()
            .map(|item| (key_bytes(&item.key, item.key_base64.as_deref()), Some(item)));
        let prefixes = page
            .common_prefixes
            .iter()
            .map(|p| (key_bytes(&p.prefix, p.prefix_base64.as_deref()), None));
        let mut entries: Vec<Entry<'_>> = items.chain(prefixes).collect();
        let direction = Direction::from_reverse(self.reverse);
        entries.sort_by(|(a, _), (b, _)| direction.order(a, b));

        if self.long {
            self.render_long(page, &entries, is_terminal)
        } else {
            entries.iter().map(|(name, _)| format!("{}\n", display_key(name))).collect()
        }
    }

    /// Formats the table for `--long`. It has a header only on a terminal, so that scripts get
    /// nothing but rows.
    fn render_long(&self, page: &PageBody<'_>, entries: &[Entry<'_>], is_terminal: bool) -> String {
        let versions = page.items.iter().filter_map(|item| item.version.as_ref());
        let widest = versions.map(|version| version.len()).max().unwrap_or_default();
        let version_width = widest.max(VERSION_COLUMNS);
        let type_width =
            (TYPE_COLUMNS + VERSION_COLUMNS).saturating_sub(version_width).max(TYPE_COLUMNS_MIN);

        // If no key on this page expires, shrink the EXPIRES column to leave more space for keys.
        let is_narrow = is_terminal && page.items.iter().all(|item| item.expires_at_ms.is_none());
        let expiry_width = if is_narrow { HEADER[3].len() } else { EXPIRY_COLUMNS };

        let header = (is_terminal && !entries.is_empty()).then(|| HEADER.map(str::to_owned));
        let rows = entries.iter().map(|(name, item)| self.long_row_cells(name, *item, type_width));
        let line = |[bytes, version, content_type, expiry, name]: [String; 5]| {
            format!(
                "{bytes:>8}  {version:<version_width$}  {content_type:<type_width$}  \
                 {expiry:<expiry_width$}  {name}\n"
            )
        };
        header.into_iter().chain(rows).map(line).collect()
    }

    /// Returns the cells for one row of `--long`, shortening the content type to `type_width`.
    fn long_row_cells(
        &self,
        name: &[u8],
        item: Option<&ItemBody<'_>>,
        type_width: usize,
    ) -> [String; 5] {
        let dash = || "-".to_owned();
        let bytes = item.and_then(|item| item.bytes).map_or_else(dash, |bytes| bytes.to_string());
        let version = item.and_then(|item| item.version.clone()).unwrap_or_else(dash);
        let content_type =
            item.and_then(|item| item.content_type.clone()).map_or_else(dash, Cow::into_owned);
        let expiry = output::format_time(item.and_then(|item| item.expires_at_ms));
        let damaged = if item.is_some_and(|item| item.damaged) { "  damaged" } else { "" };

        let content_type = if self.output.is_wide() {
            content_type
        } else {
            output::truncate_on_terminal(content_type, type_width)
        };
        [bytes, version, content_type, expiry, format!("{}{damaged}", display_key(name))]
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct CommandLine {
        #[command(flatten)]
        ls: Ls,
    }

    fn ls(arguments: &[&str]) -> Ls {
        CommandLine::parse_from(["ls"].iter().chain(arguments)).ls
    }

    #[test]
    fn request_path_has_the_given_options() {
        let path =
            |arguments: &[&str], remaining, cursor| ls(arguments).request_path(remaining, cursor);
        assert_eq!(path(&[], 100, None), "/kv?limit=100&prefix=");

        let all = ["a/b", "--delimiter", "/", "--after", "a/b c", "--all", "--partial"];
        let expected = "/kv?limit=1000&prefix=a%2Fb&delimiter=%2F&after=a%2Fb%20c&partial=true";
        assert_eq!(path(&all, u64::MAX, None), expected);

        let same = ["--prefix", "a/b", "--timeout", "2s"];
        assert_eq!(path(&same, 5, None), "/kv?limit=5&prefix=a%2Fb&timeout=2000ms");
        assert_eq!(path(&["--after", "x"], 5, Some("abc")), "/kv?limit=5&prefix=&cursor=abc");

        let back = ["--after", "a", "--before", "z", "--reverse"];
        assert_eq!(path(&back, 5, None), "/kv?limit=5&prefix=&reverse=true&before=z&after=a");
        assert_eq!(path(&back, 5, Some("c")), "/kv?limit=5&prefix=&reverse=true&cursor=c&after=a");

        assert!(CommandLine::try_parse_from(["ls", "--limit", "0"]).is_err());
        assert!(CommandLine::try_parse_from(["ls", "--limit", "5", "--all"]).is_err());
    }

    #[test]
    fn keys_and_common_prefixes_are_merged_in_order() {
        let page: PageBody<'_> = serde_json::from_value(serde_json::json!({
            "items": [
                {"key": "a", "version": "01-1-0", "bytes": 3, "content_type": "text/plain",
                 "expires_at_ms": 0},
                {"key": "c\u{fffd}", "key_base64": "Y/8="},
                {"key": "d", "damaged": true},
            ],
            "common_prefixes": [{"prefix": "b/"}], "next": null, "strict": true
        }))
        .unwrap();

        assert_eq!(ls(&[]).render(&page, true), "a\nb/\n$'c\\xff'\nd\n");

        let long = ls(&["--long"]).render(&page, false);
        let words = |line: &str| line.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        let lines: Vec<Vec<String>> = long.lines().map(words).collect();
        assert_eq!(lines[0][..4], ["3", "01-1-0", "text/plain", "01"]);
        assert_eq!(lines[0].last().unwrap(), "a");
        assert_eq!(lines[1].last().unwrap(), "b/");
        assert_eq!(lines[3].last().unwrap(), "damaged");
    }
}
