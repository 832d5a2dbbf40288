//! Cuts off members that run a release older than the previous one.
//!
//! Such a member may misread our messages, and could then apply a retried write twice. So this node
//! sends it no reads or writes, and refuses the ones that it sends. To the rest of the store this
//! looks like a partition, which loses nothing. Gossip goes on, so the cut ends once the member has
//! been upgraded.

use a3_types::{FeatureLevel, NodeNum};

use crate::parts::NodeParts;
use crate::shared::event_log::EventKind;

/// The oldest release that can run beside this one, as its major and minor number.
const PREVIOUS_RELEASE: (u32, u32) = (0, 12);

/// Cuts the member off, or ends the cut, according to its latest status report.
pub(super) fn check_release(parts: &NodeParts, node: NodeNum) {
    let info = parts.directory.info(node);
    let problem = info.and_then(|info| describe_problem(&info.program, info.features));

    let has_changed = parts.health.set_outdated(node, problem.is_some());
    if has_changed && let Some(problem) = problem {
        tracing::error!("{node} {problem}");
        parts.events.record(node, EventKind::Membership, problem);
    }
}

/// Says why a member is outdated and what to do about it, or returns `None` if it is not.
fn describe_problem(release: &str, features: FeatureLevel) -> Option<String> {
    let mut numbers = release.split('.');
    let major: u32 = numbers.next()?.parse().ok()?;
    let minor: u32 = numbers.next()?.parse().ok()?;

    if (major, minor) < PREVIOUS_RELEASE {
        let (major, minor) = PREVIOUS_RELEASE;
        Some(format!(
            "runs release {release}, which is too old to exchange data with this node. Upgrade \
             every node to {major}.{minor}.0 first, or stop all nodes and upgrade them together"
        ))
    } else if (major, minor) == PREVIOUS_RELEASE && features.is_default() {
        Some(format!(
            "runs release {release} with FEATURE_LEVEL_MAX=0, so it cannot exchange data with this \
             node. Remove that setting, and restart the member"
        ))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_is_outdated_before_the_previous_release_or_at_its_level_zero() {
        for (release, level, is_outdated) in [
            ("0.1.0", 0, true),
            ("0.9.0", 1, true),
            ("0.11.0", 1, true),
            ("0.12.0", 0, true),
            ("0.12.0", 1, false),
            ("0.13.0-rc.1", 1, false),
            ("1.0.0", 1, false),
        ] {
            let problem = describe_problem(release, FeatureLevel(level));

            assert_eq!(problem.is_some(), is_outdated, "{release} at level {level}");
        }
    }
}
