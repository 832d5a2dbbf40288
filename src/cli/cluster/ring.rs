//! `a3 ring`: shows each slot's home replicas, each member's share of the slots, and any topology
//! change in progress.

use std::collections::BTreeMap;

use a3_types::text::pluralize;
use clap::Args;

use crate::rest::NodeName;
use crate::rest::cluster::{RingBody, RingChangeBody, ShareBody, SlotBody};
use crate::toolkit::CliError;
use crate::toolkit::client::{Client, HostArgs, block_on, fetch};
use crate::toolkit::output::{self, Output, describe_replication};

/// Show which members store which slots.
#[derive(Debug, Args)]
pub(in crate::cli) struct Ring {
    #[command(flatten)]
    target: HostArgs,
    #[command(flatten)]
    output: Output,
}

impl Ring {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        let ring = block_on(fetch(&Client::new(), &self.target.host, "/cluster/ring"))?;
        self.output.show(&ring, render)
    }
}

fn render(ring: &RingBody) -> String {
    let homes = ring.members.iter().filter(|member| member.slots > 0).count();
    let mut parts = vec![format!("epoch {}, {}", ring.epoch, describe_replication(ring.rf, homes))];
    if let Some(moving) = &ring.moving {
        let RingChangeBody { since, text, slots, .. } = moving;
        parts.push(format!(
            "{text}, since epoch {since}: moving {}; writes also go to the previous replicas",
            pluralize(slots, "slot")
        ));
    }
    parts.extend(ring.warnings.iter().map(|warning| format!("warning: {warning}")));

    [parts.join("\n"), share_table(&ring.members), slot_table(&ring.slots)].join("\n\n")
}

fn share_table(members: &[ShareBody]) -> String {
    let mut table = output::new_table(&["NODE", "ZONE", "WEIGHT", "SLOTS", "BY WEIGHT", "SHARE"]);
    for member in members {
        table.add_row([
            member.node.to_string(),
            member.zone.as_deref().unwrap_or("-").to_owned(),
            member.weight.to_string(),
            member.slots.to_string(),
            member.slots_by_weight.to_string(),
            format!("{:.1}%", 100.0 * member.share),
        ]);
    }

    output::render_table(&table)
}

fn slot_table(slots: &[SlotBody]) -> String {
    let mut table = output::new_table(&["HOME REPLICAS", "COUNT", "SLOTS"]);
    for ((replicas, before), slots) in group_by_home_replicas(slots) {
        let previous =
            before.map_or_else(String::new, |before| format!(" (before: {})", before.join(", ")));
        table.add_row([
            replicas.join(", ") + &previous,
            slots.len().to_string(),
            format_ranges(&slots),
        ]);
    }

    output::render_table(&table)
}

/// A slot's home replicas, plus its previous ones if the slot is moving.
type HomeReplicas<'a> = (&'a [NodeName], Option<&'a [NodeName]>);

fn group_by_home_replicas(slots: &[SlotBody]) -> BTreeMap<HomeReplicas<'_>, Vec<usize>> {
    let mut groups: BTreeMap<HomeReplicas<'_>, Vec<usize>> = BTreeMap::new();
    for (number, slot) in slots.iter().enumerate() {
        groups.entry((slot.replicas.as_slice(), slot.before.as_deref())).or_default().push(number);
    }
    groups
}

/// Formats slots in hexadecimal with ranges, such as `00-03 05`.
fn format_ranges(slots: &[usize]) -> String {
    let mut parts = Vec::new();
    for run in slots.chunk_by(|a, b| a + 1 == *b) {
        match run {
            [first, .., last] => parts.push(format!("{first:02x}-{last:02x}")),
            [only] => parts.push(format!("{only:02x}")),
            [] => {}
        }
    }
    parts.join(" ")
}

#[cfg(test)]
mod tests {
    use a3_types::NodeNum;

    use super::*;
    use crate::rest::node_names;

    #[test]
    fn slots_are_grouped_by_home_replicas() {
        let slot = |homes: [u16; 2]| SlotBody {
            replicas: node_names(&homes.map(NodeNum)),
            ..SlotBody::default()
        };
        let slots = [[1, 2], [1, 2], [2, 3], [1, 2]].map(slot);

        let groups: Vec<_> = group_by_home_replicas(&slots)
            .into_iter()
            .map(|((h, _), s)| (h.join("+"), format_ranges(&s)))
            .collect();
        assert_eq!(
            groups,
            [("n1+n2".to_owned(), "00-01 03".to_owned()), ("n2+n3".into(), "02".into())]
        );
    }

    #[test]
    fn change_and_warnings_are_shown_before_the_tables() {
        let ring: RingBody = serde_json::from_value(serde_json::json!({
            "epoch": 2, "rf": 2, "warnings": ["two zones"],
            "moving": {"since": 2, "text": "n3 joins", "slots": 1},
            "members": [
                {"node": "n1", "zone": "a", "weight": 1, "slots": 2, "share": 0.5, "slots_by_weight": 1},
                {"node": "n3", "weight": 1, "slots": 2, "share": 0.5, "slots_by_weight": 1}
            ],
            "slots": [{"replicas": ["n1", "n3"], "before": ["n1", "n2"]}, {"replicas": ["n1", "n3"]}],
        }))
        .unwrap();

        let text = render(&ring);
        let lines: Vec<Vec<&str>> =
            text.lines().map(|line| line.split_whitespace().collect()).collect();

        assert!(
            text.starts_with(
                "epoch 2, 2 copies of each key\nn3 joins, since epoch 2: moving 1 slot;"
            ),
            "{text}"
        );
        assert_eq!(lines[2], ["warning:", "two", "zones"]);
        assert_eq!(lines[5], ["n1", "a", "1", "2", "1", "50.0%"]);
        assert_eq!(lines[9], ["n1,", "n3", "1", "01"]);
        assert_eq!(lines[10], ["n1,", "n3", "(before:", "n1,", "n2)", "1", "00"]);
    }
}
