//! The welcome screen of `a3 dev`, which suggests a few things to try.

use std::path::Path;

use super::cluster::DevCluster;
use super::lessons::lesson::BUILT_IN_LESSON_SOURCES;
use super::plan::DevNodePlan;
use super::process::is_on_path;
use super::secure::DevSecurity;
use crate::toolkit::client::dev_nodes::SUGGESTED_HOSTS_MAX;
use crate::toolkit::client::host::DEFAULT_ADDRESS;
use crate::toolkit::dev_control::socket::{DEV_DIR_ENV_VAR, is_discoverable};
use crate::toolkit::output::shell::{quoted_path, shell_quote};
use crate::toolkit::output::terminal::wrap_if_terminal;

/// The directory and credential files that belong to a cluster.
pub(super) struct DevWorkspace<'a> {
    pub(super) dir: &'a Path,
    /// Whether the directory is removed when the cluster stops.
    pub(super) temporary: bool,
    pub(super) security: Option<DevSecurity>,
}

/// Returns the welcome text. Every command in it can be pasted into another terminal as is.
pub(super) fn welcome_text(cluster: &DevCluster, workspace: &DevWorkspace<'_>) -> String {
    let nodes: Vec<&DevNodePlan> = cluster.running_nodes().map(|(node, _)| node).collect();
    let mut paragraphs = vec![other_terminal_instructions(cluster, workspace)];
    if let Some((first, last)) = nodes.first().zip(nodes.last()) {
        paragraphs.push(suggestions(first, last, workspace.security.as_ref()));
    }

    let wrap = |text: String| wrap_if_terminal(&text, std::io::stdout());
    if !has_default_address(cluster) {
        paragraphs
            .push("The docs use ports 8001 and up. Replace them with the ports above.".into());
    }
    if let Some(files) = &workspace.security {
        paragraphs
            .push(wrap(format!("The console's access token is in {}", files.token.display())));
    }

    for node in cluster.stopped_nodes() {
        let start = cluster.command_line(&format!("start {}", node.number));
        paragraphs.push(format!("{} is stopped. To start it:\n  {start}", node.name));
    }

    let verb = if workspace.temporary { "removes" } else { "keeps" };
    paragraphs.push(wrap(format!("Ctrl-C stops the nodes and {verb} {}", workspace.dir.display())));
    paragraphs.join("\n\n")
}

/// Tells the user what another terminal needs in order to find this binary and this cluster.
fn other_terminal_instructions(cluster: &DevCluster, workspace: &DevWorkspace<'_>) -> String {
    let dir = workspace.dir;
    let mut commands = Vec::new();
    if !is_on_path(&cluster.binary) {
        commands.push(format!("alias a3={}", shell_quote(&quoted_path(&cluster.binary))));
    }
    if !is_discoverable(dir) {
        commands.push(format!("export {DEV_DIR_ENV_VAR}={}", quoted_path(dir)));
    }
    if !has_default_address(cluster) {
        let nodes = cluster.running_nodes().take(SUGGESTED_HOSTS_MAX);
        let hosts: Vec<_> = nodes.map(|(node, _)| node.http_host().to_string()).collect();
        commands.push(format!("export A3_HOST={}", hosts.join(",")));
    }
    if let Some(files) = &workspace.security {
        commands.push(format!("export CLUSTER_CA={}", quoted_path(&files.ca)));
    }

    if commands.is_empty() {
        "Try these in another terminal:".to_owned()
    } else {
        format!("In another terminal, begin with:\n  {}", commands.join("\n  "))
    }
}

/// Whether clients reach this cluster without being given an address. If not, they may reach
/// another user's cluster instead.
fn has_default_address(cluster: &DevCluster) -> bool {
    cluster.node_rows().iter().any(|row| row.http_address == DEFAULT_ADDRESS)
}

/// Returns the table of things to try.
fn suggestions(first: &DevNodePlan, last: &DevNodePlan, security: Option<&DevSecurity>) -> String {
    let url = format!("http://{}", first.http_host());
    let is_default = security.is_none() && first.http_host().to_string() == DEFAULT_ADDRESS;
    let host = if is_default { String::new() } else { format!(" --host {}", first.name) };
    let curl = match security {
        // The extra options make the command too long for one line.
        Some(files) => format!("{} \\\n{:15}https", files.curl_command(), ""),
        None => "curl http".to_owned(),
    };
    // A single-node cluster has no links to cut, so suggest killing the node instead.
    let fault = if first.number == last.number { "kill" } else { "cut" };
    let lessons = format!("{} lessons and challenges", BUILT_IN_LESSON_SOURCES.len());

    let rows = [
        ("See it", format!("{url}/"), "the console"),
        ("Learn it", "a3 learn".into(), lessons.as_str()),
        ("Use it", format!("a3 put color blue --trace{host}"), ""),
        ("", format!("{curl}://{}/kv/color", last.http_host()), ""),
        ("Break it", format!("a3 dev {fault} {}", last.number), ""),
        ("Heal it", "a3 dev heal".into(), ""),
        ("Look up", format!("{url}/swagger-ui/"), "the API"),
        ("", "a3 dev ls".into(), "nodes, ports and faults"),
    ];
    let line = |(title, action, note): (&str, String, &str)| {
        format!("  {title:10} {action:35} {note}").trim_end().to_owned()
    };
    rows.map(line).join("\n")
}
