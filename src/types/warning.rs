//! Warnings: problems that stop an application or weaken a promise while the nodes keep serving.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// Why a node warns its operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WarningCause {
    Crashes,
    DatabaseSetAside,
    EmptyDirectory,
    DiskRolledBack,
    HttpInsecure,
    MeshInsecure,
    DurabilityNormal,
    PrefixRulesDiffer,
    ChangeStalled,
    BackupOverdue,
    TokenExpiring,
    TokenExpired,
    TokenRevoked,
    TokenOfRetiredCa,
    TokenOfOtherCluster,
    TokenNotAllowed,
}

impl WarningCause {
    /// The causes that concern a node or its cluster.
    pub const OF_NODES: [Self; 10] = [
        Self::Crashes,
        Self::DatabaseSetAside,
        Self::EmptyDirectory,
        Self::DiskRolledBack,
        Self::HttpInsecure,
        Self::MeshInsecure,
        Self::DurabilityNormal,
        Self::PrefixRulesDiffer,
        Self::ChangeStalled,
        Self::BackupOverdue,
    ];

    /// The causes that concern an access token.
    pub const OF_TOKENS: [Self; 6] = [
        Self::TokenExpiring,
        Self::TokenExpired,
        Self::TokenRevoked,
        Self::TokenOfRetiredCa,
        Self::TokenOfOtherCluster,
        Self::TokenNotAllowed,
    ];

    /// Returns the machine-readable name used in the REST API and in metrics.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Crashes => "crashes",
            Self::DatabaseSetAside => "database-set-aside",
            Self::EmptyDirectory => "empty-directory",
            Self::DiskRolledBack => "disk-rolled-back",
            Self::HttpInsecure => "http-insecure",
            Self::MeshInsecure => "mesh-insecure",
            Self::DurabilityNormal => "durability-normal",
            Self::PrefixRulesDiffer => "prefix-rules-differ",
            Self::ChangeStalled => "change-stalled",
            Self::BackupOverdue => "backup-overdue",
            Self::TokenExpiring => "expiring",
            Self::TokenExpired => "expired",
            Self::TokenRevoked => "revoked",
            Self::TokenOfRetiredCa => "retired-ca",
            Self::TokenOfOtherCluster => "other-cluster",
            Self::TokenNotAllowed => "not-allowed",
        }
    }

    /// Returns the names of `causes`, for use in constants.
    pub const fn names<const N: usize>(causes: [Self; N]) -> [&'static str; N] {
        let mut names = [""; N];
        let mut index = 0;
        while index < N {
            names[index] = causes[index].as_str();
            index += 1;
        }
        names
    }

    /// Returns `None` for an unknown name, such as one from a later release.
    pub fn parse(name: &str) -> Option<Self> {
        Self::OF_NODES.into_iter().chain(Self::OF_TOKENS).find(|cause| cause.as_str() == name)
    }

    /// Returns the path of the page that explains what to do.
    pub const fn runbook(self) -> &'static str {
        match self {
            Self::Crashes => "docs/runbooks/node-down.md",
            Self::DatabaseSetAside | Self::EmptyDirectory | Self::DiskRolledBack => {
                "docs/runbooks/database-set-aside.md"
            }
            Self::HttpInsecure
            | Self::MeshInsecure
            | Self::DurabilityNormal
            | Self::PrefixRulesDiffer => "docs/runbooks/setting-unsafe.md",
            Self::ChangeStalled => "docs/runbooks/change-stalled.md",
            Self::BackupOverdue => "docs/runbooks/backup-overdue.md",
            Self::TokenExpiring
            | Self::TokenExpired
            | Self::TokenRevoked
            | Self::TokenOfRetiredCa
            | Self::TokenOfOtherCluster
            | Self::TokenNotAllowed => "docs/runbooks/token-refused.md",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Warning {
    pub cause: WarningCause,
    /// The name of the access token, if the cause concerns one.
    pub token: Option<String>,
}

pub type Warnings = BTreeSet<Warning>;

impl From<WarningCause> for Warning {
    fn from(cause: WarningCause) -> Self {
        Self { cause, token: None }
    }
}

impl Warning {
    /// Returns a human-readable description. `nodes` lists the members that raise the warning.
    pub fn describe(&self, nodes: &str) -> String {
        let token = self.token.as_deref().unwrap_or_default();
        let refused = |reason| format!("the access token {token} is refused on {nodes}: {reason}");

        match self.cause {
            WarningCause::Crashes => format!("{nodes} crashed at least three times within an hour"),
            WarningCause::DatabaseSetAside => {
                format!("the database on {nodes} was missing or damaged at startup")
            }
            WarningCause::EmptyDirectory => {
                format!("{nodes} started with an empty data directory, so a disk was lost")
            }
            WarningCause::DiskRolledBack => {
                format!("the disk on {nodes} was rolled back to an earlier state")
            }
            WarningCause::HttpInsecure => {
                format!("HTTP_INSECURE lets clients use {nodes} without TLS or an access token")
            }
            WarningCause::MeshInsecure => {
                format!("MESH_INSECURE lets nodes without the CA connect to {nodes}")
            }
            WarningCause::DurabilityNormal => {
                format!("DURABILITY=normal lets {nodes} lose writes in a power failure")
            }
            WarningCause::PrefixRulesDiffer => format!(
                "DEFAULT_TTL, PREFIX_BYTES_MAX or PREFIX_DISK_MAX differ between {nodes} and other \
                 members"
            ),
            WarningCause::ChangeStalled => {
                "the topology change has made no progress for three minutes".to_owned()
            }
            WarningCause::BackupOverdue => {
                "the last backup of the cluster is more than 26 hours old".to_owned()
            }
            WarningCause::TokenExpiring => {
                format!("the access token {token} is in use, and expires soon")
            }
            WarningCause::TokenExpired => refused("it has expired"),
            WarningCause::TokenRevoked => refused("it was revoked"),
            WarningCause::TokenOfRetiredCa => refused("its CA is no longer in CLUSTER_CA"),
            WarningCause::TokenOfOtherCluster => refused("it belongs to another cluster"),
            WarningCause::TokenNotAllowed => refused("it lacks the permission"),
        }
    }
}

/// What a node knows about the latest backup of its cluster. The greatest note is the valid one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BackupNote {
    /// Orders the notes, even if an earlier one was dated by a wrong clock.
    pub version: u64,
    /// When the backup finished, in Unix milliseconds. `None` if no more backups are expected.
    pub finished_ms: Option<u64>,
}

impl BackupNote {
    /// Returns a note that supersedes `known`. It also supersedes older notes that this node has
    /// not heard of, unless they were dated in the future.
    pub fn after(known: Option<Self>, now_ms: u64, finished_ms: Option<u64>) -> Self {
        let next_version = known.map_or(0, |note| note.version.saturating_add(1));
        Self { version: next_version.max(now_ms), finished_ms }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_cause_has_its_own_name() {
        for cause in WarningCause::OF_NODES.into_iter().chain(WarningCause::OF_TOKENS) {
            assert_eq!(WarningCause::parse(cause.as_str()), Some(cause));
        }
    }

    #[test]
    fn new_backup_note_wins_against_wrong_clocks_and_unknown_notes() {
        let from_the_future = BackupNote::after(None, 9000, Some(9000));
        assert!(BackupNote::after(Some(from_the_future), 100, Some(100)) > from_the_future);

        let unknown = BackupNote::after(None, 100, Some(100));
        assert!(BackupNote::after(None, 101, None) > unknown);
    }
}
