//! The on-disk layout of cluster backups.
//!
//! ```text
//! 20261129T141334000Z/     one backup, named after its start time
//!   manifest.json          what the backup covers, and the checksums of its files
//!   keys-000001.ndjson     one part of an export
//!   tokens.json            the response to GET /tokens
//! ```
//!
//! Invariants:
//! - The manifest lists only files that are complete and synced to disk.
//! - The backups that were written to one directory are ordered correctly, whatever the clock said,
//!   because each one records the existing backups that its own date would fail to follow.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use a3_storage::sync_directory;
use a3_types::Slot;
use a3_types::text::pluralize;
use serde::{Deserialize, Serialize};

use super::files::{NewFile, StoredFile, VerifiedFile};
use crate::rest::date;
use crate::toolkit::CliError;
use crate::toolkit::output::part_file::write_error;

const MANIFEST_FILE: &str = "manifest.json";
pub(super) const TOKENS_FILE: &str = "tokens.json";
const FORMAT_VERSION: u32 = 1;
/// How far the clocks of the machines that take and restore backups may differ.
const CLOCK_TOLERANCE_MS: u64 = 60_000;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Manifest {
    format: u32,
    pub(super) cluster_id: String,
    pub(super) started_ms: u64,
    pub(super) updated_ms: u64,
    /// The start times of the backups that were already in the directory, although they are dated
    /// later than this one. It is empty unless a clock was wrong.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    taken_after_ms: Vec<u64>,
    /// Whether the backup has reached the last key.
    pub(super) finished: bool,
    /// The cursor of the next part.
    pub(super) next: Option<String>,
    /// Whether the backup is finished, covers every slot, and contains no damaged keys.
    pub(super) complete: bool,
    /// The slots that lost their quorum during the backup. Some of their keys may be missing.
    pub(super) missing_slots: Vec<String>,
    /// False if a fallback stood in for an unreachable home replica during the backup.
    pub(super) strict: bool,
    /// Whether the backup contains every write that a majority acknowledged, despite relying on
    /// fallbacks. Present only if `strict` is false, and false only in backups of old releases.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) covered: Option<bool>,
    pub(super) keys: u64,
    /// The number of keys that had no intact copy.
    pub(super) damaged: u64,
    pub(super) parts: Vec<StoredFile>,
    pub(super) tokens: Option<StoredFile>,
    /// The ID of the CA that signed the tokens, if the CLI had access to the CA file.
    pub(super) ca: Option<String>,
}

impl Manifest {
    /// Describes why the backup is incomplete. Returns `None` if it is complete.
    pub(super) fn describe_gaps(&self) -> Option<String> {
        let mut gaps = Vec::new();
        if !self.finished {
            gaps.push("it was interrupted".to_owned());
        }
        if !self.missing_slots.is_empty() {
            let slots = self.missing_slots.len();
            gaps.push(format!("{slots} of {} slots had no quorum", Slot::COUNT));
        }
        if !self.covers_acknowledged_writes() {
            gaps.push("some writes may exist only on members that were down".to_owned());
        }
        if self.damaged > 0 {
            gaps.push(format!("it lacks {}", pluralize(self.damaged, "damaged key")));
        }

        (!gaps.is_empty()).then(|| gaps.join("; "))
    }

    /// Whether the backup read from enough replicas to see every write that a majority
    /// acknowledged.
    pub(super) fn covers_acknowledged_writes(&self) -> bool {
        self.covered.unwrap_or(self.strict)
    }

    /// Whether the backup is dated in the future, so that either its clock or ours is wrong.
    pub(super) fn is_dated_after(&self, now_ms: u64) -> bool {
        self.started_ms > now_ms.saturating_add(CLOCK_TOLERANCE_MS)
    }

    pub(super) fn total_bytes(&self) -> u64 {
        self.parts.iter().fold(0, |sum, part| sum.saturating_add(part.bytes))
    }

    /// Returns the name of the backup's directory, such as `20261129T141334000Z`.
    pub(super) fn directory_name(&self) -> String {
        date::for_file_name(self.started_ms)
    }
}

