//! The first screen of `a3 dev`, with the first things to try.

use std::path::Path;

use super::cluster::DevCluster;
use super::lessons::lesson::PAGES;
use super::plan::{DevNodePlan, quoted, quoted_path};
use super::process::is_a3;
use super::secure::DevSecurity;
use crate::cli::client::host::DEFAULT_ADDRESS;
use crate::cli::dev_control::socket::{DIR_VARIABLE, is_found};
use crate::cli::output::terminal::fitted;

/// The directory of a cluster.
pub(super) struct DevPlace<'a> {
    pub(super) dir: &'a Path,
    /// Whether it is removed at the end.
    pub(super) temporary: bool,
    pub(super) security: Option<DevSecurity>,
}

/// Returns the introduction. Each of its commands works in another terminal as it is printed.
pub(super) fn welcome(cluster: &DevCluster, place: &DevPlace<'_>) -> String {
    let nodes: Vec<&DevNodePlan> = cluster.nodes().map(|(node, _)| node).collect();
    let mut setup = Vec::new();
    if !is_a3(&cluster.program) {
        setup.push(format!("alias a3={}", quoted(&quoted_path(&cluster.program))));
    }
    if !is_found(place.dir) {
        setup.push(format!("export {DIR_VARIABLE}={}", quoted_path(place.dir)));
    }
    let mut parts = vec![match &setup[..] {
        [] => "Try these in another terminal:".to_owned(),
        setup => format!("In another terminal, begin with:\n  {}", setup.join("\n  ")),
    }];
    if let (Some(first), Some(last)) = (nodes.first(), nodes.last()) {
        parts.push(suggestions(first, last, place.security.as_ref()));
    }
    let prose = |text: String| fitted(&text, std::io::stdout());
    if let Some(files) = &place.security {
        parts.push(prose(format!("The token for the console is in {}", files.token.display())));
        let ca = quoted_path(&files.ca);
        parts.push(format!("To use a3 without --host:\n  export CLUSTER_CA={ca}"));
    }
    for node in cluster.stopped() {
        let start = cluster.command_line(&format!("start {}", node.number));
        parts.push(format!("{} is stopped. To start it:\n  {start}", node.name));
    }
    let end = if place.temporary { "removes" } else { "keeps" };
    parts.push(prose(format!("Ctrl-C stops the nodes and {end} {}", place.dir.display())));
    parts.join("\n\n")
}

/// Returns the table of things to try.
fn suggestions(first: &DevNodePlan, last: &DevNodePlan, security: Option<&DevSecurity>) -> String {
    let page = format!("http://{}", first.http());
    let is_default = security.is_none() && first.http().to_string() == DEFAULT_ADDRESS;
    let host = if is_default { String::new() } else { format!(" --host {}", first.name) };
    // With its options, the command is too long for one line.
    let secured = |files: &DevSecurity| format!("{} \\\n{:15}https", files.curl(), "");
    let curl = security.map_or("curl http".to_owned(), secured);
    // A single node has no link to cut.
    let fault = if first.number == last.number { "kill" } else { "cut" };
    let lessons = format!("{} lessons and challenges", PAGES.len());
    let rows = [
        ("See it", format!("{page}/"), "the console"),
        ("Learn it", "a3 learn".into(), lessons.as_str()),
        ("Use it", format!("a3 put color blue --trace{host}"), ""),
        ("", format!("{curl}://{}/kv/color", last.http()), ""),
        ("Break it", format!("a3 dev {fault} {}", last.number), ""),
        ("Heal it", "a3 dev heal".into(), ""),
        ("Look up", format!("{page}/swagger-ui/"), "the API"),
        ("", "a3 dev ls".into(), "nodes, ports and faults"),
    ];
    let line = |(title, what, about): (&str, String, &str)| {
        format!("  {title:10} {what:35} {about}").trim_end().to_owned()
    };
    rows.map(line).join("\n")
}
