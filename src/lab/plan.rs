//! Chooses the names, ports and command-line arguments of a development cluster's nodes.

use std::ffi::OsString;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use a3_storage::read_identity;
use a3_types::Identity;
use serde::{Deserialize, Serialize};
use tokio::net::TcpSocket;

use crate::toolkit::CliError;
use crate::toolkit::client::Host;

/// The address on which all nodes listen.
const LOOPBACK: &str = "127.0.0.1";
/// The offset from a node's REST port to its default mesh port, so that `--base-port` moves both.
const MESH_PORT_OFFSET: u16 = 50_051 - 8001;
/// How many times to ask the OS for a free mesh port. Retries are needed because the OS may return
/// a port that is already assigned to a node that has not started yet.
const PORT_ATTEMPTS_MAX: usize = 16;
/// The file that remembers added and stopped nodes between runs.
const SAVED_NODES_FILE: &str = "nodes.json";

/// The name, ports and file paths of one node.
#[derive(Clone, Debug)]
pub(super) struct DevNodePlan {
    pub(super) number: u16,
    pub(super) name: String,
    http_port: u16,
    /// If the default port would exceed 65535, this is 0 until a free port is chosen.
    mesh_port: u16,
    /// Keeps the node's ports reserved. See [`reserve_free_port`].
    _port_reservations: Arc<[TcpSocket]>,
    pub(super) data_dir: PathBuf,
    pub(super) log_path: PathBuf,
}

impl DevNodePlan {
    pub(super) fn http_host(&self) -> Host {
        local_host(self.http_port)
    }

    pub(super) fn mesh_address(&self) -> String {
        format!("{LOOPBACK}:{}", self.mesh_port)
    }

    /// Whether a process is listening on the node's REST port.
    pub(super) fn is_listening(&self) -> bool {
        probe_port(self.http_port).is_err()
    }

    /// Returns the identity in the node's data directory, if the node has peers.
    pub(super) fn member_identity(&self) -> Option<Identity> {
        read_identity(&self.data_dir).ok()?.filter(Identity::has_peers)
    }

    /// Returns the REST ports at which the node's cluster may already be running: the node's own
    /// port, and those that go with the mesh ports of its peers in the previous run.
    pub(super) fn occupied_rest_ports(&self) -> Vec<u16> {
        let is_occupied = |port: &u16| probe_port(*port).is_err();
        let peers =
            self.member_identity().into_iter().flat_map(|identity| identity.known_addresses);
        let mesh_ports = peers.filter_map(|peer| Some(peer.parse::<SocketAddr>().ok()?.port()));
        let rest_ports =
            mesh_ports.filter(is_occupied).filter_map(|port| port.checked_sub(MESH_PORT_OFFSET));
        rest_ports.chain([self.http_port]).filter(is_occupied).collect()
    }

    fn check_port(&self, port: u16, flag: &str) -> Result<(), CliError> {
        let Err(error) = probe_port(port) else { return Ok(()) };

        let reason = match error.kind() {
            io::ErrorKind::AddrInUse => "it is already in use (is another a3 dev running?)".into(),
            _ => error.to_string(),
        };
        Err(CliError::Failed(format!(
            "{} cannot listen on port {port}: {reason}; choose other ports with a3 dev {flag} PORT",
            self.name
        )))
    }
}

pub(super) fn local_host(port: u16) -> Host {
    Host::from_address(format!("{LOOPBACK}:{port}"))
}

/// Briefly binds a port to check that it is free, and returns it. Port 0 picks any free port.
fn probe_port(port: u16) -> io::Result<u16> {
    Ok(TcpListener::bind((LOOPBACK, port))?.local_addr()?.port())
}

/// Picks a free port and reserves it by adding a bound socket to `sockets`. The port stays reserved
/// even while the node is down.
///
/// The socket does not listen, so connections are refused and the node can still bind the port, but
/// Linux will not hand the port out to other programs. On other systems the node's bind would fail,
/// so the port is not reserved there.
fn reserve_free_port(sockets: &mut Vec<TcpSocket>) -> io::Result<u16> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
    socket.set_reuseaddr(true)?;
    let port = socket.local_addr()?.port();

    if cfg!(target_os = "linux") {
        sockets.push(socket);
    }
    Ok(port)
}

