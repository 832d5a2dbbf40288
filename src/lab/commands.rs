//! Subcommands such as `a3 dev add` and `a3 dev cut`, which change a cluster that another `a3 dev`
//! process is running. Each command returns once its effect is visible on the nodes.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use a3_protocol::faults::DISCONNECT_TIMEOUT;
use a3_types::limits::{MEMBERS_MAX, WEIGHT_MAX, ZONE_BYTES_MAX};
use a3_types::{DiskFault, NodeNum};
use clap::{Args, Subcommand, ValueEnum};
use comfy_table::ContentArrangement;
use tokio::time::{Instant, sleep};

use super::cluster::{POLL_INTERVAL, READY_TIMEOUT, STOP_TIMEOUT};
use super::load::table::render;
use super::logs::LogsArgs;
use super::process::error_with_log;
use super::timeline::TimelineArgs;
use super::wait::{WaitCondition, WaitDeadline};
use crate::toolkit::CliError;
use crate::toolkit::arguments::{NodeArg, parse_duration_arg};
use crate::toolkit::client::credentials::use_dev_cluster;
use crate::toolkit::client::{self, Client, Host, check_ready};
use crate::toolkit::dev_control::request::{ControlRequest, FaultKind};
use crate::toolkit::dev_control::socket::{find_cluster_dir, request_state};
use crate::toolkit::dev_control::state::{DevNodeRow, DevState, PAUSED};
use crate::toolkit::output::terminal::fits_terminal;
use crate::toolkit::output::{self, Output, print_line};

