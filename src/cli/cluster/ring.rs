//! `a3 ring`: shows the home replicas of all slots, the share of each member, and a topology change
//! in progress.

use std::collections::BTreeMap;

use a3_types::text::counted;
use clap::Args;

use crate::cli::CliError;
use crate::cli::client::{Client, HostArgs, block_on, fetch};
use crate::cli::output::{self, Output};
use crate::rest::NodeName;
use crate::rest::cluster::{MovingBody, RingBody, ShareBody, SlotBody};

/// Show which members store which slots.
#[derive(Debug, Args)]
pub(in crate::cli) struct Ring {
    #[command(flatten)]
    asked: HostArgs,
    #[command(flatten)]
    output: Output,
}

impl Ring {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        self.output
            .show(&block_on(fetch(&Client::new(), &self.asked.host, "/cluster/ring"))?, render)
    }
}

/// Formats the number of copies. A cluster with fewer members than copies keeps one on each.
pub(in crate::cli) fn copies(rf: u8, members: usize) -> String {
    match usize::from(rf).min(members.max(1)) {
        1 => "1 copy of each key".to_owned(),
        count => format!("{count} copies of each key"),
    }
}

fn render(ring: &RingBody) -> String {
    let homes = ring.members.iter().filter(|member| member.slots > 0).count();
    let mut parts = vec![format!("epoch {}, {}", ring.epoch, copies(ring.rf, homes))];
    if let Some(moving) = &ring.moving {
        let MovingBody { since, text, slots, .. } = moving;
        parts.push(format!(
            "{text}, since epoch {since}: moving {}; writes also go to the previous replicas",
            counted(slots, "slot")
        ));
    }
    parts.extend(ring.warnings.iter().map(|warning| format!("warning: {warning}")));
    let mut shares = output::table(&["NODE", "ZONE", "WEIGHT", "SLOTS", "BY WEIGHT", "SHARE"]);
    for member in &ring.members {
        let ShareBody { node, zone, weight, slots, share, slots_by_weight } = member;
        let zone = zone.as_deref().unwrap_or("-").to_owned();
        let share = format!("{:.1}%", 100.0 * share);
        let slots = [slots, slots_by_weight].map(usize::to_string);
        shares.add_row(
            [&[node.to_string(), zone, weight.to_string()], &slots[..], &[share]].concat(),
        );
    }
    let mut homes = output::table(&["HOME REPLICAS", "COUNT", "SLOTS"]);
    for ((replicas, before), slots) in by_homes(&ring.slots) {
        let previous =
            before.map_or_else(String::new, |before| format!(" (before: {})", before.join(", ")));
        homes.add_row([replicas.join(", ") + &previous, slots.len().to_string(), ranges(&slots)]);
    }
    let tables = [shares, homes].map(|table| output::rendered(&table));
    format!("{}\n\n{}", parts.join("\n"), tables.join("\n\n"))
}

/// The home replicas of a slot, and the previous ones if the slot moves.
type Homes<'a> = (&'a [NodeName], Option<&'a [NodeName]>);

/// Groups the slots by their home replicas.
fn by_homes(slots: &[SlotBody]) -> BTreeMap<Homes<'_>, Vec<usize>> {
    let mut lists: BTreeMap<Homes<'_>, Vec<usize>> = BTreeMap::new();
    for (number, slot) in slots.iter().enumerate() {
        lists.entry((slot.replicas.as_slice(), slot.before.as_deref())).or_default().push(number);
    }
    lists
}

/// Formats slots in hexadecimal with ranges, such as `00-03 05`.
fn ranges(slots: &[usize]) -> String {
    let runs =
        slots.chunk_by(|a, b| a + 1 == *b).filter_map(|run| Some((run.first()?, run.last()?)));
    let texts =
        runs.map(|(a, b)| if a == b { format!("{a:02x}") } else { format!("{a:02x}-{b:02x}") });
    texts.collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use a3_types::NodeNum;

    use super::*;
    use crate::rest::names;

    #[test]
    fn slots_are_grouped_by_home_replicas() {
        let slot = |homes: [u16; 2]| SlotBody {
            replicas: names(&homes.map(NodeNum)),
            ..SlotBody::default()
        };
        let slots = [[1, 2], [1, 2], [2, 3], [1, 2]].map(slot);
        let lists: Vec<_> =
            by_homes(&slots).into_iter().map(|((h, _), s)| (h.join("+"), ranges(&s))).collect();
        assert_eq!(
            lists,
            [("n1+n2".to_owned(), "00-01 03".to_owned()), ("n2+n3".into(), "02".into())]
        );
    }

    #[test]
    fn change_and_warnings_are_shown_before_the_tables() {
        let ring: RingBody = serde_json::from_value(serde_json::json!({
            "epoch": 2, "rf": 2, "warnings": ["two zones"], "moving": {"since": 2, "text": "n3 joins", "slots": 1},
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
