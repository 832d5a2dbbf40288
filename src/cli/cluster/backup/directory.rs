//! The backups of clusters in a folder.
//!
//! ```text
//! 20261129T141334000Z/     one backup, named by its start
//!   manifest.json          what the backup has and lacks, and the checksums of its files
//!   keys-000001.ndjson     a part of an export
//!   tokens.json            the response to GET /tokens
//! ```
//!
//! Invariant: the manifest names only files that are complete and on disk.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use a3_storage::sync_directory;
use a3_types::Slot;
use a3_types::text::counted;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use time::UtcDateTime;

use super::{hex, plain};
use crate::cli::CliError;
use crate::cli::output::part_file::{PartFile, cannot};

const MANIFEST: &str = "manifest.json";
pub(super) const TOKENS: &str = "tokens.json";
const FORMAT: u32 = 1;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Manifest {
    format: u32,
    pub(super) cluster_id: String,
    pub(super) started_ms: u64,
    pub(super) updated_ms: u64,
    /// Whether the backup has reached the last key. Otherwise it continues at `next`.
    pub(super) finished: bool,
    pub(super) next: Option<String>,
    /// Whether it is finished, covers every slot, and has every value.
    pub(super) complete: bool,
    /// The slots that had no quorum at some time. Some of their keys may be missing.
    pub(super) missing_slots: Vec<String>,
    /// False if a quorum relied on a fallback. Writes from that outage may then be missing.
    pub(super) strict: bool,
    /// Whether the backup still contains every strict write. Present only if `strict` is false.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) covered: Option<bool>,
    pub(super) keys: u64,
    /// The keys of which every copy was damaged.
    pub(super) damaged: u64,
    pub(super) parts: Vec<StoredFile>,
    pub(super) tokens: Option<StoredFile>,
    /// The id of the CA that the tokens need, if the command had its file.
    pub(super) ca: Option<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct StoredFile {
    pub(super) file: String,
    pub(super) bytes: u64,
    sha256: String,
}

impl Manifest {
    /// Returns what the backup lacks, as text for people.
    pub(super) fn gaps(&self) -> Option<String> {
        let slots = self.missing_slots.len();
        let gaps = [
            (!self.finished).then(|| "it was interrupted".to_owned()),
            (slots > 0).then(|| format!("{slots} of {} slots had no quorum", Slot::COUNT)),
            (!self.is_covered())
                .then(|| "some writes may be only on members that were down".to_owned()),
            (self.damaged > 0)
                .then(|| format!("it lacks {}", counted(self.damaged, "damaged key"))),
        ];
        gaps.into_iter().flatten().reduce(|all, gap| format!("{all}; {gap}"))
    }

    /// Whether the replicas that responded hold every strict write.
    pub(super) fn is_covered(&self) -> bool {
        self.covered.unwrap_or(self.strict)
    }

    /// Returns a warning if even a complete backup may lack writes. The members that it could not
    /// reach may have kept accepting them on the other side of a partition.
    pub(super) fn outage_warning(&self) -> Option<&'static str> {
        (!self.strict && self.is_covered()).then_some(
            "Some members were unreachable during the backup. Writes from that outage may be missing.",
        )
    }

    pub(super) fn bytes(&self) -> u64 {
        self.parts.iter().fold(0, |sum, part| sum.saturating_add(part.bytes))
    }

    pub(super) fn name(&self) -> String {
        let at = UtcDateTime::from_unix_timestamp((self.started_ms / 1000) as i64);
        let (at, ms) = (at.unwrap_or(UtcDateTime::MAX), self.started_ms % 1000);
        let (date, (hour, minute, second)) = (at.date().to_string().replace('-', ""), at.as_hms());
        format!("{date}T{hour:02}{minute:02}{second:02}{ms:03}Z")
    }
}

pub(super) fn part_name(number: usize) -> String {
    format!("keys-{number:06}.ndjson")
}

/// Returns the name of a folder, if it has the form of [`Manifest::name`].
pub(super) fn dated_name(path: &Path) -> Option<&str> {
    let name = path.file_name()?.to_str()?;
    (name.replace(|sign: char| sign.is_ascii_digit(), "0") == "00000000T000000000Z").then_some(name)
}

/// A backup without a usable manifest.
pub(super) type Unreadable = (PathBuf, CliError);

/// One backup of a cluster.
#[derive(Clone, Debug)]
pub(super) struct ClusterBackup {
    pub(super) path: PathBuf,
    pub(super) manifest: Manifest,
}

