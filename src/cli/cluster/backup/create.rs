//! `a3 backup --cluster`: saves all keys as a series of export files, called parts, and then saves
//! the access tokens.
//!
//! An interrupted backup is never resumed, because its parts lack the writes made since then.

use std::fs;
use std::num::NonZeroUsize;
use std::path::Path;
use std::time::Duration;

use a3_ports::Clock as _;
use a3_types::text::pluralize;
use a3_types::units::human_bytes;
use http_body_util::BodyExt as _;
use hyper::Method;
use hyper::header::HeaderMap;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::directory::{ClusterBackup, Manifest, TOKENS_FILE, backups_to_prune, part_name};
use super::files::NewFile;
use super::verify::DamagedFiles;
use super::{
    FRAME_TIMEOUT, MISSING_SLOTS_TIMEOUT, RETRY_INTERVAL, pin_cluster, start_members_advice,
    with_retries,
};
use crate::rest::records::{ErrorLine, ExportEndBody, ExportEndLine};
use crate::system::SystemClock;
use crate::toolkit::CliError;
use crate::toolkit::client::{
    Client, Host, RestResponse, credentials, download, fetch, next_frame_with_timeout, root_cause,
};
use crate::toolkit::output::part_file::{PartFile, write_error};
use crate::toolkit::output::{self, Output};

/// The last line of a part is shorter than this, whether it is a summary or an error.
const LAST_LINE_BYTES_MAX: usize = 64 * 1024;

pub(super) async fn run(
    dir: &Path,
    keep: Option<NonZeroUsize>,
    host: &Host,
    output: Output,
) -> Result<(), CliError> {
    CliError::check_new_directory(dir)?;

    let client = Client::new();
    let cluster = pin_cluster(&client, host).await?;
    if cluster.is_secured {
        // Only an administrator may read the tokens. Find out now, instead of after the last key.
        fetch_tokens(&client, host).await?;
    }

    fs::create_dir_all(dir).map_err(|e| write_error(dir, &e))?;
    // This file only serves as a lock that keeps other backups out of the directory.
    let _lock = PartFile::create(&dir.join("running"))?;

    delete_interrupted_backups(dir, &cluster.id)?;
    let mut backup = ClusterBackup::create(dir, cluster.id, SystemClock.wall_ms())?;
    while backup.manifest.parts.is_empty() || backup.manifest.next.is_some() {
        let (part, end) = next_part(&backup, host).await?;
        add_part(&mut backup, part, end)?;
        if !output.is_json() {
            output::print_note(&format!("saved {}", format_size(&backup.manifest)));
        }
    }

    // Save the tokens last, to include any that were revoked while the backup was running.
    if cluster.is_secured {
        let tokens = fetch_tokens(&client, host).await?;
        backup.manifest.tokens = Some(backup.write(TOKENS_FILE.to_owned(), &tokens.body)?);
        backup.manifest.ca = credentials::cluster_ca()?.map(|ca| ca.id().to_owned());
    }

    backup.manifest.finished = true;
    backup.save(SystemClock.wall_ms())?;

    if let Some(damage) = DamagedFiles::scan(&backup).describe() {
        return Err(CliError::Failed(format!(
            "the new backup is damaged, so no older backups were deleted:\n  {damage}"
        )));
    }
    if let Some(keep) = keep {
        prune_old_backups(dir, &backup, keep.get(), output)?;
    }

    print_report(&backup, output)?;
    let Some(gaps) = backup.manifest.describe_gaps() else {
        record_success(&client, host).await;
        return Ok(());
    };
    let health = fetch(&client, host, "/cluster/health").await.unwrap_or_default();
    Err(CliError::Failed(format!(
        "the backup is incomplete: {gaps}; {}",
        start_members_advice(&health)
    )))
}

async fn fetch_tokens(client: &Client, host: &Host) -> Result<RestResponse, CliError> {
    with_retries(host, async || client.get(host, "/tokens").await?.error_for_status()).await
}

/// Tells the cluster about the backup, so that it can warn if the next one is overdue. The backup
/// is good even if this fails.
async fn record_success(client: &Client, host: &Host) {
    let request = async || client.send_json(Method::POST, host, "/cluster/last-backup", None).await;
    if let Err(error) = with_retries(host, request).await {
        output::print_note(&format!(
            "a3: warning: the backup is complete, but the cluster could not be told, which needs \
             nodes of 0.14.0: {error}"
        ));
    }
}

/// Frees the space of the cluster's interrupted backups, without which this one might fail too.
fn delete_interrupted_backups(dir: &Path, cluster_id: &str) -> Result<(), CliError> {
    let (mut backups, _) = ClusterBackup::list_directory(dir)?;
    backups.retain(|backup| backup.is_managed_for(cluster_id));

    // Without a complete backup, the latest attempt may have the only copy of some keys.
    let has_complete = backups.iter().any(|backup| backup.manifest.complete);
    let interrupted = backups.iter().filter(|backup| !backup.manifest.finished);
    for backup in interrupted.skip(usize::from(!has_complete)) {
        fs::remove_dir_all(&backup.path).map_err(|e| CliError::for_path(&backup.path, e))?;
    }
    Ok(())
}