pub(super) fn part_name(number: usize) -> String {
    format!("keys-{number:06}.ndjson")
}

/// Returns a directory's name if it is a timestamp in the format of [`Manifest::directory_name`].
pub(super) fn timestamped_dir_name(path: &Path) -> Option<&str> {
    let name = path.file_name()?.to_str()?;
    let pattern = name.replace(|c: char| c.is_ascii_digit(), "0");
    (pattern == "00000000T000000000Z").then_some(name)
}

/// The path of a backup that cannot be read, and the error that explains why.
pub(super) type UnreadableBackup = (PathBuf, CliError);

/// One backup of a cluster.
#[derive(Clone, Debug)]
pub(super) struct ClusterBackup {
    pub(super) path: PathBuf,
    pub(super) manifest: Manifest,
}

impl ClusterBackup {
    /// Creates an empty backup in a new subdirectory of `dir`.
    pub(super) fn create(dir: &Path, cluster_id: String, now_ms: u64) -> Result<Self, CliError> {
        let (existing, _) = Self::list_directory(dir)?;
        let start_times = existing.iter().map(|backup| backup.manifest.started_ms);
        let manifest = Manifest {
            format: FORMAT_VERSION,
            cluster_id,
            started_ms: now_ms,
            taken_after_ms: start_times.filter(|started_ms| *started_ms > now_ms).collect(),
            strict: true,
            ..Manifest::default()
        };

        let path = dir.join(manifest.directory_name());
        DirBuilder::new().mode(0o700).create(&path).map_err(|e| write_error(&path, &e))?;
        sync_directory(dir).map_err(|e| write_error(&path, &e))?;

        let mut backup = Self { path, manifest };
        backup.save(now_ms)?;
        Ok(backup)
    }

    /// Reads the manifest of the backup at `path`. Returns `None` if the path is not a backup.
    pub(super) fn open(path: &Path) -> Result<Option<Self>, CliError> {
        if !path.is_dir() {
            return Ok(None);
        }

        let file = path.join(MANIFEST_FILE);
        let manifest_error = |reason: String| CliError::for_path(&file, reason);
        if !file.try_exists().map_err(|e| manifest_error(e.to_string()))? {
            let is_backup =
                timestamped_dir_name(path).is_some() || path.join(part_name(1)).exists();
            let reason = "the file is missing, so this backup cannot be verified; a3 import can \
                          still read its .ndjson files";
            return if is_backup { Err(manifest_error(reason.into())) } else { Ok(None) };
        }

        let text = fs::read(&file).map_err(|e| manifest_error(e.to_string()))?;
        let manifest: Manifest = serde_json::from_slice(&text)
            .map_err(|e| manifest_error(format!("not a valid backup manifest: {e}")))?;

        if manifest.format != FORMAT_VERSION {
            return Err(manifest_error(
                "this backup was written by a newer a3; upgrade to read it".into(),
            ));
        }
        if timestamped_dir_name(path).is_some_and(|name| name != manifest.directory_name()) {
            return Err(manifest_error("the start time does not match the directory name".into()));
        }

        Ok(Some(Self { path: path.to_owned(), manifest }))
    }

    /// Returns the backups in `dir`, newest first, and a separate list of the unreadable ones.
    pub(super) fn list_directory(
        dir: &Path,
    ) -> Result<(Vec<Self>, Vec<UnreadableBackup>), CliError> {
        let entries = fs::read_dir(dir).map_err(|e| CliError::for_path(dir, e))?;

        let mut backups = Vec::new();
        let mut errors = Vec::new();
        // A mount point may contain `lost+found`, which only root can read.
        for entry in entries.flatten().filter(|entry| entry.file_name() != "lost+found") {
            match Self::open(&entry.path()) {
                Ok(backup) => backups.extend(backup),
                Err(error) => errors.push((entry.path(), error)),
            }
        }

        Ok((newest_first(backups), errors))
    }

    /// Whether a backup of this cluster may delete this one. It never deletes one that the user has
    /// renamed, or one of another cluster, which this cluster may be about to be restored from.
    pub(super) fn is_managed_for(&self, cluster_id: &str) -> bool {
        self.manifest.cluster_id == cluster_id
            && self.path.ends_with(self.manifest.directory_name())
    }

