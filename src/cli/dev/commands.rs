//! `a3 dev add`, `cut` and the like: change a cluster that another `a3 dev` runs. Each command
//! returns when the nodes show its effect.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use a3_protocol::faults::DISCONNECTED_AFTER;
use a3_types::limits::{MEMBERS_MAX, WEIGHT_MAX, ZONE_BYTES_MAX};
use a3_types::{DiskFault, NodeNum};
use clap::{Args, Subcommand, ValueEnum};
use comfy_table::ContentArrangement;
use tokio::time::{Instant, sleep};

use super::super::CliError;
use super::super::arguments::{NodeArg, duration};
use super::super::client::{self, Client, Host};
use super::super::cluster::health::ready;
use super::super::output::terminal::fits;
use super::super::output::{self, Output, line};
use super::cluster::{POLL_INTERVAL, READY, STOP};
use super::load::table::render;
use super::logs::LogsArgs;
use super::process::failed;
use super::wait::Settled;
use super::timeline::TimelineArgs;
use crate::cli::client::credentials::use_dev_cluster;
use crate::cli::dev_control::request::{ControlRequest, FaultKind};
use crate::cli::dev_control::socket::{ask, find};
use crate::cli::dev_control::state::{DevNodeRow, DevState, PAUSED};

/// How long a command waits for the nodes to notice each other. It succeeds without that.
const NOTICED: Duration = Duration::from_secs(20);