/// How long a command waits for the nodes to notice that a peer went down or came back.
const PEER_DETECTION_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Subcommand)]
pub(super) enum DevCommand {
    /// Add a node to the cluster and start it.
    Add {
        /// Zone for the new node. Each key's replicas are spread across zones.
        #[arg(long, value_parser = parse_zone)]
        zone: Option<String>,
        /// The new node's share of the slots, relative to the other nodes.
        #[arg(long, value_parser = clap::value_parser!(u32).range(0..=i64::from(WEIGHT_MAX)))]
        weight: Option<u32>,
        #[command(flatten)]
        args: DevClusterArgs,
    },
    /// Stop a node without removing it from the cluster.
    Stop {
        /// Node, such as n2.
        #[arg(value_parser = parse_node)]
        node: u16,
        /// Kill the process immediately, like kill -9.
        #[arg(long)]
        kill: bool,
        #[command(flatten)]
        args: DevClusterArgs,
    },
    /// Start a stopped node or resume a paused one.
    #[command(aliases = ["resume", "unpause"])]
    Start {
        /// Node, such as n2.
        #[arg(value_parser = parse_node)]
        node: u16,
        #[command(flatten)]
        args: DevClusterArgs,
    },
    /// Kill a node's process, like kill -9.
    Kill {
        /// Node, such as n2.
        #[arg(value_parser = parse_node)]
        node: u16,
        #[command(flatten)]
        args: DevClusterArgs,
    },
    /// Pause a node's process until you run `a3 dev start` or `a3 dev heal`.
    Pause {
        /// Node, such as n2.
        #[arg(value_parser = parse_node)]
        node: u16,
        #[command(flatten)]
        args: DevClusterArgs,
    },
    /// Cut the links between two groups of nodes. Clients can still reach every node.
    Cut {
        /// Node or group, such as n2 or n2,n4.
        #[arg(value_parser = parse_group)]
        node: BTreeSet<u16>,
        /// Nodes on the other side of the cut, such as n1,n3 [default: all other nodes].
        #[arg(value_parser = parse_node, value_delimiter = ',')]
        from: Vec<u16>,
        #[command(flatten)]
        args: DevClusterArgs,
    },
    /// Delay each message to or from a node.
    ///
    /// A round trip takes twice the delay. The nodes need about two seconds to measure it and adapt
    /// their timeouts.
    Slow {
        /// Node, such as n2.
        #[arg(value_parser = parse_node)]
        node: u16,
        /// Delay, such as 200ms.
        #[arg(value_parser = parse_ms)]
        delay: u64,
        #[command(flatten)]
        args: DevClusterArgs,
    },
    /// Set a node's clock forward or back.
    Clock {
        /// Node, such as n2.
        #[arg(value_parser = parse_node)]
        node: u16,
        /// Offset from the real time, such as +90s or -90s.
        #[arg(value_parser = parse_offset, allow_hyphen_values = true)]
        offset: i64,
        #[command(flatten)]
        args: DevClusterArgs,
    },
    /// Simulate a full disk. The node rejects new values but still accepts deletes.
    Fill {
        /// Node, such as n2.
        #[arg(value_parser = parse_node)]
        node: u16,
        #[command(flatten)]
        args: DevClusterArgs,
    },
    /// Freeze a node's disk. The process keeps running, but its writes hang.
    Freeze {
        /// Node, such as n2.
        #[arg(value_parser = parse_node)]
        node: u16,
        #[command(flatten)]
        args: DevClusterArgs,
    },
    /// Make a node apply the next write but drop the response.
    Drop {
        /// Node, such as n2 [default: every node drops one response].
        #[arg(value_parser = parse_node)]
        node: Option<u16>,
        #[command(flatten)]
        args: DevClusterArgs,
    },
    /// Clear faults, resume paused nodes and restart dead ones.
    Heal {
        /// Clear only the faults on this node.
        #[arg(value_parser = parse_node)]
        node: Option<u16>,
        /// Restore only the links between NODE and these nodes.
        #[arg(value_parser = parse_node, value_delimiter = ',')]
        from: Vec<u16>,
        /// Clear only faults of this kind.
        #[arg(long, value_name = "KIND", conflicts_with = "from")]
        only: Option<FaultKind>,
        #[command(flatten)]
        args: DevClusterArgs,
    },
    /// Show a key's history: requests, messages between nodes and changes on disk.
    #[command(mut_arg("since", |since| since.env("A3_TIMELINE_SINCE")))]
    Timeline(TimelineArgs),
    /// Print the most recent lines of the nodes' logs and follow new output.
    Logs {
        /// Node, such as n2 [default: all].
        #[arg(value_parser = parse_node)]
        node: Option<u16>,
        #[command(flatten)]
        logs: LogsArgs,
        #[command(flatten)]
        args: DevClusterArgs,
    },
    /// Start, stop or inspect a workload that compares five ways to increment a counter.
    Load {
        switch: Option<LoadSwitch>,
        /// Show each method's most recent rejected request, stale read and lost update.
        #[arg(long, conflicts_with = "switch")]
        cases: bool,
        /// Interval between each client's increments, used with `on` [default: 200ms; longer on a
        /// slow disk].
        #[arg(long, value_name = "TIME", value_parser = parse_ms, requires = "switch")]
        interval: Option<u64>,
        /// Request timeout, used with `on` [default: 1s; longer on a slow disk].
        #[arg(long, value_name = "TIME", value_parser = parse_ms, requires = "switch")]
        timeout: Option<u64>,
        #[command(flatten)]
        args: DevClusterArgs,
    },
    /// List the nodes, their states and any active faults.
    #[command(aliases = ["list", "ps", "status"])]
    Ls {
        #[command(flatten)]
        args: DevClusterArgs,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum LoadSwitch {
    /// Start the workload and reset its statistics.
    On,
    /// Stop the workload and keep its statistics.
    Off,
}

/// Options that select the cluster and the output format.
#[derive(Debug, Args)]
pub(super) struct DevClusterArgs {
    /// Cluster directory [default: A3_DEV_DIR, or the directory of the cluster that was started
    /// without --dir].
    #[arg(long)]
    dir: Option<PathBuf>,
    #[command(flatten)]
    output: Output,
}

/// Parses a node name, such as `n2` or `2`.
fn parse_node(text: &str) -> Result<u16, String> {
    let NodeArg(number) = text.parse()?;
    if usize::from(number) > MEMBERS_MAX {
        return Err(format!("the highest node number is {MEMBERS_MAX}"));
    }
    Ok(number)
}

fn parse_group(text: &str) -> Result<BTreeSet<u16>, String> {
    text.split(',').map(parse_node).collect()
}

fn parse_zone(text: &str) -> Result<String, String> {
    if text.is_empty() || text.len() > ZONE_BYTES_MAX {
        return Err(format!("must be 1 to {ZONE_BYTES_MAX} bytes long"));
    }
    Ok(text.to_owned())
}

fn parse_ms(text: &str) -> Result<u64, String> {
    parse_duration_arg(text).map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
}

/// Parses an optionally signed duration into milliseconds.
fn parse_offset(text: &str) -> Result<i64, String> {
    let ms = parse_ms(text.strip_prefix(['+', '-']).unwrap_or(text))?;
    let ms = i64::try_from(ms).unwrap_or(i64::MAX);
    Ok(if text.starts_with('-') { -ms } else { ms })
}

impl DevCommand {
    pub(super) fn run(self) -> Result<(), CliError> {
        client::block_on(self.execute())
    }

    async fn execute(self) -> Result<(), CliError> {
        match self {
            Self::Ls { args } => args.print_nodes(
                &request_state(&args.select_cluster_dir().await?, &ControlRequest::Ls).await?,
            ),
            Self::Logs { node, logs, args } => {
                logs.run(&args.select_cluster_dir().await?, node, args.output).await
            }
            Self::Timeline(args) => args.run().await,

            Self::Add { zone, weight, args } => add(&args, zone, weight).await,
            Self::Start { node, args } => start(&args, node).await,
            Self::Stop { node, kill, args } => {
                stop(&args, node, kill, ControlRequest::Stop { node }.describe_effect()).await
            }
            Self::Kill { node, args } => {
                stop(&args, node, true, ControlRequest::Kill { node }.describe_effect()).await
            }

            Self::Load { switch: None, cases, args, .. } => show_load(&args, cases).await,
            Self::Load { switch: Some(switch), interval, timeout, args, .. } => {
                let on = switch == LoadSwitch::On;
                let request =
                    ControlRequest::Load { on, interval_ms: interval, timeout_ms: timeout };
                apply_and_show(&args, &request).await
            }

            Self::Pause { node, args } => {
                apply_and_show(&args, &ControlRequest::Pause { node }).await
            }
            Self::Cut { node, from, args } => cut(&args, &node, from).await,
            Self::Slow { node, delay, args } => {
                apply_and_show(&args, &ControlRequest::Slow { node, ms: delay }).await
            }
            Self::Clock { node, offset, args } => {
                apply_and_show(&args, &ControlRequest::Clock { node, ms: offset }).await
            }
            Self::Fill { node, args } => {
                apply_and_show(&args, &ControlRequest::Disk { node, fault: Some(DiskFault::Full) })
                    .await
            }
            Self::Freeze { node, args } => {
                apply_and_show(
                    &args,
                    &ControlRequest::Disk { node, fault: Some(DiskFault::Frozen) },
                )
                .await
            }
            Self::Drop { node, args } => {
                apply_and_show(&args, &ControlRequest::Drop { node }).await
            }
            Self::Heal { node, from, only, args } => {
                apply_and_show(&args, &ControlRequest::Heal { node, from, only }).await
            }
        }
    }
}

impl DevClusterArgs {
    /// Finds the cluster's directory, and makes this process use the cluster's credentials.
    async fn select_cluster_dir(&self) -> Result<PathBuf, CliError> {
        let dir = match &self.dir {
            Some(dir) => dir.clone(),
            None => find_cluster_dir().await?,
        };
        use_dev_cluster(&dir);
        Ok(dir)
    }

    /// Prints the nodes. The text format also lists the active faults.
    fn print_nodes(&self, state: &DevState) -> Result<(), CliError> {
        if self.output.is_json() {
            return output::print_json(&state.nodes);
        }

        let mut faults: Vec<String> =
            state.faults.descriptions().iter().map(ToString::to_string).collect();
        faults.extend(state.pending_response_drops.iter().map(|node| format!("drop n{node}")));
        let faults = match &faults[..] {
            [] => String::new(),
            faults => format!("\n\nfaults: {}", faults.join("; ")),
        };
        print_line(&format!("{}{faults}", self.render_table(&state.nodes)))
    }

    /// Formats the nodes as a table. If it is too wide for the terminal, the DATA column is
    /// replaced by a footer that shows the cluster directory.
    fn render_table(&self, rows: &[DevNodeRow]) -> String {
        let header = ["NODE", "PID", "STATE", "REST", "MESH", "DATA"];
        let cells = |row: &DevNodeRow| {
            let pid = row.pid.map_or_else(|| "-".to_owned(), |pid| pid.to_string());
            let name = format!("n{}", row.node);
            let rest = format!("http://{}", row.http_address);
            vec![name, pid, row.state.clone(), rest, row.mesh_address.clone()]
        };

        let mut wide = output::new_table(&header);
        wide.set_content_arrangement(ContentArrangement::Disabled);
        for row in rows {
            wide.add_row([cells(row), vec![row.data_dir.display().to_string()]].concat());
        }
        let wide = output::render_table(&wide);

        match rows.first().and_then(|row| row.data_dir.parent()) {
            Some(dir) if !self.output.is_wide() && !fits_terminal(&wide) => {
                let narrow =
                    output::render_rows(&header[..5], &rows.iter().map(cells).collect::<Vec<_>>());
                format!("{narrow}\n\ndata and logs: {}", dir.display())
            }
            _ => wide,
        }
    }

    /// Formats a newly started node and the URLs that it serves.
    fn format_node_urls(&self, row: &DevNodeRow) -> String {
        let url = format!("http://{}", row.http_address);
        format!(
            "{}\n\nconsole     {url}/\nSwagger UI  {url}/swagger-ui/\nmetrics     {url}/metrics",
            self.render_table(std::slice::from_ref(row))
        )
    }

    /// Prints `row` as JSON if that was requested, and `text` otherwise.
    fn show(&self, row: &DevNodeRow, text: &str) -> Result<(), CliError> {
        if self.output.is_json() { output::print_json(&[row]) } else { print_line(text) }
    }
}

/// Applies a request and prints its effect.
async fn apply_and_show(args: &DevClusterArgs, request: &ControlRequest) -> Result<(), CliError> {
    let state = apply(&args.select_cluster_dir().await?, request).await?;
    if args.output.is_json() {
        output::print_json(&state)
    } else {
        print_line(&request.describe_effect())
    }
}

/// Cuts each node of a group off from the others. The links within the group stay up.
async fn cut(
    args: &DevClusterArgs,
    group: &BTreeSet<u16>,
    mut from: Vec<u16>,
) -> Result<(), CliError> {
    let dir = args.select_cluster_dir().await?;
    if group.len() > 1 {
        from = nodes_across_cut(&request_state(&dir, &ControlRequest::Ls).await?, group, from)?;
    }

    // It is enough to wait for the last request to take effect, because each state update that the
    // nodes receive includes all earlier cuts.
    let requests =
        Vec::from_iter(group.iter().map(|&node| ControlRequest::Cut { node, from: from.clone() }));
    let Some((last, others)) = requests.split_last() else { return Ok(()) };
    for request in others {
        request_state(&dir, request).await?;
    }
    let state = apply(&dir, last).await?;

    let effects = Vec::from_iter(requests.iter().map(ControlRequest::describe_effect));
    if args.output.is_json() { output::print_json(&state) } else { print_line(&effects.join("\n")) }
}

/// Returns the nodes that `group` will be cut off from. Both sides are validated up front, so that
/// a bad argument cannot leave half a partition behind.
fn nodes_across_cut(
    state: &DevState,
    group: &BTreeSet<u16>,
    mut from: Vec<u16>,
) -> Result<Vec<u16>, CliError> {
    for &node in group {
        state.node(node)?;
    }

    if from.is_empty() {
        let others = state.nodes.iter().filter(|row| !row.has_left && !group.contains(&row.node));
        from.extend(others.map(|row| row.node));
    }
    if from.is_empty() || from.iter().any(|node| group.contains(node)) {
        return Err(CliError::Usage(
            "a cut needs two disjoint groups of nodes, such as 1,2 3".into(),
        ));
    }
    Ok(from)
}

/// Injects or heals a fault, and waits until the effect is visible on the nodes.
pub(super) async fn apply(dir: &Path, request: &ControlRequest) -> Result<DevState, CliError> {
    let reply = request_state(dir, request).await?;
    let mut state = WaitCondition::StateReceived(reply.serial).wait(dir, READY_TIMEOUT).await?;

    match request {
        // Give the nodes time to detect the cut. Until they do, failed writes report an unknown
        // outcome.
        ControlRequest::Cut { .. } => sleep(DISCONNECT_TIMEOUT + POLL_INTERVAL).await,
        ControlRequest::Load { .. } => {
            while state.is_planning_load() {
                sleep(POLL_INTERVAL).await;
                state = request_state(dir, &ControlRequest::Ls).await?;
            }
        }
        ControlRequest::Heal { .. } => {
            state = WaitCondition::Ready.wait(dir, READY_TIMEOUT).await?;
            wait_or_warn(dir, WaitCondition::Connected).await;

            // Report any node that died while we were waiting.
            for row in reply.running_nodes().filter_map(|row| state.node(row.node).ok()) {
                if row.pid.is_none() && !row.has_left {
                    return Err(error_with_log(
                        &format!("n{} {}", row.node, row.state),
                        &row.log_path,
                    ));
                }
            }
        }
        _ => {}
    }
    Ok(state)
}

async fn show_load(args: &DevClusterArgs, show_cases: bool) -> Result<(), CliError> {
    let state = request_state(&args.select_cluster_dir().await?, &ControlRequest::Ls).await?;
    let report = state.load_report.ok_or_else(|| {
        CliError::NotFound("the workload has not run yet; start it with a3 dev load on".into())
    })?;
    if args.output.is_json() {
        output::print_json(&report)
    } else {
        print_line(&render(&report, show_cases))
    }
}

async fn add(
    args: &DevClusterArgs,
    zone: Option<String>,
    weight: Option<u32>,
) -> Result<(), CliError> {
    let dir = args.select_cluster_dir().await?;
    let state = request_state(&dir, &ControlRequest::Add { zone, weight }).await?;
    let row = state.nodes.last().ok_or_else(|| CliError::Failed("no node was started".into()))?;

    let next = state.nodes.iter().rev().nth(1).map_or(1, |previous| previous.node + 1);
    if row.node != next {
        output::print_note(&format!(
            "one of n{next}'s ports is in use, so the new node is n{}",
            row.node
        ));
    }

    wait_ready(&dir, row).await?;
    args.show(row, &args.format_node_urls(row))
}

async fn start(args: &DevClusterArgs, node: u16) -> Result<(), CliError> {
    let dir = args.select_cluster_dir().await?;
    let was_paused = fetch_row(&dir, node).await?.state == PAUSED;
    let state = request_state(&dir, &ControlRequest::Start { node }).await?;
    let row = state.node(node)?;

    if state.faults.clock_offset_ms(NodeNum(node)) != 0 {
        // A node with a skewed clock may never become ready.
        wait_or_warn(&dir, WaitCondition::StateReceived(state.serial)).await;
    } else if !was_paused {
        wait_ready(&dir, row).await?;
    }
    wait_or_warn(&dir, WaitCondition::Connected).await;

    let text =
        if was_paused { format!("n{node} is running again") } else { args.format_node_urls(row) };
    args.show(row, &text)
}

async fn stop(args: &DevClusterArgs, node: u16, kill: bool, text: String) -> Result<(), CliError> {
    let dir = args.select_cluster_dir().await?;
    let request = if kill { ControlRequest::Kill { node } } else { ControlRequest::Stop { node } };
    request_state(&dir, &request).await?;

    let row = wait_stopped(&dir, node).await?;
    wait_or_warn(&dir, WaitCondition::PeerDown(node)).await;
    args.show(&row, &text)
}

/// Waits for the nodes to notice a change. A timeout is only a warning, because a node that is slow
/// for an unrelated reason must not fail the command.
async fn wait_or_warn(dir: &Path, condition: WaitCondition) {
    if let Err(error) = condition.wait(dir, PEER_DETECTION_TIMEOUT).await {
        output::print_note(&format!("a3: {error}"));
    }
}

/// Returns the current state of a node.
async fn fetch_row(dir: &Path, node: u16) -> Result<DevNodeRow, CliError> {
    request_state(dir, &ControlRequest::Ls).await?.node(node).cloned()
}

async fn wait_ready(dir: &Path, row: &DevNodeRow) -> Result<(), CliError> {
    let client = Client::new();
    let host = Host::from_address(row.http_address.clone());
    let node = row.node;
    output::print_note(&format!("starting n{node}; its log is {}", row.log_path.display()));

    let mut deadline = WaitDeadline::after(READY_TIMEOUT);
    loop {
        let Err(error) = check_ready(&client, &host, Duration::from_secs(1)).await else {
            return Ok(());
        };
        deadline.note_failure(node, &error);

        let current = fetch_row(dir, node).await?;
        if current.pid != row.pid {
            let message = format!("n{node} {} before it was ready", current.state);
            return Err(error_with_log(&message, &current.log_path));
        }
        if deadline.has_passed() {
            let message = format!(
                "n{node} is running, but not ready after {} s: {error}",
                deadline.timeout.as_secs()
            );
            return Err(error_with_log(&message, &current.log_path));
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn wait_stopped(dir: &Path, node: u16) -> Result<DevNodeRow, CliError> {
    let deadline = Instant::now() + STOP_TIMEOUT;
    loop {
        let row = fetch_row(dir, node).await?;
        if row.pid.is_none() {
            return Ok(row);
        }

        if Instant::now() >= deadline {
            let seconds = STOP_TIMEOUT.as_secs();
            return Err(CliError::Failed(format!(
                "n{node} did not stop within {seconds} s; kill it with a3 dev kill {node}"
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}
