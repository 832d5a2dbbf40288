//! The state of each zone, for `a3 status`.

use std::collections::BTreeMap;

use crate::rest::cluster::MemberBody;

/// Returns the reachable members and all members of each zone.
fn counts(members: &[MemberBody]) -> BTreeMap<&str, (usize, usize)> {
    let mut zones: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
    for member in members {
        let Some(zone) = &member.zone else { continue };
        let (up, all) = zones.entry(zone).or_default();
        (*up, *all) = (*up + usize::from(member.reachable), *all + 1);
    }
    zones
}

/// Returns the zones of several members, of which none is reachable.
pub(super) fn dead(members: &[MemberBody]) -> Vec<&str> {
    let dead = counts(members).into_iter().filter(|(_, (up, all))| *up == 0 && *all > 1);
    dead.map(|(zone, _)| zone).collect()
}

/// Formats all zones as a new line. It is empty without zones.
pub(super) fn line(members: &[MemberBody]) -> String {
    let zone = |(zone, (up, all))| format!("{zone} ({up} of {all} up)");
    let zones: Vec<String> = counts(members).into_iter().map(zone).collect();
    if zones.is_empty() { String::new() } else { format!("\nzones: {}", zones.join(", ")) }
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
        assert_eq!(dead(&members), ["b"]);
        assert_eq!(line(&members), "\nzones: a (1 of 2 up), b (0 of 2 up), c (0 of 1 up)");
        assert_eq!(line(&[MemberBody::default()]), "");
    }
}