pub(super) fn node_data_dir(cluster_dir: &Path, number: u16) -> PathBuf {
    cluster_dir.join(format!("node{number}"))
}

pub(super) fn node_log_path(cluster_dir: &Path, number: u16) -> PathBuf {
    cluster_dir.join(format!("node{number}.log"))
}

/// The settings that persist between runs for a node that was added or stopped.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SavedDevNode {
    pub(super) node: u16,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) zone: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) weight: Option<u32>,
    /// Whether the node stays stopped when the cluster starts.
    #[serde(default)]
    pub(super) stopped: bool,
    /// Whether the node has left the cluster, in which case it would exit again if started.
    #[serde(default)]
    pub(super) left: bool,
}

/// Returns the nodes that an earlier run saved in `dir`.
///
/// # Errors
/// Fails if the file cannot be read.
pub(super) fn saved_nodes(dir: &Path) -> Result<Vec<SavedDevNode>, CliError> {
    let path = dir.join(SAVED_NODES_FILE);
    let text = match std::fs::read(&path) {
        Ok(text) => text,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(e) => return Err(CliError::for_path(&path, e)),
    };
    serde_json::from_slice(&text).map_err(|e| CliError::for_path(&path, e))
}

/// The cluster-wide options, from which each node's settings are derived.
#[derive(Clone, Debug)]
pub(super) struct DevClusterPlan {
    /// The number of nodes that bootstrap the cluster. Their numbers begin at 1.
    pub(super) initial_node_count: u16,
    rf: u8,
    /// The first REST port. If `None`, each node uses any free port.
    base_port: Option<u16>,
    /// The first mesh port. If `None`, a node uses any free port when its default is taken.
    mesh_base_port: Option<u16>,
    pub(super) dir: PathBuf,
    /// The CA file, if the cluster is secured.
    pub(super) ca_path: Option<PathBuf>,
}

impl DevClusterPlan {
    /// Plans a cluster in `dir`.
    ///
    /// # Errors
    /// Fails if the ports exceed 65535, or overlap.
    pub(super) fn new(
        initial_node_count: u16,
        rf: u8,
        base_port: Option<u16>,
        mesh_base_port: Option<u16>,
        dir: &Path,
    ) -> Result<Self, CliError> {
        let plan = Self {
            initial_node_count,
            rf,
            base_port,
            mesh_base_port,
            dir: dir.into(),
            ca_path: None,
        };
        // If the last node's ports are valid, so are all the others.
        plan.plan_node(initial_node_count)?;
        Ok(plan)
    }

    /// Checks that there are enough distinct ports for the nodes up to `number`.
    fn check_port_ranges(&self, number: u16) -> Result<(), CliError> {
        let highest_base = self.base_port.max(self.mesh_base_port).unwrap_or(0);
        if highest_base.checked_add(number).is_none() {
            let advice = "choose a lower --base-port or --mesh-base-port";
            return Err(CliError::Usage(format!("the nodes' ports would exceed 65535: {advice}")));
        }

        if let Some((rest, mesh)) = self.base_port.zip(self.mesh_base_port)
            && rest.abs_diff(mesh) < number
        {
            return Err(CliError::Usage(
                "the REST ports and the mesh ports overlap: choose another --mesh-base-port".into(),
            ));
        }
        Ok(())
    }

    /// Plans a node with its default ports.
    ///
    /// # Errors
    /// Fails if no valid ports are left for the node.
    pub(super) fn plan_node(&self, number: u16) -> Result<DevNodePlan, CliError> {
        self.check_port_ranges(number)?;

        let mut reserved = Vec::new();
        let mut port = |first: Option<u16>| match first {
            Some(first) => Ok(first + number - 1),
            None => reserve_free_port(&mut reserved)
                .map_err(|e| CliError::Failed(format!("cannot find a free port: {e}"))),
        };
        let http_port = port(self.base_port)?;
        let mesh_port = match (self.base_port, self.mesh_base_port) {
            (Some(_), None) => http_port.checked_add(MESH_PORT_OFFSET).unwrap_or(0),
            (_, first) => port(first)?,
        };

        Ok(DevNodePlan {
            number,
            name: format!("n{number}"),
            http_port,
            mesh_port,
            _port_reservations: reserved.into(),
            data_dir: node_data_dir(&self.dir, number),
            log_path: node_log_path(&self.dir, number),
        })
    }

