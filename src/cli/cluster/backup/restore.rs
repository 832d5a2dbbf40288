//! `a3 restore DIR`: imports a cluster backup into a running cluster, one part at a time.
//!
//! Invariants:
//! - Nothing is written until the whole backup has been verified.
//! - It is always safe to send a part again. A progress file in the backup records how many parts
//!   have been restored, but only to save time after an interruption. It counts only within one
//!   epoch, because a cluster that loses data begins a new one.

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use a3_ports::Clock as _;
use a3_types::text::pluralize;
use clap::Args;
use http_body_util::BodyExt as _;
use hyper::Method;
use hyper::header::HeaderMap;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::compare::{Comparison, Difference, Differences, Prefixes};
use super::directory::{ClusterBackup, latest_complete, timestamped_dir_name};
use super::files::VerifiedFile;
use super::restore_report::RestoreReport;
use super::verify::DamagedFiles;
use super::{
    MISSING_SLOTS_TIMEOUT, RETRY_INTERVAL, TargetCluster, pin_cluster, start_members_advice,
    with_retries,
};
use crate::rest::cluster::HealthBody;
use crate::rest::problem::{ImportBody, ProblemBody};
use crate::rest::tokens::{TOKENS_PER_RESTORE_MAX, TokensBody};
use crate::security::ClusterCa;
use crate::system::SystemClock;
use crate::toolkit::CliError;
use crate::toolkit::arguments::{KeyArg, display_key, key_parser};
use crate::toolkit::client::{
    Client, Host, RequestBody, credentials, fetch, root_cause, send_streaming,
};
use crate::toolkit::output::progress::ProgressLine;
use crate::toolkit::output::{self, Output, ask_yes_no};

/// How long the import of a single part may take.
const PART_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// The options for restoring a cluster backup.
#[derive(Debug, Args)]
pub(in crate::cli) struct RestoreArgs {
    /// Restore only keys with this prefix, and skip access tokens. May be repeated.
    #[arg(long, value_parser = key_parser())]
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
    /// The backup to restore. Damaged files have been removed from its in-memory manifest.
    backup: ClusterBackup,
    prefixes: Prefixes,
}

impl RestoreArgs {
    pub(in crate::cli) fn needs_cluster_backup(&self) -> bool {
        !self.prefix.is_empty() || self.writes_new_versions() || self.dry_run || self.skip_damaged
    }

    fn includes_tokens(&self) -> bool {
        self.prefix.is_empty() && !self.without_tokens
    }

    fn writes_new_versions(&self) -> bool {
        self.overwrite || self.missing
    }

    /// Restores the backup at `path`, or the latest one if `path` is a directory of backups.
    pub(in crate::cli) async fn run(
        &self,
        path: &Path,
        host: &Host,
        output: Output,
    ) -> Result<(), CliError> {
        let client = Client::new();
        let prefixes = Prefixes::new(&self.prefix)?;
        let cluster = pin_cluster(&client, host).await?;

        // Only a full restore with default options can be resumed, because it sends the same data
        // on every run.
        let is_resumable = !self.needs_cluster_backup();
        let (mut backup, warning) = choose_backup(path, &cluster, is_resumable)?;
        let progress = is_resumable.then(|| ProgressFile::new(&backup, &cluster));

        let damage = DamagedFiles::scan(&backup);
        let mut report = RestoreReport::new(&backup, damage.describe());
        self.exclude_damaged_files(&mut backup, &damage)?;
        prefixes.check_all_match(&backup)?;

        let restore = Restore { args: self, client, host, output, backup, prefixes };
        restore.describe_backup(warning.as_deref(), &mut report);
        restore.check_reachable().await?;
        if self.dry_run {
            return restore.dry_run(report).await;
        }

        let skips_preview = self.yes && output.is_json();
        if self.writes_new_versions() && !skips_preview {
            self.confirm(&restore.preview().await?)?;
        }

        restore.restore_keys(progress.as_ref(), &mut report).await?;

        // Restore the access tokens last, so that clients cannot use them to access a half-restored
        // cluster.
        if self.includes_tokens() {
            restore.restore_tokens(cluster.is_secured, &mut report).await?;
        }
        if let Some(progress) = progress {
            let _ = fs::remove_file(progress.path);
        }

        if output.is_json() {
            output::print_json(&report)?;
        } else {
            output::print_escaped(&report.summary())?;
        }
        report.into_result(!self.prefix.is_empty())
    }

