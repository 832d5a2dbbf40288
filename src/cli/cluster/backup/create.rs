//! `a3 backup --cluster`: writes an export part by part, and then the access tokens.

use std::fs;
use std::num::NonZeroUsize;
use std::path::Path;
use std::time::Duration;

use a3_ports::Clock as _;
use a3_types::text::counted;
use a3_types::units::about_bytes;
use http_body_util::BodyExt as _;
use hyper::header::HeaderMap;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::directory::{ClusterBackup, Manifest, TOKENS, part_name, surplus};
use super::verify::Damage;
use super::{
    GAP_TIMEOUT, PIECE_TIMEOUT, RETRY_INTERVAL, cluster_at, members_to_start, with_retries,
};
use crate::cli::CliError;
use crate::cli::client::{Client, Host, credentials, download, fetch, innermost, piece_within};
use crate::cli::output::part_file::{PartFile, cannot};
use crate::cli::output::{self, Output};
use crate::rest::records::{ErrorLine, ExportEndBody, ExportEndLine};
use crate::system::SystemClock;

/// An interrupted backup is continued within this time, in milliseconds. Later its first keys would
/// be much older than its last ones.
const CONTINUED_WITHIN_MS: u64 = 3_600_000;

pub(super) async fn run(
    folder: &Path,
    keep: Option<NonZeroUsize>,
    host: &Host,
    output: Output,
) -> Result<(), CliError> {
    let client = Client::new();
    let (cluster_id, is_secured) = cluster_at(&client, host).await?;
    fs::create_dir_all(folder).map_err(|e| cannot(folder, &e))?;
    // It is never finished. Its lock keeps a second backup out of the folder.
    let _running = PartFile::begin(&folder.join("running"))?;
    let mut backup = continued_or_new(folder, &cluster_id)?;
    while backup.manifest.parts.is_empty() || backup.manifest.next.is_some() {
        let (lines, end) = next_part(&backup.manifest, host).await?;
        add_part(&mut backup, &lines, end)?;
        if !output.is_json() {
            output::note(&format!("saved {}", contents(&backup.manifest)));
        }
    }
    // They come last, so that the backup has the revocations made meanwhile.
    if is_secured {
        let tokens =
            with_retries(host, async || client.get(host, "/tokens").await?.success()).await?;
        backup.manifest.tokens = Some(backup.write(TOKENS.to_owned(), &tokens.body)?);
        backup.manifest.ca = credentials::cluster_ca()?.map(|ca| ca.id().to_owned());
    }
    backup.manifest.finished = true;
    backup.save(SystemClock.wall_ms())?;
    if let Some(damage) = Damage::of(&backup).text() {
        return Err(CliError::Failed(format!(
            "the new backup is damaged, so no old one was deleted:\n  {damage}"
        )));
    }
    if let Some(keep) = keep {
        delete_surplus(folder, &backup, keep.get(), output)?;
    }
    report(&backup, output)?;
    let Some(gaps) = backup.manifest.gaps() else { return Ok(()) };
    let health = fetch(&client, host, "/cluster/health").await.unwrap_or_default();
    Err(CliError::Failed(format!(
        "the backup is incomplete: {gaps}; {}",
        members_to_start(&health)
    )))
}

fn delete_surplus(
    folder: &Path,
    new: &ClusterBackup,
    keep: usize,
    output: Output,
) -> Result<(), CliError> {
    let (mut all, _) = ClusterBackup::all_in(folder)?;
    // A wrong clock may have dated another one after the new one.
    all.sort_by_key(|other| other.path != new.path);
    let is_intact = |backup: &ClusterBackup| {
        let damage = (backup.path != new.path).then(|| Damage::of(backup).text()).flatten();
        if let Some(damage) = damage.as_ref().filter(|_| !output.is_json()) {
            output::note(&format!(
                "a3: warning: a damaged backup does not count for --keep:\n  {damage}"
            ));
        }
        damage.is_none()
    };
    for old in surplus(&all, &new.manifest.cluster_id, keep, is_intact) {
        fs::remove_dir_all(&old.path).map_err(|e| CliError::of_file(&old.path, e))?;
    }
    Ok(())
}

