//! What a restore has done, what it has left out, and whether that is a failure.

use a3_types::text::counted;
use serde::Serialize;

use super::compare::Differences;
use super::directory::{ClusterBackup, StoredFile};
use crate::cli::CliError;
use crate::cli::output;
use crate::rest::problem::{ImportBody, LeftOutKeys};

/// The counts of this run. They are the output of `--output json`.
#[derive(Debug, Default, Serialize)]
pub(super) struct Restored {
    folder: String,
    /// The parts that an interrupted run had restored.
    pub(super) parts_skipped: usize,
    stored: u64,
    unchanged: u64,
    older: u64,
    expired: u64,
    refused: u64,
    pub(super) left_out: LeftOutKeys,
    /// Whether a node of version 0.3.0 has left keys out. It does not say why.
    #[serde(skip)]
    pub(super) lacks_reasons: bool,
    pub(super) tokens: usize,
    pub(super) revocations: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) warning: Option<String>,
    #[serde(skip)]
    first_refusal: Option<String>,
    /// What the backup itself lacks.
    #[serde(skip)]
    gaps: Vec<String>,
}

impl Restored {
    pub(super) fn of(backup: &ClusterBackup, damage: Option<String>) -> Self {
        let gaps = backup.manifest.gaps().map(|gaps| format!("the backup is incomplete: {gaps}"));
        let damage = damage.map(|damage| format!("parts of the backup were left out:\n  {damage}"));
        let gaps = gaps.into_iter().chain(damage).collect();
        Self { folder: backup.path.display().to_string(), gaps, ..Self::default() }
    }

    pub(super) fn add(&mut self, part: &StoredFile, result: ImportBody) {
        self.stored += result.stored;
        self.unchanged += result.unchanged;
        self.older += result.older;
        self.expired += result.expired;
        self.refused += result.refused;
        self.lacks_reasons |= result.older > 0 && result.left_out.is_none();
        let LeftOutKeys { changed, deleted, purged } = result.left_out.unwrap_or_default();
        self.left_out.changed.append(changed);
        self.left_out.deleted.append(deleted);
        self.left_out.purged.append(purged);
        let first = result.problems.into_iter().next();
        let first = first.map(|one| {
            format!("{:?} in {}: {}", one.key.unwrap_or_default(), part.file, one.detail)
        });
        self.first_refusal = self.first_refusal.take().or(first);
    }

    /// Counts the lines that a comparison has kept from the import.
    pub(super) fn add_unsent(&mut self, differences: Differences, overwrites: bool) {
        self.unchanged += differences.same;
        if !overwrites {
            self.older += differences.different.count;
            self.left_out.changed.append(differences.different);
        }
    }

    pub(super) fn warn(&mut self, text: &str) {
        self.warning = Some(self.warning.take().map_or(String::new(), |first| first + "\n") + text);
    }

    pub(super) fn lacks_nothing(&self) -> bool {
        let LeftOutKeys { changed, deleted, purged } = &self.left_out;
        self.refused + changed.count + deleted.count + purged.count == 0 && !self.lacks_reasons
    }

    /// Fails if keys are missing. What clients did after the backup counts, unless the person has
    /// named the keys to bring back.
    pub(super) fn verdict(self, are_keys_named: bool) -> Result<(), CliError> {
        let (mut failures, LeftOutKeys { deleted, purged, .. }) = (self.gaps, self.left_out);
        if let Some(first) = self.first_refusal {
            failures.push(format!(
                "the cluster refused {}. The first one is {first}",
                counted(self.refused, "key")
            ));
        }
        let missing = purged.count + if are_keys_named { deleted.count } else { 0 };
        if missing > 0 {
            failures.push(format!(
                "the cluster still lacks {}. Run the command again with --missing. That also brings \
                 back the keys that clients have deleted, so you may want a --prefix",
                counted(missing, "key")
            ));
        }
        if failures.is_empty() { Ok(()) } else { Err(CliError::Failed(failures.join("\n  "))) }
    }

    pub(super) fn summary(&self) -> String {
        let counts = [self.stored, self.unchanged, self.older, self.expired, self.refused];
        let header = ["STORED", "UNCHANGED", "OLDER", "EXPIRED", "REFUSED"];
        let mut text = output::rows(&header, &[counts.map(|count| count.to_string()).to_vec()]);
        let reasons = [
            (&self.left_out.changed, "with a newer value, such as a counter that began anew"),
            (&self.left_out.deleted, "deleted after the backup"),
            (&self.left_out.purged, "that may or may not have been deleted"),
        ];
        for (keys, why) in reasons.iter().filter(|(keys, _)| keys.count > 0) {
            text += &format!("\nLeft out {} {why}: {}", counted(keys.count, "key"), keys.names());
        }
        if reasons.iter().any(|(keys, _)| keys.count > 0) {
            text += "\n--dry-run lists all keys that differ from the backup. --prefix with --overwrite sets some back.";
        }
        if self.parts_skipped > 0 {
            text +=
                &format!("\nAn earlier run had restored {}.", counted(self.parts_skipped, "part"));
        }
        if self.tokens + self.revocations > 0 {
            text += &format!(
                "\nRestored {} and {}. Revoke again the tokens that were revoked after the backup.",
                counted(self.tokens, "access token"),
                counted(self.revocations, "revocation")
            );
        }
        self.warning.iter().fold(text, |text, warning| format!("{text}\n{warning}"))
    }
}