impl ClusterBackup {
    /// Creates an empty backup in a folder.
    pub(super) fn begin(folder: &Path, cluster_id: String, now_ms: u64) -> Result<Self, CliError> {
        let (format, started_ms, empty) = (FORMAT, now_ms, Manifest::default());
        let manifest = Manifest { format, cluster_id, started_ms, strict: true, ..empty };
        let path = folder.join(manifest.name());
        let created = DirBuilder::new().mode(0o700).create(&path);
        created.and_then(|()| sync_directory(folder)).map_err(|e| cannot(&path, &e))?;
        let mut backup = Self { path, manifest };
        backup.save(now_ms)?;
        Ok(backup)
    }

    /// Reads the backup at a path. `None` if the path is no backup.
    pub(super) fn open(path: &Path) -> Result<Option<Self>, CliError> {
        let file = path.join(MANIFEST);
        let failed = |why: String| CliError::of_file(&file, why);
        if !path.is_dir() {
            return Ok(None);
        }
        if !file.try_exists().map_err(|e| failed(e.to_string()))? {
            let is_backup = dated_name(path).is_some() || path.join(part_name(1)).exists();
            let why =
                "it is missing, so this backup cannot be checked; a3 import still reads its parts";
            return if is_backup { Err(failed(why.into())) } else { Ok(None) };
        }
        let text = fs::read(&file).map_err(|e| failed(e.to_string()))?;
        let manifest: Manifest = serde_json::from_slice(&text)
            .map_err(|e| failed(format!("it is no manifest of a backup: {e}")))?;
        if manifest.format != FORMAT {
            return Err(failed("a newer a3 has written this backup: use that one".into()));
        }
        if dated_name(path).is_some_and(|name| name != manifest.name()) {
            return Err(failed("its time is not that in the name of its folder".into()));
        }
        Ok(Some(Self { path: path.to_owned(), manifest }))
    }

    /// Returns the backups in a folder, the newest first, and the errors of those that cannot be
    /// read.
    pub(super) fn all_in(folder: &Path) -> Result<(Vec<Self>, Vec<Unreadable>), CliError> {
        let entries = fs::read_dir(folder).map_err(|e| CliError::of_file(folder, e))?;
        let (mut all, mut errors) = (Vec::new(), Vec::new());
        // Only root may enter this folder of a file system.
        for entry in entries.flatten().filter(|entry| entry.file_name() != "lost+found") {
            match Self::open(&entry.path()) {
                Ok(backup) => all.extend(backup),
                Err(error) => errors.push((entry.path(), error)),
            }
        }
        all.sort_by_key(|backup| std::cmp::Reverse(backup.manifest.started_ms));
        Ok((all, errors))
    }

    pub(super) fn save(&mut self, now_ms: u64) -> Result<(), CliError> {
        (self.manifest.updated_ms, self.manifest.complete) =
            (now_ms, self.manifest.gaps().is_none());
        // Strings, numbers and lists: serializing them to memory cannot fail.
        let text = serde_json::to_string_pretty(&self.manifest).unwrap_or_default() + "\n";
        self.write(MANIFEST.to_owned(), text.as_bytes()).map(drop)
    }

    pub(super) fn write(&self, file: String, bytes: &[u8]) -> Result<StoredFile, CliError> {
        let mut part = PartFile::begin(&self.path.join(&file))?;
        part.write(bytes)?;
        part.finish()?;
        let sha256 = hex(digest(&SHA256, bytes).as_ref());
        Ok(StoredFile { file, bytes: bytes.len() as u64, sha256 })
    }

    /// Returns the path of a file, if it exists with its length.
    fn find(&self, stored: &StoredFile) -> Result<PathBuf, CliError> {
        let name = plain(&stored.file);
        let name = name.ok_or_else(|| CliError::of_file(&self.path, "its manifest is damaged"))?;
        let path = self.path.join(name);
        match fs::metadata(&path).map_err(|e| CliError::of_file(&path, e))?.len() {
            bytes if bytes == stored.bytes => Ok(path),
            _ => Err(CliError::of_file(&path, "it is damaged: the manifest has another length")),
        }
    }

    /// Reads a file, and verifies it.
    pub(super) fn read(&self, stored: &StoredFile) -> Result<Vec<u8>, CliError> {
        let path = self.find(stored)?;
        let bytes = fs::read(&path).map_err(|e| CliError::of_file(&path, e))?;
        if hex(digest(&SHA256, &bytes).as_ref()) != stored.sha256 {
            return Err(CliError::of_file(
                &path,
                "it is damaged: the manifest has another SHA-256",
            ));
        }
        Ok(bytes)
    }
}