    /// Drops damaged files from the manifest. Without `--skip-damaged`, any damage is an error.
    fn exclude_damaged_files(
        &self,
        backup: &mut ClusterBackup,
        damage: &DamagedFiles,
    ) -> Result<(), CliError> {
        let total = backup.manifest.parts.len();
        damage.remove_from(&mut backup.manifest);
        let intact = backup.manifest.parts.len();

        match damage.describe() {
            Some(damage) if !self.skip_damaged => Err(CliError::Failed(format!(
                "the backup is damaged, so nothing was written:\n  {damage}\n  Specify another \
                 backup, or restore the intact parts ({intact} of {total}) with --skip-damaged"
            ))),
            _ => Ok(()),
        }
    }

    fn confirm(&self, differences: &Differences) -> Result<(), CliError> {
        if self.yes {
            return Ok(());
        }

        let missing = differences.missing.count;
        let replaced = if self.overwrite { differences.different.count } else { 0 };
        let action = format!(
            "restore {} and replace {}",
            pluralize(missing, "key"),
            pluralize(replaced, "value")
        );

        match ask_yes_no(&format!("{action}?"))? {
            Some(true) => Ok(()),
            Some(false) => Err(CliError::Failed("nothing was written".into())),
            None => Err(CliError::Usage(format!("nothing was written; to {action}, add --yes"))),
        }
    }
}