#[derive(Debug, Subcommand)]
pub(super) enum DevCommand {
    /// Add a node to the cluster and start it.
    Add {
        /// Zone for the new node. Each key's replicas are spread across zones.
        #[arg(long, value_parser = zone)]
        zone: Option<String>,
        /// The new node's share of the slots, relative to the other nodes.
        #[arg(long, value_parser = clap::value_parser!(u32).range(0..=i64::from(WEIGHT_MAX)))]
        weight: Option<u32>,
        #[command(flatten)]
        asked: DevClusterArgs,
    },
    /// Stop a node without removing it from the cluster.
    Stop {
        /// Node, such as n2.
        #[arg(value_parser = member)]
        node: u16,
        /// Kill the process immediately, like kill -9.
        #[arg(long)]
        kill: bool,
        #[command(flatten)]
        asked: DevClusterArgs,
    },
    /// Start a stopped node or resume a paused one.
    #[command(aliases = ["resume", "unpause"])]
    Start {
        /// Node, such as n2.
        #[arg(value_parser = member)]
        node: u16,
        #[command(flatten)]
        asked: DevClusterArgs,
    },
    /// Kill a node's process, like kill -9.
    Kill {
        /// Node, such as n2.
        #[arg(value_parser = member)]
        node: u16,
        #[command(flatten)]
        asked: DevClusterArgs,
    },
    /// Pause a node's process until you run `a3 dev start` or `a3 dev heal`.
    Pause {
        /// Node, such as n2.
        #[arg(value_parser = member)]
        node: u16,
        #[command(flatten)]
        asked: DevClusterArgs,
    },
    /// Cut the links between two groups of nodes. Clients can still reach every node.
    Cut {
        /// Node or group, such as n2 or n2,n4.
        #[arg(value_parser = group)]
        node: BTreeSet<u16>,
        /// Nodes on the other side of the cut, such as n1,n3 [default: all other nodes].
        #[arg(value_parser = member, value_delimiter = ',')]
        from: Vec<u16>,
        #[command(flatten)]
        asked: DevClusterArgs,
    },
    /// Delay each message to or from a node.
    Slow {
        /// Node, such as n2.
        #[arg(value_parser = member)]
        node: u16,
        /// Delay, such as 200ms.
        #[arg(value_parser = milliseconds)]
        delay: u64,
        #[command(flatten)]
        asked: DevClusterArgs,
    },
    /// Set a node's clock forward or back.
    Clock {
        /// Node, such as n2.
        #[arg(value_parser = member)]
        node: u16,
        /// Offset from the real time, such as +90s or -90s.
        #[arg(value_parser = offset, allow_hyphen_values = true)]
        offset: i64,
        #[command(flatten)]
        asked: DevClusterArgs,
    },
    /// Simulate a full disk. The node rejects new values but still accepts deletes.
    Fill {
        /// Node, such as n2.
        #[arg(value_parser = member)]
        node: u16,
        #[command(flatten)]
        asked: DevClusterArgs,
    },
    /// Freeze a node's disk. The process keeps running, but its writes hang.
    Freeze {
        /// Node, such as n2.
        #[arg(value_parser = member)]
        node: u16,
        #[command(flatten)]
        asked: DevClusterArgs,
    },
    /// Make a node apply the next write but drop the response.
    Drop {
        /// Node, such as n2 [default: every node drops one response].
        #[arg(value_parser = member)]
        node: Option<u16>,
        #[command(flatten)]
        asked: DevClusterArgs,
    },
    /// Clear faults, resume paused nodes and restart dead ones.
    Heal {
        /// Clear only the faults on this node.
        #[arg(value_parser = member)]
        node: Option<u16>,
        /// Restore only the links between NODE and these nodes.
        #[arg(value_parser = member, value_delimiter = ',')]
        from: Vec<u16>,
        /// Clear only faults of this kind.
        #[arg(long, value_name = "KIND", conflicts_with = "from")]
        only: Option<FaultKind>,
        #[command(flatten)]
        asked: DevClusterArgs,
    },
    /// Show a key's history: requests, messages between nodes and changes on disk.
    #[command(mut_arg("since", |since| since.env("A3_TIMELINE_SINCE")))]
    Timeline(TimelineArgs),
    /// Print the most recent lines of the nodes' logs and follow new output.
    Logs {
        /// Node, such as n2 [default: all].
        #[arg(value_parser = member)]
        node: Option<u16>,
        #[command(flatten)]
        logs: LogsArgs,
        #[command(flatten)]
        asked: DevClusterArgs,
    },
    /// Start, stop or inspect a workload that compares five ways to increment a counter.
    Load {
        switch: Option<LoadSwitch>,
        /// Show each method's most recent rejected request, stale read and lost update.
        #[arg(long, conflicts_with = "switch")]
        cases: bool,
        /// Interval between each client's increments, used with `on` [default: 200ms; longer on a
        /// slow disk].
        #[arg(long, value_name = "TIME", value_parser = milliseconds, requires = "switch")]
        interval: Option<u64>,
        /// Request timeout, used with `on` [default: 1s; longer on a slow disk].
        #[arg(long, value_name = "TIME", value_parser = milliseconds, requires = "switch")]
        timeout: Option<u64>,
        #[command(flatten)]
        asked: DevClusterArgs,
    },
    /// List the nodes, their states and any active faults.
    #[command(aliases = ["list", "ps", "status"])]
    Ls {
        #[command(flatten)]
        asked: DevClusterArgs,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum LoadSwitch {
    /// Start the workload and reset its statistics.
    On,
    /// Stop the workload and keep its statistics.
    Off,
}

/// The options that choose the cluster and the output.
#[derive(Debug, Args)]
pub(super) struct DevClusterArgs {
    /// Cluster directory [default: A3_DEV_DIR, or the directory of the cluster that was started
    /// without --dir].
    #[arg(long)]
    dir: Option<PathBuf>,
    #[command(flatten)]
    output: Output,
}

/// Returns the number of a node.
fn member(text: &str) -> Result<u16, String> {
    let NodeArg(number) = text.parse()?;
    let is_possible = usize::from(number) <= MEMBERS_MAX;
    is_possible.then_some(number).ok_or_else(|| format!("the highest node number is {MEMBERS_MAX}"))
}

fn group(text: &str) -> Result<BTreeSet<u16>, String> {
    text.split(',').map(member).collect()
}

fn zone(text: &str) -> Result<String, String> {
    if text.is_empty() || text.len() > ZONE_BYTES_MAX {
        return Err(format!("must have 1 to {ZONE_BYTES_MAX} bytes"));
    }
    Ok(text.to_owned())
}

fn milliseconds(text: &str) -> Result<u64, String> {
    duration(text).map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
}

/// Parses a duration with an optional sign, as milliseconds.
fn offset(text: &str) -> Result<i64, String> {
    let ms = milliseconds(text.strip_prefix(['+', '-']).unwrap_or(text))?;
    let ms = i64::try_from(ms).unwrap_or(i64::MAX);
    Ok(if text.starts_with('-') { -ms } else { ms })
}

impl DevCommand {
    pub(super) fn run(self) -> Result<(), CliError> {
        client::block_on(async {
            let (args, request) = match self {
                Self::Ls { asked } => {
                    return asked.list(&ask(&asked.dir().await?, &ControlRequest::Ls).await?);
                }
                Self::Logs { node, logs, asked } => {
                    return logs.run(&asked.dir().await?, node, asked.output).await;
                }
                Self::Timeline(args) => return args.run().await,
                Self::Add { zone, weight, asked } => return add(&asked, zone, weight).await,
                Self::Start { node, asked } => return start(&asked, node).await,
                Self::Stop { node, kill, asked } => {
                    return stop(&asked, node, kill, ControlRequest::Stop { node }.effect()).await;
                }
                Self::Kill { node, asked } => {
                    return stop(&asked, node, true, ControlRequest::Kill { node }.effect()).await;
                }
                Self::Load { switch: None, cases, asked, .. } => {
                    return show_load(&asked, cases).await;
                }
                Self::Load { switch: Some(switch), interval, timeout, asked, .. } => {
                    let on = switch == LoadSwitch::On;
                    (asked, ControlRequest::Load { on, interval_ms: interval, timeout_ms: timeout })
                }
                Self::Pause { node, asked } => (asked, ControlRequest::Pause { node }),
                Self::Cut { node, from, asked } => return cut(&asked, &node, from).await,
                Self::Slow { node, delay: ms, asked } => (asked, ControlRequest::Slow { node, ms }),
                Self::Clock { node, offset, asked } => {
                    (asked, ControlRequest::Clock { node, ms: offset })
                }
                Self::Fill { node, asked } => {
                    (asked, ControlRequest::Disk { node, fault: Some(DiskFault::Full) })
                }
                Self::Freeze { node, asked } => {
                    (asked, ControlRequest::Disk { node, fault: Some(DiskFault::Frozen) })
                }
                Self::Drop { node, asked } => (asked, ControlRequest::Drop { node }),
                Self::Heal { node, from, only, asked } => {
                    (asked, ControlRequest::Heal { node, from, only })
                }
            };
            change(&args, &request).await
        })
    }
}

impl DevClusterArgs {
    async fn dir(&self) -> Result<PathBuf, CliError> {
        let dir = match &self.dir {
            Some(dir) => dir.clone(),
            None => find().await?,
        };
        use_dev_cluster(&dir);
        Ok(dir)
    }

    /// Prints the nodes, and for people the faults.
    fn list(&self, state: &DevState) -> Result<(), CliError> {
        if self.output.is_json() {
            return output::json(&state.nodes);
        }
        let mut faults: Vec<String> =
            state.faults.names().iter().map(ToString::to_string).collect();
        faults.extend(state.drops.iter().map(|node| format!("drop n{node}")));
        let faults = match &faults[..] {
            [] => String::new(),
            faults => format!("\n\nfaults: {}", faults.join("; ")),
        };
        line(&format!("{}{faults}", self.table(&state.nodes)))
    }

    /// Formats the nodes as a table. If it is too wide, their directory is named once below it.
    fn table(&self, rows: &[DevNodeRow]) -> String {
        let header = ["NODE", "PID", "STATE", "REST", "MESH", "DATA"];
        let cells = |row: &DevNodeRow| {
            let pid = row.pid.map_or_else(|| "-".to_owned(), |pid| pid.to_string());
            let (name, rest) = (format!("n{}", row.node), format!("http://{}", row.http));
            vec![name, pid, row.state.clone(), rest, row.mesh.clone()]
        };
        let mut whole = output::table(&header);
        whole.set_content_arrangement(ContentArrangement::Disabled);
        for row in rows {
            whole.add_row([cells(row), vec![row.data_dir.display().to_string()]].concat());
        }
        let whole = output::rendered(&whole);
        match rows.first().and_then(|row| row.data_dir.parent()) {
            Some(dir) if !self.output.is_wide() && !fits(&whole) => {
                let short = output::rows(&header[..5], &rows.iter().map(cells).collect::<Vec<_>>());
                format!("{short}\n\ndata and logs: {}", dir.display())
            }
            _ => whole,
        }
    }

    /// Formats a node that has started, with its addresses.
    fn addresses(&self, row: &DevNodeRow) -> String {
        let at = format!("http://{}", row.http);
        format!(
            "{}\n\nconsole     {at}/\nSwagger UI  {at}/swagger-ui/\nmetrics     {at}/metrics",
            self.table(std::slice::from_ref(row))
        )
    }

    /// Prints a node as JSON, or a text for people.
    fn show(&self, row: &DevNodeRow, text: &str) -> Result<(), CliError> {
        if self.output.is_json() { output::json(&[row]) } else { line(text) }
    }
}

async fn change(args: &DevClusterArgs, request: &ControlRequest) -> Result<(), CliError> {
    let state = apply(&args.dir().await?, request).await?;
    if args.output.is_json() { output::json(&state) } else { line(&request.effect()) }
}

/// Cuts each node of a group off from the others. The links within the group stay up.
async fn cut(
    args: &DevClusterArgs,
    group: &BTreeSet<u16>,
    mut from: Vec<u16>,
) -> Result<(), CliError> {
    let dir = args.dir().await?;
    if group.len() > 1 {
        // A wrong argument must not leave half of a partition behind.
        let state = ask(&dir, &ControlRequest::Ls).await?;
        group.iter().try_for_each(|node| state.node(*node).map(drop))?;
        if from.is_empty() {
            let others = state.nodes.iter().filter(|row| !row.left && !group.contains(&row.node));
            from.extend(others.map(|row| row.node));
        }
        if from.is_empty() || from.iter().any(|node| group.contains(node)) {
            return Err(CliError::Usage(
                "a cut needs two sides with no node in common, such as 1,2 3".into(),
            ));
        }
    }
    let requests =
        Vec::from_iter(group.iter().map(|&node| ControlRequest::Cut { node, from: from.clone() }));
    let Some((last, others)) = requests.split_last() else { return Ok(()) };
    for request in others {
        ask(&dir, request).await?;
    }
    let state = apply(&dir, last).await?;
    let effects = Vec::from_iter(requests.iter().map(ControlRequest::effect));
    if args.output.is_json() { output::json(&state) } else { line(&effects.join("\n")) }
}

/// Orders or heals a fault, and waits until the nodes show the effect.
pub(super) async fn apply(dir: &Path, request: &ControlRequest) -> Result<DevState, CliError> {
    let asked = ask(dir, request).await?;
    let mut state = Settled::Informed(asked.serial).wait(dir, READY).await?;
    match request {
        // Until then, the outcome of a refused write is unknown.
        ControlRequest::Cut { .. } => sleep(DISCONNECTED_AFTER + POLL_INTERVAL).await,
        ControlRequest::Load { .. } => {
            while state.is_planning_load() {
                sleep(POLL_INTERVAL).await;
                state = ask(dir, &ControlRequest::Ls).await?;
            }
        }
        ControlRequest::Heal { .. } => {
            state = Settled::Ready.wait(dir, READY).await?;
            notice(dir, Settled::Connected).await;
            for row in asked.running().filter_map(|row| state.node(row.node).ok()) {
                if row.pid.is_none() && !row.left {
                    return Err(failed(&format!("n{} {}", row.node, row.state), &row.log));
                }
            }
        }
        _ => {}
    }
    Ok(state)
}

async fn show_load(args: &DevClusterArgs, has_cases: bool) -> Result<(), CliError> {
    let state = ask(&args.dir().await?, &ControlRequest::Ls).await?;
    let report = state.load.ok_or_else(|| {
        CliError::NotFound("the clients have not run yet; start them with a3 dev load on".into())
    })?;
    if args.output.is_json() { output::json(&report) } else { line(&render(&report, has_cases)) }
}

async fn add(
    args: &DevClusterArgs,
    zone: Option<String>,
    weight: Option<u32>,
) -> Result<(), CliError> {
    let dir = args.dir().await?;
    let state = ask(&dir, &ControlRequest::Add { zone, weight }).await?;
    let row = state.nodes.last().ok_or_else(|| CliError::Failed("no node was started".into()))?;
    let next = state.nodes.iter().rev().nth(1).map_or(1, |before| before.node + 1);
    if row.node != next {
        output::note(&format!("a port of n{next} is in use, so the new node is n{}", row.node));
    }
    wait_ready(&dir, row).await?;
    args.show(row, &args.addresses(row))
}

async fn start(args: &DevClusterArgs, node: u16) -> Result<(), CliError> {
    let dir = args.dir().await?;
    let was_paused = fetch_row(&dir, node).await?.state == PAUSED;
    let state = ask(&dir, &ControlRequest::Start { node }).await?;
    let row = state.node(node)?;
    if state.faults.clock_ms(NodeNum(node)) != 0 {
        // A node with a wrong clock may never be ready.
        notice(&dir, Settled::Informed(state.serial)).await;
    } else if !was_paused {
        wait_ready(&dir, row).await?;
    }
    notice(&dir, Settled::Connected).await;
    args.show(
        row,
        &if was_paused { format!("n{node} is running again") } else { args.addresses(row) },
    )
}

async fn stop(args: &DevClusterArgs, node: u16, kill: bool, text: String) -> Result<(), CliError> {
    let dir = args.dir().await?;
    let request = if kill { ControlRequest::Kill { node } } else { ControlRequest::Stop { node } };
    ask(&dir, &request).await?;
    let row = wait_stopped(&dir, node).await?;
    notice(&dir, Settled::Missing(node)).await;
    args.show(&row, &text)
}

/// Waits for the nodes to notice a change. A node that is slow for another reason must not fail the
/// command.
async fn notice(dir: &Path, settled: Settled) {
    if let Err(error) = settled.wait(dir, NOTICED).await {
        output::note(&format!("a3: {error}"));
    }
}

/// Returns the current state of a node.
async fn fetch_row(dir: &Path, node: u16) -> Result<DevNodeRow, CliError> {
    ask(dir, &ControlRequest::Ls).await?.node(node).cloned()
}

async fn wait_ready(dir: &Path, started: &DevNodeRow) -> Result<(), CliError> {
    let (client, host, node) = (Client::new(), Host::of(started.http.clone()), started.node);
    output::note(&format!("starting n{node}; its log is {}", started.log.display()));
    let deadline = Instant::now() + READY;
    loop {
        let Err(error) = ready(&client, &host, Duration::from_secs(1)).await else { return Ok(()) };
        let now = fetch_row(dir, node).await?;
        if now.pid != started.pid {
            return Err(failed(&format!("n{node} {} before it was ready", now.state), &now.log));
        }
        if Instant::now() >= deadline {
            let what =
                format!("n{node} is running, but not ready after {} s: {error}", READY.as_secs());
            return Err(failed(&what, &now.log));
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn wait_stopped(dir: &Path, node: u16) -> Result<DevNodeRow, CliError> {
    let deadline = Instant::now() + STOP;
    loop {
        let now = fetch_row(dir, node).await?;
        if now.pid.is_none() {
            return Ok(now);
        }
        if Instant::now() >= deadline {
            let seconds = STOP.as_secs();
            return Err(CliError::Failed(format!(
                "n{node} has not stopped after {seconds} s; kill it with a3 dev kill {node}"
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}
