//! The state of each zone, for `a3 status`.

use std::collections::BTreeMap;

use crate::rest::cluster::MemberBody;

#[derive(Default)]
struct MemberCount {
    reachable: usize,
    total: usize,
}

fn count_by_zone(members: &[MemberBody]) -> BTreeMap<&str, MemberCount> {
    let mut zones: BTreeMap<&str, MemberCount> = BTreeMap::new();
    for member in members {
        let Some(zone) = &member.zone else { continue };
        let count = zones.entry(zone).or_default();
        count.reachable += usize::from(member.reachable);
        count.total += 1;
    }
    zones
}

/// Returns the zones that have several members, all of which are unreachable.
pub(super) fn dead_zones(members: &[MemberBody]) -> Vec<&str> {
    count_by_zone(members)
        .into_iter()
        .filter(|(_, count)| count.reachable == 0 && count.total > 1)
        .map(|(zone, _)| zone)
        .collect()
}

/// Summarizes all zones in one line. Returns `None` if the cluster does not use zones.
pub(super) fn summary(members: &[MemberBody]) -> Option<String> {
    let zones: Vec<String> = count_by_zone(members)
        .into_iter()
        .map(|(zone, count)| format!("{zone} ({} of {} up)", count.reachable, count.total))
        .collect();
    (!zones.is_empty()).then(|| format!("zones: {}", zones.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dead_zone_is_named_once() {
        let member = |(zone, reachable): (&str, bool)| MemberBody {
            zone: Some(zone.to_owned()),
            reachable,
            ..MemberBody::default()
        };
        let members =
            [("a", true), ("a", false), ("b", false), ("b", false), ("c", false)].map(member);

        assert_eq!(dead_zones(&members), ["b"]);
        assert_eq!(
            summary(&members).unwrap(),
            "zones: a (1 of 2 up), b (0 of 2 up), c (0 of 1 up)"
        );
        assert_eq!(summary(&[MemberBody::default()]), None);
    }
}
