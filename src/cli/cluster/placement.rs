//! `a3 where`: shows which nodes store a key, and whether their copies are equal.

use a3_types::Version;
use clap::Args;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};

use crate::rest::NodeName;
use crate::rest::cluster::PlacementBody;
use crate::rest::records::CopyBody;
use crate::toolkit::CliError;
use crate::toolkit::arguments::{KeyArg, key_parser};
use crate::toolkit::client::{Client, HostArgs, block_on, fetch};
use crate::toolkit::output::{self, Output};

/// Show a key's home replicas and fallbacks.
///
/// The key does not have to exist. The command compares the home replicas without repairing them.
/// However, a replica that finds its copy damaged restores it within seconds.
#[derive(Debug, Args)]
pub(in crate::cli) struct Where {
    /// Key to locate (1 to 1024 bytes).
    #[arg(value_parser = key_parser())]
    key: KeyArg,
    #[command(flatten)]
    target: HostArgs,
    #[command(flatten)]
    output: Output,
}

impl Where {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        let client = Client::new();
        let host = &self.target.host;
        let path = placement_path(&self.key.0);

        let placement = block_on(async {
            match client.get(host, &format!("{path}&copies=true")).await?.error_for_status() {
                Ok(response) => response.json(),
                // Try again without the copies, as our token may not be allowed to read the key.
                Err(_) => fetch(&client, host, &path).await,
            }
        })?;

        self.output.show(&placement, render)
    }
}

/// Returns the URL path for looking up a key's replicas.
pub(in crate::cli) fn placement_path(key: &[u8]) -> String {
    format!("/cluster/placement?key={}", percent_encode(key, NON_ALPHANUMERIC))
}

fn render(placement: &PlacementBody) -> String {
    let PlacementBody { slot, token, home_replicas, fallbacks, reachable, copies, damaged, .. } =
        placement;
    let header = ["NODE", "ROLE", "REACHABLE", "COPY"];
    let mut table = output::new_table(if copies.is_some() { &header } else { &header[..3] });

    let homes = home_replicas.iter().map(|node| (node, "home replica"));
    let others = fallbacks.iter().map(|node| {
        let counts = placement.group_fallbacks.contains(node);
        (node, if counts { "fallback (counts toward quorum)" } else { "fallback" })
    });
    for (node, role) in homes.chain(others) {
        let is_reachable = if reachable.contains(node) { "yes" } else { "no" };
        let mut cells = vec![node.to_string(), role.to_owned(), is_reachable.to_owned()];
        match copies {
            Some(_) if damaged.contains(node) => cells.push("damaged".to_owned()),
            Some(copies) if home_replicas.contains(node) => {
                cells.push(copy_cell(copies.iter().find(|copy| copy.node == *node)));
            }
            Some(_) => cells.push("-".to_owned()),
            None => {}
        }
        table.add_row(cells);
    }

    let text = format!("slot {slot}, token {token}\n\n{}", output::render_table(&table));
    match copies {
        Some(copies) => format!("{text}\n\n{}", summarize_copies(home_replicas, copies, damaged)),
        None => text,
    }
}

fn copy_cell(copy: Option<&CopyBody>) -> String {
    match copy {
        None => "no reply".to_owned(),
        Some(CopyBody { version: None, .. }) => "none".to_owned(),
        Some(CopyBody { version: Some(version), live: true, .. }) => version.clone(),
        Some(CopyBody { version: Some(version), .. }) => format!("{version} (tombstone)"),
    }
}

/// Describes whether the copies are equal, and which home replicas are damaged or did not reply.
fn summarize_copies(
    home_replicas: &[NodeName],
    copies: &[CopyBody],
    damaged: &[NodeName],
) -> String {
    let mut parts = Vec::from_iter(compare_copies(copies));
    if !damaged.is_empty() {
        parts.push(format!("damaged on {}", sorted_list(damaged.to_vec())));
    }

    let mut silent = home_replicas.to_vec();
    silent.retain(|node| !damaged.contains(node) && copies.iter().all(|copy| copy.node != *node));
    if !silent.is_empty() {
        parts.push(format!("no reply from {}", sorted_list(silent)));
    }

    parts.join("; ")
}

