//! Finds the members that are cut off because of their release.

use a3_protocol::peers::releases::{is_after_previous_release, why_outdated};

use crate::rest::cluster::ClusterBody;

/// Returns a line with the upgrade step for each outdated member. An outdated node does not know
/// that it is cut off, so this judges by the releases alone.
pub(super) fn describe_members(cluster: &ClusterBody) -> Vec<String> {
    let releases = || cluster.members.iter().filter_map(|m| Some((&m.id, m.program.as_ref()?)));
    if !releases().any(|(_, release)| is_after_previous_release(release)) {
        return Vec::new();
    }

    releases()
        .filter_map(|(id, release)| Some(format!("{id} {}", why_outdated(release)?)))
        .collect()
}