impl Restore<'_> {
    fn print_note(&self, text: &str) {
        if !self.output.is_json() {
            output::print_note(text);
        }
    }

    /// Tells the user which backup is being restored, and adds any warnings about it to the report.
    fn describe_backup(&self, warning: Option<&str>, report: &mut RestoreReport) {
        let ClusterBackup { path, manifest } = &self.backup;
        self.print_note(&format!(
            "{} has {}, saved on {}",
            path.display(),
            pluralize(manifest.keys, "key"),
            output::format_time(Some(manifest.started_ms))
        ));

        if let Some(warning) = warning {
            self.print_note(warning);
            report.warn(warning);
        }
    }

    async fn dry_run(&self, report: RestoreReport) -> Result<(), CliError> {
        let differences = self.preview().await?;
        if self.output.is_json() {
            output::print_json(&json!({
                "folder": self.backup.path.display().to_string(),
                "differences": differences,
                "warning": report.warning,
            }))?;
        }

        self.print_note("nothing was written");
        report.into_result(false)
    }

    /// Fails before the first write if too many members are down for the restore to finish.
    async fn check_reachable(&self) -> Result<(), CliError> {
        let deadline = Instant::now() + MISSING_SLOTS_TIMEOUT;

        loop {
            // If the health request fails, go ahead and let the restore report any problem.
            let health: HealthBody =
                fetch(&self.client, self.host, "/cluster/health").await.unwrap_or_default();
            let slots = health.slots_unavailable;
            if slots == 0 {
                return Ok(());
            }

            if Instant::now() >= deadline {
                return Err(CliError::Unavailable(format!(
                    "{slots} of 256 slots have too few replicas, so nothing was written; {}",
                    start_members_advice(&health)
                )));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Compares the backup with the cluster, and prints what a restore would change.
    async fn preview(&self) -> Result<Differences, CliError> {
        let differences = self.compare_all_parts().await?;

        self.print_note(&if self.args.overwrite {
            differences.summary("would return", "would be replaced")
        } else if self.args.missing {
            differences.summary("would return", "would stay")
        } else {
            differences.summary("would return, unless deleted here", "would stay, if newer")
        });
        if self.args.includes_tokens() && self.backup.manifest.tokens.is_some() {
            self.print_note("The access tokens would also be restored.");
        }

        Ok(differences)
    }

    /// Compares every selected record with the cluster. A dry run also lists the keys that differ.
    async fn compare_all_parts(&self) -> Result<Differences, CliError> {
        let lists_keys = self.args.dry_run && !self.output.is_json();
        let mut comparison = Comparison::new(&self.client, self.host, &self.prefixes);
        let total = Some(self.backup.manifest.total_bytes());
        let progress = ProgressLine::bytes("compared", total);
        let mut bytes = 0;

        for part in &self.backup.manifest.parts {
            let mut listing = String::new();
            for line in self.prefixes.matching_records(&self.backup.open_file(part)?)? {
                let (record, _) = line?;
                let label = match comparison.compare(&record, SystemClock.wall_ms()).await? {
                    Difference::Missing => "missing",
                    Difference::Different => "different",
                    Difference::Same | Difference::Expired => continue,
                };
                if lists_keys {
                    listing += &format!("{label:<9}  {}\n", display_key(&record.key));
                }
            }

            if !listing.is_empty() {
                progress.suspend(|| output::write(listing.as_bytes()))?;
            }
            bytes += part.bytes;
            progress.set_position(bytes);
        }

        comparison.finish().await
    }

    /// Imports the parts in order, skipping those that an interrupted run already restored.
    async fn restore_keys(
        &self,
        progress: Option<&ProgressFile>,
        report: &mut RestoreReport,
    ) -> Result<(), CliError> {
        let parts = &self.backup.manifest.parts;
        let parts_done = progress.and_then(ProgressFile::load);
        report.parts_skipped = parts_done.filter(|done| *done <= parts.len()).unwrap_or(0);
        if let Some(progress) = progress {
            progress.save(report.parts_skipped);
        }

        let mut comparison = Comparison::new(&self.client, self.host, &self.prefixes);
        for (part, number) in parts.iter().zip(1..).skip(report.parts_skipped) {
            let file = self.backup.open_file(part)?;
            report.add(part, self.import_part(&file, &mut comparison).await?);

            // Stop saving progress once a key has been skipped. If the restore is interrupted, the
            // next run will then import the affected part again and report the skipped key.
            if let Some(progress) = progress
                && report.has_no_skipped_keys()
            {
                progress.save(number);
            }

            let percent = number * 100 / parts.len();
            self.print_note(&format!("restored part {number} of {} ({percent}%)", parts.len()));
        }

        report.count_unsent_records(comparison.into_differences(), self.args.overwrite);
        Ok(())
    }

    /// Imports one part of the backup, with retries. `comparison` advances past this part's records
    /// only if the import succeeds.
    async fn import_part(
        &self,
        part: &VerifiedFile,
        comparison: &mut Comparison<'_>,
    ) -> Result<ImportBody, CliError> {
        // Each attempt compares the part with the cluster again, so that a retry skips the keys
        // that an earlier attempt already wrote. They count as stored rather than as unchanged.
        let mut first_match_count = None;
        let attempt = async || {
            let mut advanced = comparison.clone();
            if first_match_count.is_some() {
                advanced.list_again();
            }
            let lines = self.lines_to_import(part, &mut advanced).await?;
            let same_before = *first_match_count.get_or_insert(advanced.match_count());
            let stored_earlier = advanced.take_matches_beyond(same_before);

            let mut result = if lines.is_empty() {
                ImportBody::default()
            } else {
                import(self.host, self.import_path(), part.stream(lines)).await?
            };
            result.stored += stored_earlier;
            Ok((result, advanced))
        };

        let (result, advanced) = with_retries(self.host, attempt).await?;
        *comparison = advanced;
        Ok(result)
    }

    /// Returns the ranges of `part` whose lines need to be sent to the cluster.
    async fn lines_to_import(
        &self,
        part: &VerifiedFile,
        comparison: &mut Comparison<'_>,
    ) -> Result<Vec<Range<u64>>, CliError> {
        let mut ranges: Vec<Range<u64>> = Vec::new();
        for line in self.prefixes.matching_records(part)? {
            let (record, position) = line?;

            // Pass 0 as the current time, so that no record counts as expired here. Expiry should
            // be judged by the nodes' clocks, not by this machine's clock.
            let is_needed = !self.args.writes_new_versions()
                || match comparison.compare(&record, 0).await? {
                    Difference::Missing => true,
                    Difference::Different => self.args.overwrite,
                    Difference::Same | Difference::Expired => false,
                };
            if !is_needed {
                continue;
            }

            match ranges.last_mut() {
                Some(previous) if previous.end == position.start => previous.end = position.end,
                _ => ranges.push(position),
            }
        }

        Ok(ranges)
    }

    fn import_path(&self) -> &'static str {
        match (self.args.overwrite, self.args.missing) {
            (true, _) => "/import?format=ndjson&restamp=true&linearizable=true",
            (_, true) => "/import?format=ndjson&restamp=true&if_absent=true",
            _ => "/import?format=ndjson",
        }
    }

    async fn restore_tokens(
        &self,
        is_secured: bool,
        report: &mut RestoreReport,
    ) -> Result<(), CliError> {
        let ClusterBackup { path, manifest } = &self.backup;
        let Some(file) = &manifest.tokens else { return Ok(()) };
        if !is_secured {
            report.warn("The cluster has no CA, so the access tokens were not restored.");
            return Ok(());
        }

        let tokens = serde_json::from_reader(self.backup.open_file(file)?.reader()?)
            .map_err(|e| CliError::for_path(&path.join(&file.file), e))?;
        (report.tokens, report.revocations) =
            upload_tokens(&self.client, self.host, tokens).await?;

        if let Some(cluster_ca) = credentials::cluster_ca()?.map(ClusterCa::id)
            && let Some(backup_ca) = &manifest.ca
            && backup_ca != cluster_ca
        {
            report.warn(&format!(
                "The tokens work only with the CA that signed them ({backup_ca}), but this \
                 cluster uses {cluster_ca}."
            ));
        }
        Ok(())
    }
}

/// Records how many parts of a backup have been restored into a cluster, and in which epoch.
struct ProgressFile {
    path: PathBuf,
    epoch: u64,
}

impl ProgressFile {
    fn new(backup: &ClusterBackup, cluster: &TargetCluster) -> Self {
        let path = backup.path.join(format!("restored-into-{}", cluster.id));
        Self { path, epoch: cluster.epoch }
    }

    /// Returns the number of parts that were restored in the current epoch.
    fn load(&self) -> Option<usize> {
        let text = fs::read_to_string(&self.path).ok()?;
        let (epoch, parts_done) = text.split_once(' ')?;
        if epoch.parse() == Ok(self.epoch) { parts_done.parse().ok() } else { None }
    }

    fn save(&self, parts_done: usize) {
        // The backup may be read-only, in which case an interrupted restore simply starts over.
        let _ = fs::write(&self.path, format!("{} {parts_done}", self.epoch));
    }
}

/// Returns the backup to restore, and a warning if a newer one had to be skipped.
fn choose_backup(
    path: &Path,
    cluster: &TargetCluster,
    is_resumable: bool,
) -> Result<(ClusterBackup, Option<String>), CliError> {
    if let Some(backup) = ClusterBackup::open(path)? {
        return Ok((backup, None));
    }

    let (backups, mut unreadable) = ClusterBackup::list_directory(path)?;
    // `latest_complete` prefers backups that contain keys. Verify the empty ones first, because a
    // damaged manifest could report zero keys for a backup that does contain data.
    for empty in backups.iter().filter(|backup| backup.manifest.keys == 0) {
        if let Some(damage) = DamagedFiles::scan(empty).describe() {
            unreadable.push((empty.path.clone(), CliError::Failed(damage)));
        }
    }

    // A scheduled job may have backed up the half-restored cluster, so that the directory holds
    // backups of two clusters. In that case, pick the backup whose restore was interrupted.
    let interrupted = backups
        .iter()
        .find(|backup| is_resumable && ProgressFile::new(backup, cluster).path.exists());
    let chosen = latest_complete(&backups, SystemClock.wall_ms())
        .or_else(|reason| interrupted.ok_or(reason));

    // If the latest backup is unreadable, fail instead of silently restoring an older one.
    let name = chosen.as_ref().map(|backup| backup.manifest.directory_name()).unwrap_or_default();
    let may_be_newer = |path: &Path| timestamped_dir_name(path).is_none_or(|other| *other > *name);
    if let Some((_, error)) = unreadable.iter().find(|(path, _)| may_be_newer(path)) {
        let other =
            chosen.map(|backup| format!(", such as {}", backup.path.display())).unwrap_or_default();
        return Err(CliError::Failed(format!(
            "{error}\n  This may be the latest backup, so nothing was written. Specify the \
             backup to restore{other}"
        )));
    }

    let chosen = chosen.map_err(|reason| CliError::for_path(path, reason))?;
    let newer = backups.first().filter(|backup| backup.path != chosen.path);
    let warning = newer.map(|ClusterBackup { path, manifest }| {
        let reason = manifest
            .describe_gaps()
            .unwrap_or_else(|| format!("it has {}", pluralize(manifest.keys, "key")));
        format!("The newer backup {} was skipped: {reason}.", path.display())
    });
    Ok((chosen.clone(), warning))
}

async fn import(host: &Host, path: &str, body: RequestBody) -> Result<ImportBody, CliError> {
    let unanswered = |reason: String| CliError::Unanswered(format!("{host}: {reason}"));

    let exchange = async {
        let (head, body) =
            send_streaming(Method::POST, host, path, HeaderMap::new(), body).await?.into_parts();
        let body = body.collect().await.map_err(|e| unanswered(root_cause(&e)))?.to_bytes();

        let result = match serde_json::from_slice::<ProblemBody>(&body) {
            _ if head.status.is_success() => serde_json::from_slice(&body).ok(),
            // If every line was rejected, the counts arrive inside an error response.
            Ok(problem) if problem.code == "bad-line" => problem.import,
            _ => None,
        };
        result.ok_or_else(|| CliError::from_response(head.status.as_u16(), &body))
    };

    timeout(PART_TIMEOUT, exchange).await.map_err(|_| unanswered("the import timed out".into()))?
}

/// Sends the tokens to the cluster. Returns how many are valid and how many are revoked.
async fn upload_tokens(
    client: &Client,
    host: &Host,
    TokensBody { mut tokens }: TokensBody,
) -> Result<(usize, usize), CliError> {
    // Release 0.2.0 could record a revocation for an ID that matched no known token. Drop such
    // entries, because newer clusters reject them.
    tokens.retain(|token| token.created_ms.is_some());
    // Send the revoked tokens first, in case the valid ones fill up the cluster's token list.
    tokens.sort_by_key(|token| !token.revoked);

    for batch in tokens.chunks(TOKENS_PER_RESTORE_MAX) {
        let body = Some(json!({ "tokens": batch }));
        let send = async || client.send_json(Method::PATCH, host, "/tokens", body.clone()).await;
        with_retries(host, send).await?;
    }

    let revoked = tokens.iter().filter(|token| token.revoked).count();
    Ok((tokens.len() - revoked, revoked))
}