/// Describes whether the copies are equal. Returns `None` if no replica replied.
fn compare_copies(copies: &[CopyBody]) -> Option<String> {
    let newest = copies.iter().max_by_key(|copy| copy.version.as_ref()?.parse::<Version>().ok())?;
    if newest.version.is_none() {
        return Some("no copies".to_owned());
    }

    let up_to_date: Vec<NodeName> = copies
        .iter()
        .filter(|copy| copy.version == newest.version)
        .map(|copy| copy.node.clone())
        .collect();
    if up_to_date.len() < copies.len() {
        return Some(format!("the copies differ: the newest is on {}", sorted_list(up_to_date)));
    }

    let suffix = if newest.live { "" } else { " of the tombstone" };
    Some(match copies.len() {
        1 => format!("1 copy{suffix}"),
        count => format!("{count} equal copies{suffix}"),
    })
}

fn sorted_list(mut nodes: Vec<NodeName>) -> String {
    nodes.sort();
    nodes.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn home_replicas_come_before_fallbacks() {
        let placement: PlacementBody = serde_json::from_value(serde_json::json!({
            "slot": "0c", "token": "0c9a", "home_replicas": ["n3", "n1"], "fallbacks": ["n2"],
            "reachable": ["n1", "n2"],
        }))
        .unwrap();

        let text = render(&placement);
        let rows: Vec<Vec<&str>> =
            text.lines().skip(3).map(|line| line.split_whitespace().collect()).collect();

        assert!(text.starts_with("slot 0c, token 0c9a\n"), "{text}");
        let homes = [["n3", "home", "replica", "no"], ["n1", "home", "replica", "yes"]];
        assert_eq!(
            (&rows[..2], &rows[2][..]),
            (&homes.map(Vec::from)[..], &["n2", "fallback", "yes"][..])
        );
        assert_eq!(placement_path(b"a/\xff"), "/cluster/placement?key=a%2F%FF");
    }

    #[test]
    fn only_the_fallback_of_the_group_is_marked() {
        let report = serde_json::json!({"fallbacks": ["n3", "n4"], "group_fallbacks": ["n3"]});

        let text = render(&serde_json::from_value(report).unwrap());

        let marked: Vec<&str> = text.lines().filter(|line| line.contains("quorum")).collect();
        assert_eq!(marked, ["n3    fallback (counts toward quorum)  no"]);
    }

    #[test]
    fn damaged_copy_is_not_shown_as_a_missing_reply() {
        let report = serde_json::json!({
            "home_replicas": ["n1", "n2"], "reachable": ["n1"], "copies": [], "damaged": ["n1"],
        });

        let text = render(&serde_json::from_value(report).unwrap());

        assert!(text.lines().nth(3).unwrap().ends_with("damaged"), "{text}");
        assert!(text.ends_with("damaged on n1; no reply from n2"), "{text}");
    }

    #[test]
    fn copies_are_compared_by_their_versions() {
        let homes = [1, 2, 3].map(|node| NodeName::from(a3_types::NodeNum(node)));
        // Compared as text, the older version would sort last.
        let old = Some("018f3c5a1b2c0000-1-f");
        let new = Some("018f3c5a1b2c0000-1-10");
        let summarize = |versions: &[Option<&str>], live| {
            let copy = |(node, version): (&NodeName, &Option<&str>)| CopyBody {
                node: node.clone(),
                version: version.map(str::to_owned),
                live,
            };
            summarize_copies(&homes, &homes.iter().zip(versions).map(copy).collect::<Vec<_>>(), &[])
        };

        assert_eq!(summarize(&[new, new, new], true), "3 equal copies");
        assert_eq!(summarize(&[new, new, new], false), "3 equal copies of the tombstone");
        assert_eq!(summarize(&[old, new, None], true), "the copies differ: the newest is on n2");
        assert_eq!(summarize(&[new], true), "1 copy; no reply from n2, n3");
        assert_eq!(summarize(&[None, None], false), "no copies; no reply from n3");
        assert_eq!(summarize(&[], false), "no reply from n1, n2, n3");
    }
}
