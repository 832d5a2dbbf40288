//! `a3 restore FOLDER`: imports the backup of a cluster into a running one, part by part.
//!
//! An import keeps versions, so any part may be sent again. A file in the backup notes how many
//! parts a cluster has, only to save time after an interruption.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use a3_types::text::counted;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::Method;
use hyper::header::HeaderMap;
use serde::Serialize;
use serde_json::json;
use tokio::time::timeout;

use super::folder::{ClusterBackup, StoredFile, newest};
use super::{cluster_at, with_retries};
use crate::cli::CliError;
use crate::cli::client::{Client, Host, credentials, innermost, open};
use crate::cli::output::{self, Output};
use crate::rest::problem::{ImportBody, ProblemBody};
use crate::rest::tokens::{RESTORED_MAX, TokensBody};
use crate::security::ClusterCa;

/// Timeout of the import of one part.
const PART_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// The counts of this run. They are the output of `--output json`.
#[derive(Debug, Default, Serialize)]
struct Restored {
    folder: String,
    /// The parts that an interrupted run had restored.
    parts_skipped: usize,
    stored: u64,
    unchanged: u64,
    older: u64,
    expired: u64,
    refused: u64,
    tokens: usize,
    revocations: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<String>,
    #[serde(skip)]
    first_refusal: Option<String>,
}

/// Restores the backup at a path, or the last one in that folder.
pub(in crate::cli) async fn run(
    path: &Path,
    with_tokens: bool,
    host: &Host,
    output: Output,
) -> Result<(), CliError> {
    let client = Client::new();
    let (cluster_id, is_secured) = cluster_at(&client, host).await?;
    let backup = choose(path, &cluster_id)?;
    let manifest = &backup.manifest;
    manifest
        .parts
        .iter()
        .chain(&manifest.tokens)
        .try_for_each(|file| backup.find(file).map(drop))?;
    let note = |text: &str| (!output.is_json()).then(|| output::note(text));
    note(&format!("restoring {} from {}", counted(manifest.keys, "key"), backup.path.display()));

    let progress = progress_file(&backup, &cluster_id);
    let done = fs::read_to_string(&progress).ok().and_then(|text| text.parse().ok());
    let (folder, parts) = (backup.path.display().to_string(), manifest.parts.len());
    let parts_skipped = done.filter(|done| *done <= parts).unwrap_or(0);
    let mut restored = Restored { folder, parts_skipped, ..Restored::default() };
    // The backup may be read-only. An interrupted restore then starts again.
    let note_progress = |parts: usize| drop(fs::write(&progress, parts.to_string()));
    note_progress(parts_skipped);
    for (part, number) in manifest.parts.iter().zip(1..).skip(parts_skipped) {
        let lines = Bytes::from(backup.read(part)?);
        restored.add(part, with_retries(host, async || import(host, lines.clone()).await).await?);
        if restored.refused == 0 {
            note_progress(number);
        }
        note(&format!("restored part {number} of {parts} ({}%)", number * 100 / parts));
    }
    // They come last, so that their clients do not see half of the keys.
    if let Some(file) = manifest.tokens.as_ref().filter(|_| with_tokens && is_secured) {
        let tokens = serde_json::from_slice(&backup.read(file)?);
        let tokens = tokens.map_err(|e| CliError::of_file(&backup.path.join(&file.file), e))?;
        (restored.tokens, restored.revocations) = restore_tokens(&client, host, tokens).await?;
    }
    let _ = fs::remove_file(&progress);
    let ca = credentials::cluster_ca()?.map(ClusterCa::id);
    restored.warning = match (&manifest.tokens, manifest.ca.as_deref().zip(ca)) {
        (Some(_), _) if with_tokens && !is_secured => {
            Some("The cluster has no CA, so it has no access tokens.".to_owned())
        }
        (Some(_), Some((theirs, ours))) if with_tokens && theirs != ours => Some(format!(
            "The tokens work only with the CA {theirs} of the backup, and this one is {ours}."
        )),
        _ => None,
    };
    if output.is_json() { output::json(&restored) } else { output::line(&restored.summary()) }?;
    let gaps = manifest.gaps().map(|gaps| format!("the backup is incomplete: {gaps}"));
    let refusals = restored.first_refusal.map(|first| {
        format!(
            "the cluster refused {}. The first one is {first}",
            counted(restored.refused, "key")
        )
    });
    let failures = gaps.into_iter().chain(refusals).reduce(|one, two| format!("{one}\n  {two}"));
    failures.map_or(Ok(()), |failures| Err(CliError::Failed(failures)))
}