/// Returns the backups to delete, of those in `all`, the newest first. The last `keep` complete
/// ones of the cluster stay, and as many incomplete ones that are newer. So do backups that a
/// person has renamed, and those of other clusters: a new cluster must not delete what it is to
/// restore. A damaged backup displaces no other one.
pub(super) fn surplus<'a>(
    all: &'a [ClusterBackup],
    cluster_id: &str,
    keep: usize,
    mut is_intact: impl FnMut(&ClusterBackup) -> bool,
) -> Vec<&'a ClusterBackup> {
    let is_ours = |ClusterBackup { path, manifest }: &&ClusterBackup| {
        manifest.cluster_id == cluster_id && path.ends_with(manifest.name())
    };
    let (mut complete, mut incomplete) = (0, 0);
    let goes = |backup: &&ClusterBackup| {
        let is_outdated = !backup.manifest.complete && complete > 0;
        let count = if backup.manifest.complete { &mut complete } else { &mut incomplete };
        *count += usize::from(*count >= keep || is_outdated || is_intact(backup));
        *count > keep || is_outdated
    };
    all.iter().filter(is_ours).filter(goes).collect()
}

/// Returns the backup to restore, of those in `all`, the newest first.
///
/// # Errors
/// There is none, or a person has to choose.
pub(super) fn newest(all: &[ClusterBackup]) -> Result<&ClusterBackup, String> {
    let complete = || all.iter().filter(|backup| backup.manifest.complete);
    // A schedule may have backed up the new cluster before its restore.
    let mut last_of_each: Vec<_> = complete().filter(|backup| backup.manifest.keys > 0).collect();
    let mut clusters = BTreeSet::new();
    last_of_each.retain(|backup| clusters.insert(&backup.manifest.cluster_id));
    if last_of_each.len() > 1 {
        let line = |ClusterBackup { path, manifest }: &&ClusterBackup| {
            format!("\n  {}: {}", path.display(), counted(manifest.keys, "key"))
        };
        let lines: String = last_of_each.iter().map(line).collect();
        return Err(format!("it has backups of several clusters; name one of these:{lines}"));
    }
    let newest = last_of_each.pop().or_else(|| complete().next());
    Ok(newest.ok_or(match all {
        [] => "it has no backup of a cluster; a3 backup --cluster creates one",
        _ => "it has no complete backup; name the folder of an incomplete one to restore that",
    })?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns backups by their cluster, completeness and keys. The first one is the newest.
    fn backups(of: &[(&str, bool, u64)]) -> Vec<ClusterBackup> {
        let backup = |(&(cluster, complete, keys), age): (&(&str, bool, u64), u64)| {
            let (cluster_id, started_ms) = (cluster.to_owned(), 100 - age);
            let manifest =
                Manifest { cluster_id, started_ms, complete, keys, ..Manifest::default() };
            ClusterBackup { path: manifest.name().into(), manifest }
        };
        of.iter().zip(0..).map(backup).collect()
    }

    fn age(backup: &ClusterBackup) -> u64 {
        100 - backup.manifest.started_ms
    }

    #[test]
    fn only_complete_backups_of_the_same_cluster_displace_one() {
        let (whole, broken, other) = (("a", true, 1), ("a", false, 1), ("b", true, 1));
        let mut all = backups(&[broken, broken, broken, whole, broken, other, whole, whole, whole]);
        all[8].path = "before-the-upgrade".into();
        let deleted = |damaged| {
            surplus(&all, "a", 2, |backup| age(backup) != damaged)
                .into_iter()
                .map(age)
                .collect::<Vec<_>>()
        };
        assert_eq!([deleted(7), deleted(6)], [vec![2, 4, 7], vec![2, 4]]);
    }

    #[test]
    fn restore_takes_the_last_complete_backup_unless_several_clusters_have_keys() {
        let chosen = |of: &[(&str, bool, u64)]| newest(&backups(of)).map(age);
        assert_eq!(chosen(&[("new", true, 0), ("old", false, 9), ("old", true, 9)]), Ok(2));
        assert_eq!(chosen(&[("new", true, 1), ("new", true, 9)]), Ok(0));
        assert!(chosen(&[("new", true, 1), ("old", true, 9)]).unwrap_err().contains("name one"));
        assert!(chosen(&[("old", false, 9)]).unwrap_err().contains("no complete backup"));
    }

    #[test]
    fn changed_files_and_names_outside_the_backup_are_refused() {
        let folder = tempfile::tempdir().unwrap();
        let backup = ClusterBackup::begin(folder.path(), "a".into(), 1_700_000_000_123).unwrap();
        assert!(backup.path.ends_with("20231114T221320123Z") && !backup.manifest.complete);
        let stored = backup.write("keys".into(), b"one").unwrap();
        assert_eq!(backup.read(&stored).unwrap(), b"one");
        for (content, why) in [("two", "SHA-256"), ("four", "length")] {
            fs::write(backup.path.join("keys"), content).unwrap();
            assert!(backup.read(&stored).unwrap_err().to_string().contains(why));
        }
        let outside = StoredFile { file: "../keys".into(), ..stored };
        assert!(backup.read(&outside).unwrap_err().to_string().contains("manifest is damaged"));
    }
}
