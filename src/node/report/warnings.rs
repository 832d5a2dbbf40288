//! Collects the warnings of all members. Both the metrics and `a3 status` show this result.

use std::collections::BTreeMap;
use std::time::Duration;

use a3_types::{NodeNum, Warning, WarningCause};

use crate::Node;
use crate::report::MemberView;

/// A nightly backup may finish two hours later than the previous one. The alert `A3BackupOverdue`
/// has its own copy of this limit, which operators can change.
const BACKUP_AGE_MAX: Duration = Duration::from_secs(26 * 3600);

impl Node {
    /// Returns each current warning, with the members that raise it.
    pub fn warnings(&self) -> BTreeMap<Warning, Vec<NodeNum>> {
        let me = self.parts.me;
        let members = self.cluster().map(|cluster| cluster.members).unwrap_or_default();

        let mut warnings: BTreeMap<Warning, Vec<NodeNum>> = BTreeMap::new();
        let mut raise = |warning, node| warnings.entry(warning).or_default().push(node);

        for warning in self.self_report.warnings() {
            raise(warning, me);
        }
        for peer in members.iter().filter(|member| member.node != me) {
            // The last report of an unreachable member is outdated, but may say why it is down.
            let reported = peer.info.iter().flat_map(|info| &info.warnings);
            for warning in reported.filter(|w| peer.reachable || w.cause == WarningCause::Crashes) {
                raise(warning.clone(), peer.node);
            }
        }

        let prefix_rules =
            |member: &MemberView| Some((member.node, member.info.as_ref()?.prefix_rules?));
        for node in dissenters(&members.iter().filter_map(prefix_rules).collect::<Vec<_>>()) {
            raise(WarningCause::PrefixRulesDiffer.into(), node);
        }
        if self.last_backup_age().is_some_and(|age| age > BACKUP_AGE_MAX) {
            raise(WarningCause::BackupOverdue.into(), me);
        }

        warnings.values_mut().for_each(|nodes| nodes.sort_unstable());
        warnings
    }
}

/// Returns the members whose value is not that of a majority.
fn dissenters(values: &[(NodeNum, u64)]) -> Vec<NodeNum> {
    let is_of_majority =
        |value: u64| 2 * values.iter().filter(|(_, other)| *other == value).count() > values.len();
    values.iter().filter(|(_, value)| !is_of_majority(*value)).map(|(node, _)| *node).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_outside_the_majority_are_blamed() {
        let blamed = |values: &[u64]| {
            let members: Vec<_> = (1..).map(NodeNum).zip(values.iter().copied()).collect();
            dissenters(&members).iter().map(|node| node.0).collect::<Vec<_>>()
        };

        assert_eq!([blamed(&[7]), blamed(&[7, 7, 7])], [[0; 0]; 2]);
        assert_eq!(blamed(&[7, 8, 7]), [2]);
        assert_eq!(blamed(&[7, 8]), [1, 2]);
    }
}