fn progress_file(backup: &ClusterBackup, cluster_id: &str) -> PathBuf {
    backup.path.join(format!("restored-into-{cluster_id}"))
}

fn choose(path: &Path, cluster_id: &str) -> Result<ClusterBackup, CliError> {
    if let Some(backup) = ClusterBackup::open(path)? {
        return Ok(backup);
    }
    let (all, errors) = ClusterBackup::all_in(path)?;
    if let Some(error) = errors.first() {
        // That backup may be the last one.
        return Err(CliError::Failed(format!(
            "{error}\n  name the folder of the backup to restore"
        )));
    }
    // A schedule may have backed up the cluster in the middle of an interrupted restore.
    let begun = all.iter().find(|backup| progress_file(backup, cluster_id).exists());
    newest(&all)
        .or_else(|why| begun.ok_or(why))
        .cloned()
        .map_err(|why| CliError::of_file(path, why))
}

async fn import(host: &Host, lines: Bytes) -> Result<ImportBody, CliError> {
    let unanswered = |why: String| CliError::Unanswered(format!("{host}: {why}"));
    let body = Full::new(lines).map_err(|never| match never {}).boxed_unsync();
    let exchange = async {
        let path = "/import?format=ndjson";
        let (head, body) =
            open(Method::POST, host, path, HeaderMap::new(), body).await?.into_parts();
        let body = body.collect().await.map_err(|e| unanswered(innermost(&e)))?.to_bytes();
        let result = match serde_json::from_slice::<ProblemBody>(&body) {
            _ if head.status.is_success() => serde_json::from_slice(&body).ok(),
            // Every line was refused.
            Ok(problem) if problem.code == "bad-line" => problem.import,
            _ => None,
        };
        result.ok_or_else(|| CliError::from_response(head.status.as_u16(), &body))
    };
    timeout(PART_TIMEOUT, exchange)
        .await
        .map_err(|_| unanswered("the import does not end".into()))?
}

/// Returns the numbers of tokens that are valid, and of those that are revoked.
async fn restore_tokens(
    client: &Client,
    host: &Host,
    TokensBody { mut tokens }: TokensBody,
) -> Result<(usize, usize), CliError> {
    // Release 0.2.0 revoked ids without their tokens. No new cluster accepts such a token.
    tokens.retain(|token| token.created_ms.is_some());
    // A list that is full of valid tokens would refuse the revoked ones.
    tokens.sort_by_key(|token| !token.revoked);
    for some in tokens.chunks(RESTORED_MAX) {
        let body = Some(json!({ "tokens": some }));
        let send = async || client.send_json(Method::PATCH, host, "/tokens", body.clone()).await;
        with_retries(host, send).await?;
    }
    let revoked = tokens.iter().filter(|token| token.revoked).count();
    Ok((tokens.len() - revoked, revoked))
}

impl Restored {
    fn add(&mut self, part: &StoredFile, result: ImportBody) {
        self.stored += result.stored;
        self.unchanged += result.unchanged;
        self.older += result.older;
        self.expired += result.expired;
        self.refused += result.refused;
        let first = result.problems.into_iter().next();
        let first = first.map(|one| format!("line {} of {}: {}", one.line, part.file, one.detail));
        self.first_refusal = self.first_refusal.take().or(first);
    }

    fn summary(&self) -> String {
        let counts = [self.stored, self.unchanged, self.older, self.expired, self.refused];
        let header = ["STORED", "UNCHANGED", "OLDER", "EXPIRED", "REFUSED"];
        let mut text = output::rows(&header, &[counts.map(|count| count.to_string()).to_vec()]);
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