    /// Checks that a node's ports are free, switching to another mesh port if necessary. `all`
    /// lists the cluster's planned nodes, and may include `node` itself.
    ///
    /// # Errors
    /// Fails if a port is in use and cannot be replaced.
    pub(super) fn claim_ports(
        &self,
        node: &mut DevNodePlan,
        all: &[DevNodePlan],
    ) -> Result<(), CliError> {
        node.check_port(node.http_port, "--base-port")?;
        self.choose_mesh_port(node, all);
        node.check_port(node.mesh_port, "--mesh-base-port")
    }

    /// Gives a node another mesh port if its own is in use, unless the user has chosen the ports.
    /// The defaults lie in the ephemeral port range, so an outgoing connection may occupy one.
    pub(super) fn choose_mesh_port(&self, node: &mut DevNodePlan, all: &[DevNodePlan]) {
        if self.mesh_base_port.is_some() {
            return;
        }

        let is_planned = |port: u16| {
            let mut others = all.iter().filter(|other| other.number != node.number);
            port == node.http_port || others.any(|n| [n.http_port, n.mesh_port].contains(&port))
        };
        let candidates = std::iter::once(node.mesh_port).chain([0; PORT_ATTEMPTS_MAX]);
        let free =
            candidates.filter_map(|port| probe_port(port).ok()).find(|port| !is_planned(*port));
        node.mesh_port = free.unwrap_or(node.mesh_port);
    }

    /// Returns the command-line arguments that start `node`.
    pub(super) fn node_arguments(
        &self,
        node: &DevNodePlan,
        saved: &SavedDevNode,
        all: &[DevNodePlan],
    ) -> Vec<OsString> {
        let mut arguments: Vec<OsString> = vec!["serve".into()];
        let mut flag =
            |name: &str, value: OsString| arguments.extend([format!("--{name}").into(), value]);

        flag("node-num", node.number.to_string().into());
        flag("http-port", node.http_port.to_string().into());
        flag("grpc-port", node.mesh_port.to_string().into());
        flag("replication-factor", self.rf.to_string().into());

        // Nodes that were added later are seeds too, once they have data. Otherwise, a founder that
        // has lost its data could bootstrap a second cluster instead of rejoining them.
        let is_seed = |other: &&DevNodePlan| {
            other.number <= self.initial_node_count
                || other.number < node.number
                || (other.number > node.number && other.data_dir.exists())
        };
        let seeds: Vec<_> = all.iter().filter(is_seed).map(DevNodePlan::mesh_address).collect();

        // Omit the seeds in a single-node cluster, so that the node bootstraps immediately instead
        // of searching for peers first.
        if seeds.len() > 1 || node.number > 1 {
            flag("cluster-size", self.initial_node_count.to_string().into());
            flag("seeds", seeds.join(",").into());
        }

        if let Some(ca) = &self.ca_path {
            flag("cluster-ca", ca.into());
        }
        flag("data-dir", node.data_dir.clone().into());
        if let Some(zone) = &saved.zone {
            flag("zone", zone.into());
        }
        if let Some(weight) = saved.weight {
            flag("weight", weight.to_string().into());
        }
        arguments
    }

    /// Returns the number of nodes, including any that were added in earlier runs.
    pub(super) fn member_count(&self) -> Result<usize, CliError> {
        let saved = saved_nodes(&self.dir)?;
        let added = saved
            .iter()
            .filter(|saved| saved.node > self.initial_node_count && !saved.left)
            .count();
        Ok(usize::from(self.initial_node_count) + added)
    }

    /// Saves the nodes for the next run.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub(super) fn save(&self, nodes: &[&SavedDevNode]) -> Result<(), CliError> {
        let path = self.dir.join(SAVED_NODES_FILE);
        let text = serde_json::to_vec_pretty(nodes).map_err(|e| CliError::Failed(e.to_string()))?;
        std::fs::write(&path, text).map_err(|e| CliError::for_path(&path, e))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::toolkit::output::shell::shell_quote;

