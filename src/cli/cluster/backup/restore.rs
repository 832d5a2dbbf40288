//! `a3 restore FOLDER`: imports the backup of a cluster into a running one, part by part.
//!
//! Invariants:
//! - Nothing is written before the whole backup is checked.
//! - Any part may be sent again. A file in the backup notes how many parts a cluster has, only to
//!   save time after an interruption.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use a3_ports::Clock as _;
use a3_types::text::counted;
use bytes::Bytes;
use clap::Args;
use http_body_util::{BodyExt as _, Full};
use hyper::Method;
use hyper::header::HeaderMap;
use serde_json::json;
use tokio::time::timeout;
use tokio::time::{Instant, sleep};

use super::compare::{Comparison, Difference, Differences, Prefixes};
use super::directory::{ClusterBackup, dated_name, newest};
use super::restore_report::Restored;
use super::verify::Damage;
use super::{GAP_TIMEOUT, RETRY_INTERVAL, cluster_at, members_to_start, with_retries};
use crate::cli::CliError;
use crate::cli::arguments::{KeyArg, key, shown};
use crate::cli::client::{Client, Host, credentials, fetch, innermost, open};
use crate::cli::output::transfer::TransferProgressLine;
use crate::cli::output::{self, Output, confirmed};
use crate::rest::cluster::HealthBody;
use crate::rest::problem::{ImportBody, ProblemBody};
use crate::rest::tokens::{RESTORED_MAX, TokensBody};
use crate::security::ClusterCa;
use crate::system::SystemClock;

/// Timeout of the import of one part.
const PART_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// The options for the backup of a cluster.
#[derive(Debug, Args)]
pub(in crate::cli) struct RestoreArgs {
    /// Restore only keys with this prefix, and skip access tokens. May be repeated.
    #[arg(long, value_parser = key())]
    prefix: Vec<KeyArg>,
    /// Restore deleted keys and overwrite newer values. Shows a preview and asks for confirmation.
    #[arg(long, conflicts_with = "missing")]
    overwrite: bool,
    /// Restore deleted keys, but leave existing values untouched.
    #[arg(long)]
    missing: bool,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    yes: bool,
    /// List the keys that are missing or different, without writing anything.
    #[arg(long)]
    dry_run: bool,
    /// Restore the intact parts of a damaged backup. The exit code is still 1.
    #[arg(long)]
    skip_damaged: bool,
    /// Restore the keys but not the access tokens.
    #[arg(long)]
    without_tokens: bool,
}

struct Restore<'a> {
    args: &'a RestoreArgs,
    client: Client,
    host: &'a Host,
    output: Output,
    /// Its manifest has only the intact files.
    backup: ClusterBackup,
    prefixes: Prefixes,
}

impl RestoreArgs {
    pub(in crate::cli) fn needs_folder(&self) -> bool {
        !self.prefix.is_empty() || self.gives_new_versions() || self.dry_run || self.skip_damaged
    }

    fn has_tokens(&self) -> bool {
        self.prefix.is_empty() && !self.without_tokens
    }

    fn gives_new_versions(&self) -> bool {
        self.overwrite || self.missing
    }

    /// Restores the backup at a path, or the last one in that folder.
    pub(in crate::cli) async fn run(
        &self,
        path: &Path,
        host: &Host,
        output: Output,
    ) -> Result<(), CliError> {
        let (client, prefixes) = (Client::new(), Prefixes::of(&self.prefix)?);
        let (cluster_id, is_secured) = cluster_at(&client, host).await?;
        let (mut backup, warning) = choose(path, &cluster_id, !self.needs_folder())?;
        let damage = Damage::of(&backup);
        let mut restored = Restored::of(&backup, damage.text());
        let parts = backup.manifest.parts.len();
        damage.remove_from(&mut backup.manifest);
        if let Some(damage) = damage.text().filter(|_| !self.skip_damaged) {
            let intact = backup.manifest.parts.len();
            return Err(CliError::Failed(format!(
                "the backup is damaged, so nothing was written:\n  {damage}\n  Name the folder of \
                 another backup, or restore the intact parts ({intact} of {parts}) with --skip-damaged"
            )));
        }
        prefixes.check_found(&backup)?;
        // Only the parts of a plain, whole restore are the same in each run.
        let progress = (!self.needs_folder()).then(|| progress_file(&backup, &cluster_id));
        let restore = Restore { args: self, client, host, output, backup, prefixes };
        let ClusterBackup { path, manifest } = &restore.backup;
        restore.note(&format!(
            "{} has {}, saved on {}",
            path.display(),
            counted(manifest.keys, "key"),
            output::time(Some(manifest.started_ms))
        ));
        for warning in [warning.as_deref(), manifest.outage_warning()].into_iter().flatten() {
            restore.note(warning);
            restored.warn(warning);
        }
        restore.check_reachable().await?;
        if self.dry_run {
            let differences = restore.preview().await?;
            if output.is_json() {
                output::json(
                    &json!({ "folder": path.display().to_string(), "differences": differences, "warning": restored.warning }),
                )?;
            }
            restore.note("nothing was written");
            return restored.verdict(false);
        }
        if self.gives_new_versions() && !(self.yes && output.is_json()) {
            self.confirm(&restore.preview().await?)?;
        }
        restore.keys(progress.as_deref(), &mut restored).await?;
        if restored.lacks_reasons {
            restored.left_out.purged = restore.preview().await?.missing;
        }
        // They come last, so that their clients do not see half of the keys.
        if self.has_tokens() {
            restore.tokens(is_secured, &mut restored).await?;
        }
        drop(progress.map(fs::remove_file));
        if output.is_json() { output::json(&restored) } else { output::line(&restored.summary()) }?;
        restored.verdict(!self.prefix.is_empty())
    }

