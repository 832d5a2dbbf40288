//! Tracks what a restore wrote and what it skipped, and decides whether it succeeded.

use a3_types::text::pluralize;
use serde::Serialize;

use super::compare::Differences;
use super::directory::ClusterBackup;
use super::files::StoredFile;
use crate::rest::problem::{ImportBody, LeftOutKeys};
use crate::toolkit::CliError;
use crate::toolkit::output;

/// The results of a restore. `--output json` serializes this struct directly.
#[derive(Debug, Default, Serialize)]
pub(super) struct RestoreReport {
    folder: String,
    /// The number of parts that an earlier, interrupted run had already restored.
    pub(super) parts_skipped: usize,
    stored: u64,
    unchanged: u64,
    older: u64,
    expired: u64,
    refused: u64,
    pub(super) left_out: LeftOutKeys,
    pub(super) tokens: usize,
    pub(super) revocations: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) warning: Option<String>,
    #[serde(skip)]
    first_refusal: Option<String>,
    /// Descriptions of what is missing from the backup itself.
    #[serde(skip)]
    backup_gaps: Vec<String>,
}

impl RestoreReport {
    pub(super) fn new(backup: &ClusterBackup, damage: Option<String>) -> Self {
        let gaps =
            backup.manifest.describe_gaps().map(|gaps| format!("the backup is incomplete: {gaps}"));
        let damage = damage.map(|damage| format!("parts of the backup were skipped:\n  {damage}"));
        let gaps = gaps.into_iter().chain(damage).collect();
        Self { folder: backup.path.display().to_string(), backup_gaps: gaps, ..Self::default() }
    }

    pub(super) fn add(&mut self, part: &StoredFile, result: ImportBody) {
        self.stored += result.stored;
        self.unchanged += result.unchanged;
        self.older += result.older;
        self.expired += result.expired;
        self.refused += result.refused;

        let LeftOutKeys { changed, deleted, purged } = result.left_out.unwrap_or_default();
        self.left_out.changed.append(changed);
        self.left_out.deleted.append(deleted);
        self.left_out.purged.append(purged);

        if self.first_refusal.is_none()
            && let Some(problem) = result.problems.into_iter().next()
        {
            let key = problem.key.unwrap_or_default();
            self.first_refusal = Some(format!("{key:?} in {}: {}", part.file, problem.detail));
        }
    }

    /// Counts the records that did not need to be restored: those that already match the cluster
    /// and, unless `overwrites` is set, those whose key now has a different value.
    pub(super) fn count_unsent_records(&mut self, differences: Differences, overwrites: bool) {
        self.unchanged += differences.same;
        if !overwrites {
            self.older += differences.different.count;
            self.left_out.changed.append(differences.different);
        }
    }

    pub(super) fn warn(&mut self, text: &str) {
        self.warning = Some(match self.warning.take() {
            Some(earlier) => format!("{earlier}\n{text}"),
            None => text.to_owned(),
        });
    }

    pub(super) fn has_no_skipped_keys(&self) -> bool {
        let LeftOutKeys { changed, deleted, purged } = &self.left_out;
        self.refused + changed.count + deleted.count + purged.count == 0
    }

    /// Fails if keys are still missing. Keys that clients deleted after the backup count as missing
    /// only if the user explicitly asked for them with `--prefix`.
    pub(super) fn into_result(self, has_prefixes: bool) -> Result<(), CliError> {
        let mut failures = self.backup_gaps;
        if let Some(first) = self.first_refusal {
            failures.push(format!(
                "the cluster refused {}. The first was {first}",
                pluralize(self.refused, "key")
            ));
        }

        let LeftOutKeys { deleted, purged, .. } = self.left_out;
        let missing = purged.count + if has_prefixes { deleted.count } else { 0 };
        if missing > 0 {
            failures.push(format!(
                "the cluster is still missing {}. Run the command again with --missing. This \
                 option also restores keys that clients have deleted, so consider adding \
                 --prefix",
                pluralize(missing, "key")
            ));
        }

        if failures.is_empty() { Ok(()) } else { Err(CliError::Failed(failures.join("\n  "))) }
    }

    pub(super) fn summary(&self) -> String {
        let counts = [self.stored, self.unchanged, self.older, self.expired, self.refused];
        let header = ["STORED", "UNCHANGED", "OLDER", "EXPIRED", "REFUSED"];
        let mut text =
            output::render_rows(&header, &[counts.map(|count| count.to_string()).to_vec()]);

        let reasons = [
            (&self.left_out.changed, "with a newer value, such as a counter that was reset"),
            (&self.left_out.deleted, "deleted after the backup"),
            (&self.left_out.purged, "that may or may not have been deleted"),
        ];
        for (keys, reason) in reasons.iter().filter(|(keys, _)| keys.count > 0) {
            text += &format!(
                "\nLeft out {} {reason}: {}",
                pluralize(keys.count, "key"),
                keys.format_sample()
            );
        }
        if reasons.iter().any(|(keys, _)| keys.count > 0) {
            text += "\n--dry-run lists all keys that differ from the backup.";
        }
        // The option that cannot replace a newer value comes first.
        if self.left_out.deleted.count + self.left_out.purged.count > 0 {
            text += "\nTo bring back deleted keys, add --missing, and --prefix to choose which.";
        }
        if self.left_out.changed.count > 0 {
            text += "\nTo roll back newer values, use --prefix with --overwrite.";
        }

        if self.parts_skipped > 0 {
            text += &format!(
                "\nAn earlier run already restored {}.",
                pluralize(self.parts_skipped, "part")
            );
        }
        if self.tokens + self.revocations > 0 {
            text += &format!(
                "\nRestored {} and {}. Any tokens that were revoked after the backup must be \
                 revoked again.",
                pluralize(self.tokens, "access token"),
                pluralize(self.revocations, "revocation")
            );
        }
        if let Some(warning) = &self.warning {
            text += &format!("\n{warning}");
        }

        text
    }
}