    /// Returns the command line of a node in a cluster of `count` nodes.
    fn command_line(plan: &DevClusterPlan, count: u16, saved: &SavedDevNode) -> String {
        let all: Vec<_> = (1..=count).map(|number| plan.plan_node(number).unwrap()).collect();
        let arguments = plan.node_arguments(&plan.plan_node(saved.node).unwrap(), saved, &all);
        arguments
            .iter()
            .map(|word| shell_quote(&word.to_string_lossy()))
            .collect::<Vec<_>>()
            .join(" ")
    }

    fn plain(node: u16) -> SavedDevNode {
        SavedDevNode { node, ..SavedDevNode::default() }
    }

    #[test]
    fn node_arguments_have_its_ports_and_all_seeds() {
        let plan = DevClusterPlan::new(3, 2, Some(8001), None, Path::new("/tmp/a b")).unwrap();
        assert_eq!(
            command_line(&plan, 3, &plain(2)),
            "serve --node-num 2 --http-port 8002 --grpc-port 50052 --replication-factor 2 \
             --cluster-size 3 --seeds 127.0.0.1:50051,127.0.0.1:50052,127.0.0.1:50053 \
             --data-dir '/tmp/a b/node2'"
        );
    }

    #[test]
    fn single_node_has_no_seeds_and_an_added_node_has_them() {
        let plan = DevClusterPlan::new(1, 1, Some(9001), Some(9101), Path::new("d")).unwrap();
        assert!(!command_line(&plan, 2, &plain(1)).contains("seeds"));

        let second = SavedDevNode { zone: Some("b".into()), weight: Some(3), ..plain(2) };
        assert_eq!(
            command_line(&plan, 2, &second),
            "serve --node-num 2 --http-port 9002 --grpc-port 9102 --replication-factor 1 \
             --cluster-size 1 --seeds 127.0.0.1:9101 --data-dir d/node2 --zone b --weight 3"
        );

        let result = plan.plan_node(101);
        assert!(matches!(result, Err(CliError::Usage(_))), "its REST port would be n1's mesh port");
    }

    #[test]
    fn sole_founder_is_seeded_with_an_added_node_that_has_data() {
        let dir = tempfile::tempdir().unwrap();
        let plan = DevClusterPlan::new(1, 1, Some(9001), Some(9101), dir.path()).unwrap();
        std::fs::create_dir(node_data_dir(dir.path(), 2)).unwrap();

        let line = command_line(&plan, 2, &plain(1));
        assert!(line.contains("--seeds 127.0.0.1:9101,127.0.0.1:9102 "), "{line}");
    }

    #[test]
    fn high_base_port_needs_no_mesh_base_port() {
        let plan = DevClusterPlan::new(3, 2, Some(30_001), None, Path::new("d")).unwrap();
        let mut node = plan.plan_node(3).unwrap();
        plan.choose_mesh_port(&mut node, &[]);
        assert_ne!(node.mesh_port, 0);
    }

    #[test]
    fn overlapping_or_too_high_ports_are_a_usage_error() {
        for (base, mesh) in
            [(65_533, None), (65_533, Some(1000)), (8001, Some(8003)), (8001, Some(65_533))]
        {
            let result = DevClusterPlan::new(3, 2, Some(base), mesh, Path::new("d"));
            assert!(matches!(result, Err(CliError::Usage(_))), "{base} {mesh:?}");
        }
    }

    #[test]
    fn added_nodes_are_remembered() {
        let dir = tempfile::tempdir().unwrap();
        let plan = DevClusterPlan::new(3, 2, Some(8001), None, dir.path()).unwrap();
        assert_eq!(saved_nodes(dir.path()).unwrap(), []);

        let added = |node| SavedDevNode {
            node,
            weight: Some(2),
            stopped: node == 5,
            ..SavedDevNode::default()
        };
        plan.save(&[&added(4), &added(5)]).unwrap();
        assert_eq!(saved_nodes(dir.path()).unwrap(), [added(4), added(5)]);

        std::fs::write(dir.path().join(SAVED_NODES_FILE), "{").unwrap();
        assert!(matches!(saved_nodes(dir.path()), Err(CliError::Failed(_))));
    }
}
