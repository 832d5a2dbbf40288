//! `a3 du`: counts keys and bytes, grouped by the path segment that follows a prefix.
//!
//! Listings are sorted, so the keys in a group are adjacent. Only the current group and the largest
//! ones so far need to be kept in memory.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use a3_types::text::pluralize;
use a3_types::units::human_bytes;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use serde_json::{Value, json};

use super::prefix::{fetch_page, warn_about_wildcard};
use crate::rest::{encode_key, key_bytes};
use crate::toolkit::CliError;
use crate::toolkit::arguments::{PrefixArgs, display_key};
use crate::toolkit::client::{Client, HostArgs, ListingLevelArgs, block_on};
use crate::toolkit::output::progress::ProgressLine;
use crate::toolkit::output::{self, Output};

const EXAMPLES: &str = "Examples:
  a3 du

Look one level deeper:
  a3 du cache/

Group keys such as user:42 by their first part:
  a3 du --delimiter :";

/// Show which prefixes use the most space.
///
/// Sizes cover one copy of the keys and values, excluding tombstones and hints.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(in crate::cli) struct Du {
    #[command(flatten)]
    prefix: PrefixArgs,
    /// Group keys by the text between the prefix and this delimiter. Keys without the delimiter are
    /// listed individually.
    #[arg(long, default_value = "/", value_parser = NonEmptyStringValueParser::new())]
    delimiter: String,
    /// Maximum number of groups, up to 10000. The rest are summed on an extra line.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    limit: u16,
    #[command(flatten)]
    level: ListingLevelArgs,
    #[command(flatten)]
    target: HostArgs,
    #[command(flatten)]
    output: Output,
}

impl Du {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        let usage = block_on(self.measure())?;
        if self.output.is_json() {
            return output::print_json(&usage.to_json());
        }

        output::print_verbatim(&usage.render_table())?;
        if usage.total.keys == 0 {
            warn_about_wildcard(self.prefix.bytes(), self.output);
        }
        Ok(())
    }

    async fn measure(&self) -> Result<Usage, CliError> {
        let client = Client::new();
        let prefix = self.prefix.bytes();
        let mut usage = Usage { limit: self.limit.into(), ..Usage::default() };
        let mut cursor: Option<String> = None;
        let progress = ProgressLine::keys("counted");

        loop {
            let page =
                fetch_page(&client, &self.target.host, prefix, self.level, cursor.as_deref())
                    .await?;
            for item in &page.items {
                let key = key_bytes(&item.key, item.key_base64.as_deref());
                let bytes = item.bytes.unwrap_or(0).saturating_add(key.len() as u64);
                usage.add(group_of(&key, prefix.len(), self.delimiter.as_bytes()), bytes);
            }
            progress.set_position(usage.total.keys);

            cursor = page.next;
            if cursor.is_none() {
                usage.finish_group();
                return Ok(usage);
            }
        }
    }
}

/// Returns the name of the group that `key` belongs to, which is the key cut off after the first
/// delimiter that follows the prefix. A key without such a delimiter forms its own group.
fn group_of<'a>(key: &'a [u8], prefix_len: usize, delimiter: &[u8]) -> &'a [u8] {
    let mut heads = (prefix_len + delimiter.len()..key.len()).filter_map(|end| key.get(..end));
    heads.find(|head| head.ends_with(delimiter)).unwrap_or(key)
}

#[derive(Clone, Copy, Debug, Default)]
struct Totals {
    keys: u64,
    bytes: u64,
}

impl Totals {
    fn add(&mut self, other: Self) {
        self.keys += other.keys;
        self.bytes = self.bytes.saturating_add(other.bytes);
    }
}

/// Accumulates per-group totals from a sorted listing.
#[derive(Debug, Default)]
struct Usage {
    limit: usize,
    current_group: Option<(Vec<u8>, Totals)>,
    /// At most `limit` groups, ordered by size (largest first) and then by name.
    largest_groups: BTreeMap<(Reverse<u64>, Vec<u8>), Totals>,
    other_group_count: u64,
    other_totals: Totals,
    total: Totals,
}

impl Usage {
    fn add(&mut self, group: &[u8], bytes: u64) {
        let key = Totals { keys: 1, bytes };
        self.total.add(key);

        match &mut self.current_group {
            Some((name, sum)) if name.as_slice() == group => sum.add(key),
            _ => {
                self.finish_group();
                self.current_group = Some((group.to_vec(), key));
            }
        }
    }

    fn finish_group(&mut self) {
        let Some((name, sum)) = self.current_group.take() else { return };
        self.largest_groups.insert((Reverse(sum.bytes), name), sum);

        if self.largest_groups.len() > self.limit
            && let Some((_, smallest)) = self.largest_groups.pop_last()
        {
            self.other_group_count += 1;
            self.other_totals.add(smallest);
        }
    }

    fn to_json(&self) -> Value {
        let groups = self.largest_groups.iter().map(|((_, name), sum)| {
            let (prefix, base64) = encode_key(name);
            let mut group = json!({ "prefix": prefix, "keys": sum.keys, "bytes": sum.bytes });
            if let Some(base64) = base64 {
                group["prefix_base64"] = base64.into();
            }
            group
        });

        let Self { total, other_totals: others, other_group_count: other_groups, .. } = self;
        json!({
            "keys": total.keys,
            "bytes": total.bytes,
            "groups": groups.collect::<Vec<_>>(),
            "others": { "groups": other_groups, "keys": others.keys, "bytes": others.bytes },
        })
    }

    fn render_table(&self) -> String {
        let line = |sum: &Totals, name: &str| {
            let share = 100.0 * sum.bytes as f64 / self.total.bytes.max(1) as f64;
            format!("{:>10}  {share:>4.0}%  {:>9}  {name}", human_bytes(sum.bytes), sum.keys)
        };

        let mut lines = vec![format!("{:>10}  SHARE  {:>9}  PREFIX", "BYTES", "KEYS")];
        lines.extend(
            self.largest_groups.iter().map(|((_, name), sum)| line(sum, &display_key(name))),
        );
        if self.other_group_count > 0 {
            lines.push(line(
                &self.other_totals,
                &format!("({})", pluralize(self.other_group_count, "other")),
            ));
        }
        lines.push(line(&self.total, "(total)"));
        lines.join("\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_ends_with_the_first_delimiter_after_the_prefix() {
        let groups = [0, 1, 2, 4, 5].map(|prefix| group_of(b"a/b/c", prefix, b"/"));
        assert_eq!(groups, ["a/", "a/", "a/b/", "a/b/c", "a/b/c"].map(str::as_bytes));
        assert_eq!(group_of(b"a::b::c", 2, b"::"), b"a::b::");
    }

    #[test]
    fn only_the_largest_groups_are_kept_and_all_are_summed() {
        let mut usage = Usage { limit: 2, ..Usage::default() };
        for n in 0..1000 {
            usage.add(format!("{n:03}/").as_bytes(), 2);
            assert!(usage.largest_groups.len() <= 2);
        }
        for _ in 0..3 {
            usage.add(b"\xff/", 1);
        }
        usage.finish_group();

        let groups = json!([
            {"prefix": "\u{fffd}/", "prefix_base64": "/y8=", "keys": 3, "bytes": 3},
            {"prefix": "000/", "keys": 1, "bytes": 2},
        ]);
        let others = json!({"groups": 999, "keys": 999, "bytes": 1998});
        assert_eq!(
            usage.to_json(),
            json!({"keys": 1003, "bytes": 2003, "groups": groups, "others": others})
        );
    }
}