    fn confirm(&self, differences: &Differences) -> Result<(), CliError> {
        let missing = differences.missing.count;
        let replaced = if self.overwrite { differences.different.count } else { 0 };
        if self.yes {
            return Ok(());
        }
        let what = format!(
            "bring back {} and replace {}",
            counted(missing, "key"),
            counted(replaced, "value")
        );
        match confirmed(&format!("{what}?"))? {
            Some(true) => Ok(()),
            Some(false) => Err(CliError::Failed("nothing was written".into())),
            None => Err(CliError::Usage(format!("nothing was written; to {what}, add --yes"))),
        }
    }
}

impl Restore<'_> {
    fn note(&self, text: &str) {
        if !self.output.is_json() {
            output::note(text);
        }
    }

    /// Fails before the first write if too many members are down for the restore to finish.
    async fn check_reachable(&self) -> Result<(), CliError> {
        let compares = self.args.dry_run || self.args.gives_new_versions();
        let until = Instant::now() + GAP_TIMEOUT;
        loop {
            // If the health is unknown, the restore itself finds out.
            let health: HealthBody =
                fetch(&self.client, self.host, "/cluster/health").await.unwrap_or_default();
            let slots =
                health.slots_unavailable.max(if compares { health.slots_uncovered } else { 0 });
            if slots == 0 {
                return Ok(());
            }
            if Instant::now() >= until {
                return Err(CliError::Unavailable(format!(
                    "{slots} of 256 slots have too few replicas, so nothing was written; {}",
                    members_to_start(&health)
                )));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Shows how the cluster differs from the backup. A dry run also lists each such key.
    async fn preview(&self) -> Result<Differences, CliError> {
        let mut comparison = Comparison::new(&self.client, self.host, &self.prefixes);
        let total = Some(self.backup.manifest.bytes());
        let (mut progress, mut bytes) =
            (TransferProgressLine::new("compared").with_total(total), 0);
        for part in &self.backup.manifest.parts {
            let mut listed = String::new();
            for line in self.prefixes.lines(&self.backup.read(part)?) {
                let (record, _) = line?;
                match comparison.next(&record, SystemClock.wall_ms()).await? {
                    _ if !self.args.dry_run || self.output.is_json() => {}
                    Difference::Missing => {
                        listed += &format!("missing    {}\n", shown(&record.key))
                    }
                    Difference::Different => {
                        listed += &format!("different  {}\n", shown(&record.key))
                    }
                    Difference::Same | Difference::Expired => {}
                }
            }
            if !listed.is_empty() {
                progress.clear();
                output::write(listed.as_bytes())?;
            }
            bytes += part.bytes;
            progress.show(bytes);
        }
        let differences = comparison.finish().await?;
        progress.clear();
        let effects = match (self.args.overwrite, self.args.missing) {
            (true, _) => ["would return", "would be replaced"],
            (_, true) => ["would return", "would stay"],
            _ => ["would return, unless deleted here", "would stay, if newer"],
        };
        self.note(&differences.summary(effects));
        if self.args.has_tokens() && self.backup.manifest.tokens.is_some() {
            self.note("The access tokens would return, too.");
        }
        Ok(differences)
    }

    async fn keys(&self, progress: Option<&Path>, restored: &mut Restored) -> Result<(), CliError> {
        let (host, parts) = (self.host, &self.backup.manifest.parts);
        let done = progress.and_then(|file| fs::read_to_string(file).ok()?.parse().ok());
        restored.parts_skipped = done.filter(|done| *done <= parts.len()).unwrap_or(0);
        // The backup may be read-only. An interrupted restore then starts again.
        let note_progress =
            |parts: usize| drop(progress.map(|file| fs::write(file, parts.to_string())));
        note_progress(restored.parts_skipped);
        let mut comparison = Comparison::new(&self.client, host, &self.prefixes);
        for (part, number) in parts.iter().zip(1..).skip(restored.parts_skipped) {
            let lines = self.backup.read(part)?;
            // A retry compares again, so that it need not write the whole part once more.
            let attempt = async || {
                let mut next = comparison.clone();
                let lines = self.to_write(&lines, &mut next).await?;
                let result = if lines.is_empty() {
                    ImportBody::default()
                } else {
                    import(host, self.import_path(), lines).await?
                };
                Ok((result, next))
            };
            let (result, next) = with_retries(host, attempt).await?;
            comparison = next;
            restored.add(part, result);
            // The next run must report the same keys.
            if restored.lacks_nothing() {
                note_progress(number);
            }
            self.note(&format!(
                "restored part {number} of {} ({}%)",
                parts.len(),
                number * 100 / parts.len()
            ));
        }
        restored.add_unsent(comparison.so_far(), self.args.overwrite);
        Ok(())
    }

    /// Returns the lines of a part that the cluster must get.
    async fn to_write(
        &self,
        part: &[u8],
        comparison: &mut Comparison<'_>,
    ) -> Result<Bytes, CliError> {
        let mut lines = Vec::new();
        for line in self.prefixes.lines(part) {
            let (record, text) = line?;
            // The clocks of the cluster decide what has expired, and not that of this machine.
            let is_needed = !self.args.gives_new_versions()
                || match comparison.next(&record, 0).await? {
                    Difference::Missing => true,
                    Difference::Different => self.args.overwrite,
                    Difference::Same | Difference::Expired => false,
                };
            if is_needed {
                lines.extend_from_slice(text);
            }
        }
        Ok(lines.into())
    }

    fn import_path(&self) -> &'static str {
        match (self.args.overwrite, self.args.missing) {
            (true, _) => "/import?format=ndjson&restamp=true&linearizable=true",
            (_, true) => "/import?format=ndjson&restamp=true&if_absent=true",
            _ => "/import?format=ndjson",
        }
    }

    async fn tokens(&self, is_secured: bool, restored: &mut Restored) -> Result<(), CliError> {
        let ClusterBackup { path, manifest } = &self.backup;
        let Some(file) = &manifest.tokens else { return Ok(()) };
        if !is_secured {
            restored.warn("The cluster has no CA, so it has no access tokens.");
            return Ok(());
        }
        let tokens = serde_json::from_slice(&self.backup.read(file)?);
        let tokens = tokens.map_err(|e| CliError::of_file(&path.join(&file.file), e))?;
        (restored.tokens, restored.revocations) =
            restore_tokens(&self.client, self.host, tokens).await?;
        let both = manifest.ca.as_deref().zip(credentials::cluster_ca()?.map(ClusterCa::id));
        if let Some((theirs, ours)) = both.filter(|(theirs, ours)| theirs != ours) {
            restored.warn(&format!(
                "The tokens work only with the CA {theirs} of the backup, and this one is {ours}."
            ));
        }
        Ok(())
    }
}

fn progress_file(backup: &ClusterBackup, cluster_id: &str) -> PathBuf {
    backup.path.join(format!("restored-into-{cluster_id}"))
}

/// Returns the backup to restore, and a warning if a newer one is passed over.
fn choose(
    path: &Path,
    cluster_id: &str,
    continues: bool,
) -> Result<(ClusterBackup, Option<String>), CliError> {
    if let Some(backup) = ClusterBackup::open(path)? {
        return Ok((backup, None));
    }
    let (all, mut unreadable) = ClusterBackup::all_in(path)?;
    // A backup without keys is passed over, so that number must be true.
    for empty in all.iter().filter(|backup| backup.manifest.keys == 0) {
        unreadable.extend(
            Damage::of(empty).text().map(|why| (empty.path.clone(), CliError::Failed(why))),
        );
    }
    // A schedule may have backed up the cluster in the middle of an interrupted restore.
    let begun = all.iter().find(|backup| continues && progress_file(backup, cluster_id).exists());
    let chosen = newest(&all).or_else(|why| begun.ok_or(why));
    let name = chosen.as_ref().map(|backup| backup.manifest.name()).unwrap_or_default();
    let may_be_newer = |path: &Path| dated_name(path).is_none_or(|other| *other > *name);
    if let Some((_, error)) = unreadable.iter().find(|(path, _)| may_be_newer(path)) {
        let other =
            chosen.map(|backup| format!(", such as {}", backup.path.display())).unwrap_or_default();
        return Err(CliError::Failed(format!(
            "{error}\n  It may be the last backup, so nothing was written. Name the folder of the backup to restore{other}"
        )));
    }
    let chosen = chosen.map_err(|why| CliError::of_file(path, why))?;
    let mut newer = all.iter().take_while(|backup| backup.path != chosen.path);
    let warning = newer.next().map(|ClusterBackup { path, manifest }| {
        let why =
            manifest.gaps().unwrap_or_else(|| format!("it has {}", counted(manifest.keys, "key")));
        format!("The newer backup {} is not used: {why}.", path.display())
    });
    Ok((chosen.clone(), warning))
}

async fn import(host: &Host, path: &str, lines: Bytes) -> Result<ImportBody, CliError> {
    let unanswered = |why: String| CliError::Unanswered(format!("{host}: {why}"));
    let body = Full::new(lines).map_err(|never| match never {}).boxed_unsync();
    let exchange = async {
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
