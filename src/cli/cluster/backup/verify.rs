//! Verifies a cluster backup, one part at a time. This runs for `a3 backup --verify`, before a
//! restore, and before `--keep` deletes older backups.

use std::path::Path;

use a3_types::text::pluralize;
use serde_json::json;

use super::directory::{ClusterBackup, Manifest, TOKENS_FILE};
use crate::toolkit::CliError;
use crate::toolkit::output::progress::ProgressLine;
use crate::toolkit::output::{self, Output};

/// The damaged files in a backup, as pairs of file name and error.
pub(super) struct DamagedFiles(Vec<(String, CliError)>);

impl DamagedFiles {
    /// Reads every file in the backup and checks it against the manifest.
    pub(super) fn scan(backup: &ClusterBackup) -> Self {
        let ClusterBackup { path, manifest } = backup;
        let progress = ProgressLine::bytes("checked", Some(manifest.total_bytes()));

        let mut damaged = Vec::new();
        let mut bytes = 0_u64;
        let mut keys = 0;
        for stored in manifest.parts.iter().chain(&manifest.tokens) {
            match backup.open_file(stored) {
                Ok(_) if stored.file == TOKENS_FILE => {}
                // Every line is a key, except for one summary line per part.
                Ok(part) => keys += part.line_count.saturating_sub(1),
                Err(error) => damaged.push((stored.file.clone(), error)),
            }
            bytes = bytes.saturating_add(stored.bytes);
            progress.set_position(bytes);
        }
        progress.finish_and_clear();

        // The manifest has no checksum of its own, but it must be consistent with the files.
        let has_unlisted_tokens =
            manifest.finished && manifest.tokens.is_none() && path.join(TOKENS_FILE).exists();
        let has_wrong_count =
            damaged.is_empty() && keys != manifest.keys.saturating_add(manifest.damaged);
        if has_unlisted_tokens || has_wrong_count {
            let error = CliError::for_path(path, "the manifest does not match the backup's files");
            damaged.push((String::new(), error));
        }

        Self(damaged)
    }

    /// Describes the damage, one file per line. Returns `None` if the backup is intact.
    pub(super) fn describe(&self) -> Option<String> {
        let errors: Vec<String> = self.0.iter().map(|(_, error)| error.to_string()).collect();
        (!errors.is_empty()).then(|| errors.join("\n  "))
    }

    pub(super) fn remove_from(&self, manifest: &mut Manifest) {
        for (file, _) in &self.0 {
            manifest.parts.retain(|part| part.file != *file);
            manifest.tokens.take_if(|tokens| tokens.file == *file);
        }
    }
}

/// Verifies the backup at `path`, or every backup in that directory. Fails if any of them is
/// damaged, or if the latest one is incomplete.
pub(super) fn run(path: &Path, output: Output) -> Result<(), CliError> {
    let (backups, unreadable) = match ClusterBackup::open(path)? {
        Some(backup) => (vec![backup], Vec::new()),
        None => ClusterBackup::list_directory(path)?,
    };
    let mut failures: Vec<String> =
        unreadable.iter().map(|(_, reason)| reason.to_string()).collect();

    // The newest backup may still be in progress. If so, check the previous one for completeness.
    let latest = backups.iter().take(2).find(|backup| backup.manifest.finished).or(backups.first());
    if let Some(latest) = latest {
        if let Some(gaps) = latest.manifest.describe_gaps() {
            failures.push(format!("{} is incomplete: {gaps}", latest.path.display()));
        }
    } else {
        failures.push(format!("no cluster backup found in {}", path.display()));
    }

    let mut results = Vec::new();
    for backup in &backups {
        let dir = backup.path.display().to_string();
        let keys = backup.manifest.keys;
        let damage = DamagedFiles::scan(backup).describe();
        let state = match (&damage, backup.manifest.describe_gaps()) {
            (Some(_), _) => "damaged",
            (None, Some(_)) => "incomplete",
            (None, None) => "intact",
        };

        if !output.is_json() {
            output::print_verbatim(&format!("{dir}: {}, {state}", pluralize(keys, "key")))?;
        }
        results.push(json!({ "folder": dir, "keys": keys, "state": state }));
        failures.extend(damage);
    }

    if output.is_json() {
        output::print_json(&json!({ "backups": results }))?;
    }
    if failures.is_empty() { Ok(()) } else { Err(CliError::Failed(failures.join("\n  "))) }
}