/// Deletes the cluster's older backups, retaining as many as `--keep` specifies.
fn prune_old_backups(
    dir: &Path,
    new: &ClusterBackup,
    keep: usize,
    output: Output,
) -> Result<(), CliError> {
    let (mut backups, _) = ClusterBackup::list_directory(dir)?;
    // Whatever the other manifests claim, the new backup comes first, so it is never deleted.
    backups.sort_by_key(|other| other.path != new.path);

    let now_ms = SystemClock.wall_ms();
    let counts = |backup: &ClusterBackup| {
        // The new backup has just been verified.
        if backup.path == new.path {
            return true;
        }
        // Its true age is unknown, so it must not displace a backup that may be newer.
        if backup.manifest.is_dated_after(now_ms) {
            output.print_hint(&format!(
                "a3: warning: {} is dated in the future, so it does not count toward --keep",
                backup.path.display()
            ));
            return false;
        }

        let Some(damage) = DamagedFiles::scan(backup).describe() else { return true };
        output.print_hint(&format!(
            "a3: warning: a damaged backup does not count toward --keep:\n  {damage}"
        ));
        false
    };

    for old in backups_to_prune(&backups, &new.manifest.cluster_id, keep, counts) {
        fs::remove_dir_all(&old.path).map_err(|e| CliError::for_path(&old.path, e))?;
    }
    Ok(())
}

fn add_part(backup: &mut ClusterBackup, part: NewFile, end: ExportEndBody) -> Result<(), CliError> {
    let manifest = &mut backup.manifest;
    manifest.parts.push(part.finish()?);
    manifest.keys += end.keys;
    manifest.damaged += end.damaged;

    if !end.strict {
        manifest.covered = Some(manifest.covers_acknowledged_writes() && end.is_covered());
        manifest.strict = false;
    }
    manifest.missing_slots.extend(end.unreachable_slots);
    manifest.missing_slots.sort();
    manifest.missing_slots.dedup();

    manifest.next = end.next;
    backup.save(SystemClock.wall_ms())
}

/// Downloads the next part of the export, and returns it with its parsed summary line. If slots are
/// missing from it, retries for up to [`MISSING_SLOTS_TIMEOUT`] before accepting the gaps.
async fn next_part(
    backup: &ClusterBackup,
    host: &Host,
) -> Result<(NewFile, ExportEndBody), CliError> {
    let manifest = &backup.manifest;
    let cursor = manifest.next.as_deref().map(|next| utf8_percent_encode(next, NON_ALPHANUMERIC));
    let cursor = cursor.map(|cursor| format!("&cursor={cursor}")).unwrap_or_default();
    let path = format!("/export?part=true&partial=true{cursor}");

    // There is no point in waiting for missing slots if an earlier part already has gaps.
    let has_gaps = !manifest.missing_slots.is_empty();
    let deadline = Instant::now() + if has_gaps { Duration::ZERO } else { MISSING_SLOTS_TIMEOUT };

    let attempt = async || {
        let mut part = NewFile::create(&backup.path, part_name(manifest.parts.len() + 1))?;
        let end = download_part(host, &path, &mut part).await?;
        Ok((part, end))
    };

    loop {
        let (part, end) = with_retries(host, attempt).await?;
        if end.unreachable_slots.is_empty() || Instant::now() >= deadline {
            return Ok((part, end));
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Writes one part of the export to `part`, and returns its summary line.
async fn download_part(
    host: &Host,
    path: &str,
    part: &mut NewFile,
) -> Result<ExportEndBody, CliError> {
    let export_error =
        |reason: &str| CliError::Unavailable(format!("{host}: the export stopped: {reason}"));

    let mut body = download(host, path, HeaderMap::new()).await?;
    let mut tail = Vec::new();
    while let Some(frame) = next_frame_with_timeout(FRAME_TIMEOUT, host, body.frame()).await? {
        let frame = frame.map_err(|e| export_error(&root_cause(&e)))?;
        let chunk = frame.into_data().unwrap_or_default();
        part.write(&chunk)?;

        tail.extend_from_slice(&chunk);
        tail.drain(..tail.len().saturating_sub(LAST_LINE_BYTES_MAX));
    }

    let last_line = tail.trim_ascii_end().rsplit(|byte| *byte == b'\n').next().unwrap_or_default();
    if let Ok(ExportEndLine { end }) = serde_json::from_slice(last_line) {
        return Ok(end);
    }
    match serde_json::from_slice(last_line) {
        Ok(ErrorLine { error }) => Err(export_error(&error.detail)),
        Err(_) => Err(export_error("its last line is missing")),
    }
}

fn format_size(manifest: &Manifest) -> String {
    format!("{}, {}", pluralize(manifest.keys, "key"), human_bytes(manifest.total_bytes()))
}

fn print_report(
    ClusterBackup { path, manifest }: &ClusterBackup,
    output: Output,
) -> Result<(), CliError> {
    let dir = path.display().to_string();
    if output.is_json() {
        return output::print_json(&json!({
            "folder": dir,
            "keys": manifest.keys,
            "bytes": manifest.total_bytes(),
            "complete": manifest.complete,
            "missing_slots": manifest.missing_slots,
            "strict": manifest.strict,
        }));
    }

    let state = if manifest.complete { "every slot is covered" } else { "incomplete" };
    output::print_line(&format!("{dir}\n{}: {state}", format_size(manifest)))
}