    pub(super) fn save(&mut self, now_ms: u64) -> Result<(), CliError> {
        self.manifest.updated_ms = now_ms;
        self.manifest.complete = self.manifest.describe_gaps().is_none();

        // Serialization cannot fail, because a manifest contains only strings, numbers and lists.
        let text = serde_json::to_string_pretty(&self.manifest).unwrap_or_default() + "\n";
        self.write(MANIFEST_FILE.to_owned(), text.as_bytes()).map(drop)
    }

    pub(super) fn write(&self, file: String, bytes: &[u8]) -> Result<StoredFile, CliError> {
        let mut new_file = NewFile::create(&self.path, file)?;
        new_file.write(bytes)?;
        new_file.finish()
    }

    /// Opens a file and verifies it against the manifest.
    pub(super) fn open_file(&self, stored: &StoredFile) -> Result<VerifiedFile, CliError> {
        VerifiedFile::open(&self.path, stored)
    }
}

/// Sorts backups by date, except that none comes before a backup that was taken after it.
fn newest_first(mut backups: Vec<ClusterBackup>) -> Vec<ClusterBackup> {
    backups.sort_by_key(|backup| std::cmp::Reverse(backup.manifest.started_ms));

    let mut sorted = Vec::new();
    while !backups.is_empty() {
        let superseded: BTreeSet<&u64> =
            backups.iter().flat_map(|backup| &backup.manifest.taken_after_ms).collect();
        let newest =
            backups.iter().position(|backup| !superseded.contains(&backup.manifest.started_ms));
        // Only an edited manifest can leave no candidate.
        sorted.push(backups.remove(newest.unwrap_or(0)));
    }
    sorted
}

/// Selects the backups to delete from `backups`, which must be sorted newest first.
///
/// The cluster's latest `keep` complete backups are kept, along with up to `keep` incomplete ones
/// that are newer than all of them. Only backups for which `counts` is true use up these limits.
pub(super) fn backups_to_prune<'a>(
    backups: &'a [ClusterBackup],
    cluster_id: &str,
    keep: usize,
    mut counts: impl FnMut(&ClusterBackup) -> bool,
) -> Vec<&'a ClusterBackup> {
    let mut to_delete = Vec::new();
    let mut complete_kept = 0;
    let mut incomplete_kept = 0;

    for backup in backups.iter().filter(|backup| backup.is_managed_for(cluster_id)) {
        let manifest = &backup.manifest;
        let is_superseded = !manifest.complete && complete_kept > 0;
        let kept = if manifest.complete { &mut complete_kept } else { &mut incomplete_kept };
        if *kept >= keep || is_superseded {
            to_delete.push(backup);
        } else if counts(backup) {
            *kept += 1;
        }
    }

    to_delete
}

/// Selects the backup to restore from `backups`, which must be sorted newest first.
///
/// # Errors
/// Fails if there is no complete backup, or if the user has to choose, because there are several
/// clusters or the dates cannot be trusted.
pub(super) fn latest_complete(
    backups: &[ClusterBackup],
    now_ms: u64,
) -> Result<&ClusterBackup, String> {
    let complete = || backups.iter().filter(|backup| backup.manifest.complete);

    // Prefer backups that contain keys. A scheduled job may have backed up the new, empty cluster
    // before it was restored.
    let mut latest_per_cluster: Vec<_> =
        complete().filter(|backup| backup.manifest.keys > 0).collect();
    let mut clusters = BTreeSet::new();
    latest_per_cluster.retain(|backup| clusters.insert(&backup.manifest.cluster_id));

    if latest_per_cluster.len() > 1 {
        let lines = list_candidates(latest_per_cluster);
        return Err(format!("found backups of several clusters; specify one of these:{lines}"));
    }

    let latest = latest_per_cluster.pop().or_else(|| complete().next()).ok_or(match backups {
        [] => "no cluster backup found; create one with a3 backup --cluster",
        _ => "no complete backup found; to restore an incomplete one, specify its directory",
    })?;

    // Any backup that is dated in the future may be the latest, and so may the first one that is not.
    let same_cluster =
        || complete().filter(|backup| backup.manifest.cluster_id == latest.manifest.cluster_id);
    let is_in_future = |backup: &&ClusterBackup| backup.manifest.is_dated_after(now_ms);
    if is_in_future(&latest) && same_cluster().count() > 1 {
        let latest_in_past = same_cluster().find(|backup| !is_in_future(backup));
        let lines = list_candidates(same_cluster().filter(is_in_future).chain(latest_in_past));
        return Err(format!(
            "a backup is dated in the future, so its clock or this machine's is wrong, and the \
             latest backup is unknown; specify one of these:{lines}"
        ));
    }
    Ok(latest)
}

