//! `a3 restore`: recreates a stopped node's data directory from a backup file. Cluster backups are
//! handed off to `cluster::backup`.

use std::path::{Path, PathBuf};

use a3_ports::Clock as _;
use a3_storage::{FileKind, RestoreError, RestoreOptions, RestoreSummary};
use a3_types::text::pluralize;
use clap::Args;
use serde_json::json;

use super::settings::SettingFlags;
use crate::cli::cluster::backup::restore::RestoreArgs;
use crate::system::{SystemClock, SystemEntropy};
use crate::toolkit::CliError;
use crate::toolkit::client::{HostArgs, block_on};
use crate::toolkit::output::shell::quoted_path;
use crate::toolkit::output::{self, Output};

/// Restore a cluster from a directory, or one node from a file.
///
/// Given a directory from `a3 backup --cluster`, the command verifies the latest complete backup
/// and loads it into a running cluster of any size, including versions, expiry times and access
/// tokens. Newer values are left untouched, and skipped keys are listed. Rerun the command to
/// resume an interrupted restore. To bring back deleted keys, add --missing. To roll back newer
/// values too, use --prefix with --overwrite.
///
/// Given a file, the command takes the same settings as `a3 serve` and restores into the node's
/// data directory, which must be empty. The node becomes a new instance that replaces the old one.
/// When run as root, the command assigns the files to the directory's owner.
#[derive(Debug, Args)]
pub(in crate::cli) struct Restore {
    /// A node backup, a cluster backup, or a directory of cluster backups
    #[arg(value_name = "BACKUP")]
    file: PathBuf,
    #[command(flatten)]
    cluster: RestoreArgs,
    #[command(flatten)]
    target: HostArgs,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    settings: SettingFlags,
}

impl Restore {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        if self.file.is_dir() {
            return block_on(self.cluster.run(&self.file, &self.target.host, self.output));
        }
        if self.cluster.needs_cluster_backup() {
            return Err(CliError::Usage(explain_missing_cluster_backup(&self.file)));
        }

        self.restore_node()
    }

    fn restore_node(self) -> Result<(), CliError> {
        let (_, config) = self.settings.load()?;
        let options = RestoreOptions {
            file: self.file,
            data_dir: config.data_dir.clone(),
            node: config.node,
            mesh_address: config.mesh_address(),
            http_address: config.http_address(),
            now_ms: SystemClock.wall_ms(),
            features_max: config.features_max,
            has_ca: config.cluster_ca.is_some(),
        };
        let restored = a3_storage::restore(&options, &SystemEntropy::default())?;

        if self.output.is_json() {
            return output::print_json(&json!({
                "data_dir": options.data_dir.display().to_string(),
                "node": restored.about.node.to_string(),
                "instance": restored.instance.to_string(),
                "cluster_id": restored.about.cluster.to_string(),
                "taken_ms": restored.about.taken_ms,
                "records": restored.about.rows.records,
                "rebuilding": restored.rebuilding,
            }));
        }
        output::print_line(&summary(&options, &restored))
    }
}

/// Says that the options need a cluster backup, and how this file can be loaded instead.
fn explain_missing_cluster_backup(path: &Path) -> String {
    let file = path.display();
    let advice = match FileKind::of(path) {
        Ok(FileKind::Export) => ". To load an export, use `a3 import`".to_owned(),
        Ok(FileKind::Database) => format!(
            ". This is a node's backup, which has only that node's keys. To bring back each of \
             them that is missing, whatever its prefix, run: a3 export --backup {} | a3 import \
             --if-absent",
            quoted_path(path)
        ),
        Ok(_) => String::new(),
        Err(error) => return format!("{file}: {error}"),
    };
    format!(
        "{file} is not a directory; these options need a backup from a3 backup --cluster{advice}"
    )
}

fn summary(options: &RestoreOptions, restored: &RestoreSummary) -> String {
    let RestoreSummary { about, instance, members, rebuilding, secured } = restored;
    let node = about.node;
    let dir = options.data_dir.display();
    let old_instance = about.instance;
    let ca = if *secured { "CLUSTER_CA=FILE " } else { "" };

    let next_steps = if *rebuilding && *members == 2 {
        // With two members, the surviving one is not a majority and cannot admit the new instance.
        format!(
            "The cluster has 2 members. The other member cannot admit this instance without a \
             majority, so this node will not serve requests.\nSee docs/operations/recover.md \
             for how to use `a3 recover`. Never run both this instance and instance \
             {old_instance}."
        )
    } else if *rebuilding {
        format!(
            "The cluster has {members} members. Once instance {old_instance} has been down for \
             60 s, the others will admit the new one.\n\
             It then catches up with them and starts serving. Never run both instances."
        )
    } else {
        format!(
            "The node is the only member of its cluster and can serve requests immediately. Do \
             not start instance {old_instance} or any earlier\nrestore of this file: each would \
             be a second copy of the cluster."
        )
    };

    format!(
        "{dir}: {node} of cluster {}, {}, as a new instance {instance}\n{next_steps}\n\n\
         Start the node with its previous settings:\n  \
         {ca}NODE_NUM={} DATA_DIR={dir} a3 serve",
        about.cluster,
        pluralize(about.rows.records, "record"),
        node.0
    )
}

impl From<RestoreError> for CliError {
    fn from(error: RestoreError) -> Self {
        let text = error.to_string();
        match error {
            RestoreError::Open(_)
            | RestoreError::OtherNode { .. }
            | RestoreError::NotEmpty { .. }
            | RestoreError::Inside { .. }
            | RestoreError::NotAFile { .. } => CliError::Configuration(text),
            _ => CliError::Failed(text),
        }
    }
}

#[cfg(test)]
mod tests {
    use a3_types::{BackupMetadata, BackupRows, ClusterId, Epoch, InstanceId, NodeNum};
    use uuid::Uuid;

    use super::*;

    #[test]
    fn restore_summary_fits_the_number_of_members() {
        let summary_for = |members, rebuilding| {
            let options = RestoreOptions {
                file: "n1.db".into(),
                data_dir: "data".into(),
                node: NodeNum(1),
                mesh_address: String::new(),
                http_address: String::new(),
                now_ms: 0,
                features_max: None,
                has_ca: false,
            };
            let about = BackupMetadata {
                node: NodeNum(1),
                instance: InstanceId(Uuid::from_u128(1)),
                cluster: ClusterId(Uuid::from_u128(2)),
                epoch: Epoch(1),
                taken_ms: 0,
                program: String::new(),
                schema: 6,
                rows: BackupRows { records: 1, registers: 0, hints: 0 },
                secured: false,
            };
            let instance = InstanceId(Uuid::from_u128(3));
            summary(
                &options,
                &RestoreSummary { about, instance, members, rebuilding, secured: false },
            )
        };

        assert!(summary_for(3, true).contains("the others will admit the new one"));
        let two = summary_for(2, true);
        assert!(two.contains("will not serve"), "{two}");
        assert!(two.contains("recover.md"), "{two}");
        assert!(summary_for(1, false).contains("or any earlier\nrestore of this file"));
    }
}
