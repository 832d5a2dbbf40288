//! Decides which releases can run beside this one.
//!
//! A cluster is upgraded node by node only from the previous release. An *outdated* member may
//! misread our messages, and could then apply a retried write twice.

use a3_types::FeatureLevel;

/// The previous release, as its major and minor number.
const PREVIOUS_RELEASE: (u32, u32) = (0, 12);

/// Says why a member that runs `release` is outdated and what to do about it, or returns `None` if it
/// is not. `level` is the cluster's feature level.
pub fn why_outdated(release: &str, level: FeatureLevel) -> Option<String> {
    let numbers = parse(release)?;

    if numbers < PREVIOUS_RELEASE {
        let (major, minor) = PREVIOUS_RELEASE;
        Some(format!(
            "runs release {release}, which is too old to exchange data with newer members: install \
             {major}.{minor}.0 on every node first, or stop all nodes and upgrade them together"
        ))
    } else if numbers == PREVIOUS_RELEASE && level.is_default() {
        Some(format!(
            "runs release {release} at feature level 0, so it cannot exchange data with newer \
             members: remove FEATURE_LEVEL_MAX=0 from all nodes, and start every member"
        ))
    } else {
        None
    }
}

/// Whether a member that runs `release` cuts off outdated members.
pub fn is_after_previous_release(release: &str) -> bool {
    parse(release).is_some_and(|numbers| numbers > PREVIOUS_RELEASE)
}

fn parse(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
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
            ("0.13.0", 0, false),
            ("0.13.0-rc.1", 1, false),
            ("1.0.0", 1, false),
        ] {
            let reason = why_outdated(release, FeatureLevel(level));

            assert_eq!(reason.is_some(), is_outdated, "{release} at level {level}");
        }
    }
}