fn list_candidates<'a>(backups: impl IntoIterator<Item = &'a ClusterBackup>) -> String {
    let line = |ClusterBackup { path, manifest }: &ClusterBackup| {
        format!("\n  {}: {}", path.display(), pluralize(manifest.keys, "key"))
    };
    backups.into_iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds backups from `(cluster, complete, keys)` tuples, newest first.
    fn make_backups(specs: &[(&str, bool, u64)]) -> Vec<ClusterBackup> {
        let backup = |(&(cluster, complete, keys), age): (&(&str, bool, u64), u64)| {
            let cluster_id = cluster.to_owned();
            let started_ms = 100 - age;
            let manifest =
                Manifest { cluster_id, started_ms, complete, keys, ..Manifest::default() };
            ClusterBackup { path: manifest.directory_name().into(), manifest }
        };
        specs.iter().zip(0..).map(backup).collect()
    }

    fn age(backup: &ClusterBackup) -> u64 {
        100 - backup.manifest.started_ms
    }

    #[test]
    fn only_complete_backups_of_the_same_cluster_count_toward_retention() {
        let complete = ("a", true, 1);
        let partial = ("a", false, 1);
        let other = ("b", true, 1);
        let mut backups = make_backups(&[
            partial, partial, partial, complete, partial, other, complete, complete, complete,
        ]);
        backups[8].path = "before-the-upgrade".into();

        let deleted = |damaged| {
            backups_to_prune(&backups, "a", 2, |backup| age(backup) != damaged)
                .into_iter()
                .map(age)
                .collect::<Vec<_>>()
        };
        assert_eq!([deleted(7), deleted(6)], [vec![2, 4, 7], vec![2, 4]]);
    }

    #[test]
    fn restore_takes_the_last_complete_backup_unless_several_clusters_have_keys() {
        let chosen =
            |specs: &[(&str, bool, u64)]| latest_complete(&make_backups(specs), 100).map(age);
        assert_eq!(chosen(&[("new", true, 0), ("old", false, 9), ("old", true, 9)]), Ok(2));
        assert_eq!(chosen(&[("new", true, 1), ("new", true, 9)]), Ok(0));
        assert!(chosen(&[("new", true, 1), ("old", true, 9)]).unwrap_err().contains("specify one"));
        assert!(chosen(&[("old", false, 9)]).unwrap_err().contains("no complete backup"));
    }

    #[test]
    fn backups_are_listed_in_the_order_of_their_creation_whatever_the_clock_said() {
        let dir = tempfile::tempdir().unwrap();
        let clock = [31, 62, 33, 64, 5, 36, 7, 38, 63];

        for now_ms in clock {
            ClusterBackup::create(dir.path(), "a".into(), now_ms).unwrap();
        }

        let (backups, _) = ClusterBackup::list_directory(dir.path()).unwrap();
        let oldest_first = backups.iter().rev().map(|backup| backup.manifest.started_ms);
        assert_eq!(oldest_first.collect::<Vec<_>>(), clock);
    }

    #[test]
    fn new_backup_is_named_after_its_start_and_is_incomplete() {
        let dir = tempfile::tempdir().unwrap();
        let backup = ClusterBackup::create(dir.path(), "a".into(), 1_700_000_000_123).unwrap();
        assert!(backup.path.ends_with("20231114T221320123Z"));
        assert!(!backup.manifest.complete);
    }
}
