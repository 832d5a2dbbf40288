//! The check of a cluster's backup: for `a3 backup --verify`, before a restore, and before `--keep`
//! deletes an older one. It has one part in memory at a time.

use std::path::Path;

use a3_types::text::counted;
use serde_json::json;

use super::directory::{ClusterBackup, Manifest, TOKENS};
use crate::cli::CliError;
use crate::cli::output::transfer::TransferProgressLine;
use crate::cli::output::{self, Output};

/// The names of the damaged files of a backup, each with the reason.
pub(super) struct Damage(Vec<(String, CliError)>);

impl Damage {
    pub(super) fn of(backup: &ClusterBackup) -> Self {
        let ClusterBackup { path, manifest } = backup;
        let mut progress = TransferProgressLine::new("checked").with_total(Some(manifest.bytes()));
        let (mut damaged, mut bytes, mut keys) = (Vec::new(), 0_u64, 0);
        for stored in manifest.parts.iter().chain(&manifest.tokens) {
            match backup.read(stored) {
                Ok(_) if stored.file == TOKENS => {}
                // The last line of a part has its counts.
                Ok(lines) => {
                    keys += lines.split_inclusive(|byte| *byte == b'\n').skip(1).count() as u64
                }
                Err(error) => damaged.push((stored.file.clone(), error)),
            }
            bytes = bytes.saturating_add(stored.bytes);
            progress.show(bytes);
        }
        progress.clear();
        // The manifest has no checksum, but it must fit the files.
        let lacks_tokens =
            manifest.finished && manifest.tokens.is_none() && path.join(TOKENS).exists();
        if lacks_tokens
            || damaged.is_empty() && keys != manifest.keys.saturating_add(manifest.damaged)
        {
            damaged.push((
                String::new(),
                CliError::of_file(path, "its manifest does not fit its files"),
            ));
        }
        Self(damaged)
    }

    /// Returns `None` if the backup is intact.
    pub(super) fn text(&self) -> Option<String> {
        self.0.iter().map(|(_, why)| why.to_string()).reduce(|all, why| all + "\n  " + &why)
    }

    pub(super) fn remove_from(&self, manifest: &mut Manifest) {
        for (file, _) in &self.0 {
            manifest.parts.retain(|part| part.file != *file);
            manifest.tokens.take_if(|tokens| tokens.file == *file);
        }
    }
}

/// Checks the backup at a path, or all in that folder. Fails if one is damaged, or if the last one
/// is incomplete.
pub(super) fn run(path: &Path, output: Output) -> Result<(), CliError> {
    let (all, unreadable) = match ClusterBackup::open(path)? {
        Some(backup) => (vec![backup], Vec::new()),
        None => ClusterBackup::all_in(path)?,
    };
    let mut failures: Vec<String> = unreadable.iter().map(|(_, why)| why.to_string()).collect();
    // The first one may be in progress.
    failures.extend(
        match all.iter().take(2).find(|backup| backup.manifest.finished).or(all.first()) {
            Some(last) => last
                .manifest
                .gaps()
                .map(|gaps| format!("{} is incomplete: {gaps}", last.path.display())),
            None => Some(format!("{} has no backup of a cluster", path.display())),
        },
    );
    let mut backups = Vec::new();
    for backup in &all {
        let (folder, keys, damage) =
            (backup.path.display().to_string(), backup.manifest.keys, Damage::of(backup).text());
        let state = match (&damage, backup.manifest.gaps()) {
            (Some(_), _) => "damaged",
            (None, Some(_)) => "incomplete",
            (None, None) => "intact",
        };
        if !output.is_json() {
            output::verbatim(&format!("{folder}: {}, {state}", counted(keys, "key")))?;
        }
        backups.push(json!({ "folder": folder, "keys": keys, "state": state }));
        failures.extend(damage);
    }
    if output.is_json() {
        output::json(&json!({ "backups": backups }))?;
    }
    if failures.is_empty() { Ok(()) } else { Err(CliError::Failed(failures.join("\n  "))) }
}