fn continued_or_new(folder: &Path, cluster_id: &str) -> Result<ClusterBackup, CliError> {
    let (now_ms, (all, _)) = (SystemClock.wall_ms(), ClusterBackup::all_in(folder)?);
    let last = all.into_iter().find(|backup| backup.manifest.cluster_id == cluster_id);
    let interrupted = last.filter(|ClusterBackup { manifest, .. }| {
        !manifest.finished && now_ms.abs_diff(manifest.updated_ms) < CONTINUED_WITHIN_MS
    });
    interrupted.map_or_else(|| ClusterBackup::begin(folder, cluster_id.to_owned(), now_ms), Ok)
}

fn add_part(backup: &mut ClusterBackup, lines: &[u8], end: ExportEndBody) -> Result<(), CliError> {
    let name = part_name(backup.manifest.parts.len() + 1);
    let stored = backup.write(name, lines)?;
    let manifest = &mut backup.manifest;
    manifest.parts.push(stored);
    manifest.keys += end.keys;
    manifest.damaged += end.damaged;
    if !end.strict {
        manifest.covered = Some(manifest.is_covered() && end.is_covered());
        manifest.strict = false;
    }
    manifest.missing_slots.extend(end.unreachable_slots);
    manifest.missing_slots.sort();
    manifest.missing_slots.dedup();
    manifest.next = end.next;
    backup.save(SystemClock.wall_ms())
}

/// Returns the next part of the export with its last line. It has gaps only if they last.
async fn next_part(manifest: &Manifest, host: &Host) -> Result<(Vec<u8>, ExportEndBody), CliError> {
    let cursor = manifest.next.as_deref().map(|next| utf8_percent_encode(next, NON_ALPHANUMERIC));
    let cursor = cursor.map(|cursor| format!("&cursor={cursor}")).unwrap_or_default();
    let path = format!("/export?part=true&partial=true{cursor}");
    let has_gaps = !manifest.is_covered() || !manifest.missing_slots.is_empty();
    let until = Instant::now() + if has_gaps { Duration::ZERO } else { GAP_TIMEOUT };
    loop {
        let (lines, end) = with_retries(host, async || read_part(host, &path).await).await?;
        if end.is_covered() && end.unreachable_slots.is_empty() || Instant::now() >= until {
            return Ok((lines, end));
        }
        sleep(RETRY_INTERVAL).await;
    }
}

async fn read_part(host: &Host, path: &str) -> Result<(Vec<u8>, ExportEndBody), CliError> {
    let cut = |why: &str| CliError::Unavailable(format!("{host}: the export stopped: {why}"));
    let (mut body, mut lines) = (download(host, path, HeaderMap::new()).await?, Vec::new());
    while let Some(piece) = piece_within(PIECE_TIMEOUT, host, body.frame()).await? {
        let piece = piece.map_err(|e| cut(&innermost(&e)))?;
        lines.extend_from_slice(&piece.into_data().unwrap_or_default());
    }
    let last = lines.trim_ascii_end().rsplit(|byte| *byte == b'\n').next().unwrap_or_default();
    match (serde_json::from_slice(last), serde_json::from_slice(last)) {
        (Ok(ExportEndLine { end }), _) => Ok((lines, end)),
        (_, Ok(ErrorLine { error })) => Err(cut(&error.detail)),
        _ => Err(cut("its last line is missing")),
    }
}

fn contents(manifest: &Manifest) -> String {
    format!("{}, {}", counted(manifest.keys, "key"), about_bytes(manifest.bytes()))
}

fn report(
    ClusterBackup { path, manifest }: &ClusterBackup,
    output: Output,
) -> Result<(), CliError> {
    let folder = path.display().to_string();
    if output.is_json() {
        let (keys, bytes, complete) = (manifest.keys, manifest.bytes(), manifest.complete);
        let missing_slots = &manifest.missing_slots;
        output::json(&json!({
            "folder": folder, "keys": keys, "bytes": bytes, "complete": complete,
            "missing_slots": missing_slots, "strict": manifest.strict,
        }))?;
    } else {
        let state = if manifest.complete { "every slot is covered" } else { "incomplete" };
        output::line(&format!("{folder}\n{}: {state}", contents(manifest)))?;
        if let Some(warning) = manifest.outage_warning() {
            output::note(&format!("{warning} Take another backup once all members are back."));
        }
    }
    Ok(())
}
