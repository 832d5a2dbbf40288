//! The plan of a development cluster: names, ports and arguments of its nodes.

use std::ffi::OsString;
use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::net::TcpSocket;

use super::super::CliError;
use super::super::client::Host;

/// The address on which all nodes listen.
const LOOPBACK: &str = "127.0.0.1";
/// The difference between a node's mesh port and its REST port. One option thus moves both.
const MESH_ABOVE_REST: u16 = 50_051 - 8001;
/// How often the system is asked for a free mesh port. It may offer one that another node will use.
const PORT_TRIES: usize = 16;
/// The file that lists added nodes, and those that do not start with the cluster.
const SAVED_NODES: &str = "nodes.json";

/// A node to start.
#[derive(Clone, Debug)]
pub(super) struct DevNodePlan {
    pub(super) number: u16,
    pub(super) name: String,
    http_port: u16,
    /// 0 until a free one is chosen, if the usual one would be above 65535.
    mesh_port: u16,
    /// The sockets from [`reserve`].
    _reserved: Arc<[TcpSocket]>,
    pub(super) data_dir: PathBuf,
    pub(super) log: PathBuf,
}

impl DevNodePlan {
    pub(super) fn http(&self) -> Host {
        Host::of(format!("{LOOPBACK}:{}", self.http_port))
    }

    pub(super) fn mesh(&self) -> String {
        format!("{LOOPBACK}:{}", self.mesh_port)
    }

    /// Whether a process listens on the REST port.
    pub(super) fn is_listening(&self) -> bool {
        bind(self.http_port).is_err()
    }

    fn check_port(&self, port: u16, flag: &str) -> Result<(), CliError> {
        bind(port).map(drop).map_err(|e| {
            let why = match e.kind() {
                io::ErrorKind::AddrInUse => "it is in use".to_owned(),
                _ => e.to_string(),
            };
            let name = &self.name;
            CliError::Failed(format!(
                "{name} cannot have port {port}: {why}; choose other ports with a3 dev {flag} PORT"
            ))
        })
    }
}

/// Returns the port if it is free, or any free one for 0.
fn bind(port: u16) -> io::Result<u16> {
    Ok(TcpListener::bind((LOOPBACK, port))?.local_addr()?.port())
}

/// Returns a free port, and adds a socket that keeps it for a node, also while the node is dead.
///
/// The socket does not listen, so connections are refused, and the node can bind the port, too. But
/// Linux does not offer it to other programs as a free port. Other systems would reject the node.
fn reserve(sockets: &mut Vec<TcpSocket>) -> io::Result<u16> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
    socket.set_reuseaddr(true)?;
    let port = socket.local_addr()?.port();
    sockets.extend(cfg!(target_os = "linux").then_some(socket));
    Ok(port)
}

/// The saved state of a node that was added, or that does not start with the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SavedDevNode {
    pub(super) node: u16,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) zone: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) weight: Option<u32>,
    /// Whether the node does not start with the cluster.
    #[serde(default)]
    pub(super) stopped: bool,
    /// Whether the node has left the cluster, and would end again.
    #[serde(default)]
    pub(super) left: bool,
}

/// The options from which all nodes are derived.
#[derive(Clone, Debug)]
pub(super) struct DevClusterPlan {
    /// The number of nodes that bootstrap the cluster. Their numbers begin at 1.
    pub(super) founders: u16,
    rf: u8,
    /// `None` gives each node any free port.
    base_port: Option<u16>,
    /// `None` lets a node take any free port if its usual one is in use.
    mesh_base_port: Option<u16>,
    pub(super) dir: PathBuf,
    /// The file of the CA, if the cluster is secured.
    pub(super) ca: Option<PathBuf>,
}

impl DevClusterPlan {
    /// Plans a cluster in `dir`. `base_port` is the first REST port, and `mesh_base_port` the first
    /// mesh port.
    ///
    /// # Errors
    /// If the ports exceed 65535, or overlap.
    pub(super) fn new(
        founders: u16,
        rf: u8,
        base_port: Option<u16>,
        mesh_base_port: Option<u16>,
        dir: &Path,
    ) -> Result<Self, CliError> {
        let plan = Self { founders, rf, base_port, mesh_base_port, dir: dir.into(), ca: None };
        // If the ports of the last node are valid, those of all nodes are.
        plan.node(founders)?;
        Ok(plan)
    }

    /// Returns a node with its usual ports.
    ///
    /// # Errors
    /// If there are no ports for it.
    pub(super) fn node(&self, number: u16) -> Result<DevNodePlan, CliError> {
        if self.base_port.max(self.mesh_base_port).unwrap_or(0).checked_add(number).is_none() {
            let choose = "choose a lower --base-port or --mesh-base-port";
            return Err(CliError::Usage(format!("a port would be above 65535: {choose}")));
        }
        if self
            .base_port
            .zip(self.mesh_base_port)
            .is_some_and(|(rest, mesh)| rest.abs_diff(mesh) < number)
        {
            return Err(CliError::Usage(
                "the REST ports and the mesh ports overlap: choose another --mesh-base-port".into(),
            ));
        }
        let mut reserved = Vec::new();
        let mut port = |first: Option<u16>| match first {
            Some(first) => Ok(first + number - 1),
            None => reserve(&mut reserved)
                .map_err(|e| CliError::Failed(format!("cannot find a free port: {e}"))),
        };
        let http_port = port(self.base_port)?;
        let mesh_port = match (self.base_port, self.mesh_base_port) {
            (Some(_), None) => http_port.checked_add(MESH_ABOVE_REST).unwrap_or(0),
            (_, first) => port(first)?,
        };
        Ok(DevNodePlan {
            number,
            name: format!("n{number}"),
            http_port,
            mesh_port,
            _reserved: reserved.into(),
            data_dir: self.dir.join(format!("node{number}")),
            log: self.dir.join(format!("node{number}.log")),
        })
    }

    /// Checks that the ports of a node are free. `all` may contain the node itself.
    ///
    /// # Errors
    /// If a port is not free, and the node cannot take another one.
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
    /// The usual ones are in the range from which the system takes those of outgoing connections.
    pub(super) fn choose_mesh_port(&self, node: &mut DevNodePlan, all: &[DevNodePlan]) {
        if self.mesh_base_port.is_some() {
            return;
        }
        let is_planned = |port: u16| {
            let mut others = all.iter().filter(|other| other.number != node.number);
            port == node.http_port || others.any(|n| [n.http_port, n.mesh_port].contains(&port))
        };
        let wishes = std::iter::once(node.mesh_port).chain([0; PORT_TRIES]);
        let free = wishes.filter_map(|port| bind(port).ok()).find(|port| !is_planned(*port));
        node.mesh_port = free.unwrap_or(node.mesh_port);
    }

    /// Returns the arguments after the program's name, for one of `all` nodes.
    pub(super) fn arguments(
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
        // A single node bootstraps its cluster alone. With seeds it would search for others first.
        if self.founders > 1 || node.number > 1 {
            let seeds = all.iter().filter(|n| n.number <= self.founders || n.number < node.number);
            flag("cluster-size", self.founders.to_string().into());
            flag("seeds", seeds.map(DevNodePlan::mesh).collect::<Vec<_>>().join(",").into());
        }
        self.ca.iter().for_each(|ca| flag("cluster-ca", ca.into()));
        flag("data-dir", node.data_dir.clone().into());
        saved.zone.iter().for_each(|zone| flag("zone", zone.into()));
        saved.weight.iter().for_each(|weight| flag("weight", weight.to_string().into()));
        arguments
    }

    /// Returns the saved nodes of an earlier cluster in this directory.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub(super) fn saved_nodes(&self) -> Result<Vec<SavedDevNode>, CliError> {
        let path = self.dir.join(SAVED_NODES);
        let text = match std::fs::read(&path) {
            Ok(text) => text,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(e) => return Err(CliError::of_file(&path, e)),
        };
        serde_json::from_slice(&text).map_err(|e| CliError::of_file(&path, e))
    }

    /// Returns the number of nodes, with those that were added earlier.
    pub(super) fn member_count(&self) -> Result<usize, CliError> {
        let saved = self.saved_nodes()?;
        let added = saved.iter().filter(|saved| saved.node > self.founders && !saved.left).count();
        Ok(usize::from(self.founders) + added)
    }

    /// Saves the nodes.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub(super) fn save(&self, nodes: &[&SavedDevNode]) -> Result<(), CliError> {
        let path = self.dir.join(SAVED_NODES);
        let text = serde_json::to_vec_pretty(nodes).map_err(|e| CliError::Failed(e.to_string()))?;
        std::fs::write(&path, text).map_err(|e| CliError::of_file(&path, e))
    }
}

pub(super) fn quoted_path(path: &Path) -> String {
    quoted(&path.to_string_lossy())
}

/// Quotes a word for a shell.
pub(super) fn quoted(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_./:,=@%+".contains(c);
    if !word.is_empty() && word.chars().all(plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the command line of a node in a cluster of `count` nodes.
    fn words(plan: &DevClusterPlan, count: u16, saved: &SavedDevNode) -> String {
        let all: Vec<_> = (1..=count).map(|number| plan.node(number).unwrap()).collect();
        let arguments = plan.arguments(&plan.node(saved.node).unwrap(), saved, &all);
        arguments.iter().map(|word| quoted(&word.to_string_lossy())).collect::<Vec<_>>().join(" ")
    }

    fn plain(node: u16) -> SavedDevNode {
        SavedDevNode { node, ..SavedDevNode::default() }
    }

    #[test]
    fn node_arguments_have_its_ports_and_all_seeds() {
        let plan = DevClusterPlan::new(3, 2, Some(8001), None, Path::new("/tmp/a b")).unwrap();
        assert_eq!(
            words(&plan, 3, &plain(2)),
            "serve --node-num 2 --http-port 8002 --grpc-port 50052 --replication-factor 2 --cluster-size 3 \
             --seeds 127.0.0.1:50051,127.0.0.1:50052,127.0.0.1:50053 --data-dir '/tmp/a b/node2'"
        );
    }

    #[test]
    fn single_node_has_no_seeds_and_an_added_node_has_them() {
        let plan = DevClusterPlan::new(1, 1, Some(9001), Some(9101), Path::new("d")).unwrap();
        assert!(!words(&plan, 2, &plain(1)).contains("seeds"));
        let second = SavedDevNode { zone: Some("b".into()), weight: Some(3), ..plain(2) };
        assert_eq!(
            words(&plan, 2, &second),
            "serve --node-num 2 --http-port 9002 --grpc-port 9102 --replication-factor 1 --cluster-size 1 \
             --seeds 127.0.0.1:9101 --data-dir d/node2 --zone b --weight 3"
        );
        let beyond = plan.node(101);
        assert!(matches!(beyond, Err(CliError::Usage(_))), "its REST port would be n1's mesh port");
    }

    #[test]
    fn high_base_port_needs_no_mesh_base_port() {
        let plan = DevClusterPlan::new(3, 2, Some(30_001), None, Path::new("d")).unwrap();
        let mut node = plan.node(3).unwrap();
        plan.choose_mesh_port(&mut node, &[]);
        assert_ne!(node.mesh_port, 0);
    }

    #[test]
    fn overlapping_or_too_high_ports_are_a_usage_error() {
        for (base, mesh) in
            [(65_533, None), (65_533, Some(1000)), (8001, Some(8003)), (8001, Some(65_533))]
        {
            let refused = DevClusterPlan::new(3, 2, Some(base), mesh, Path::new("d"));
            assert!(matches!(refused, Err(CliError::Usage(_))), "{base} {mesh:?}");
        }
    }

    #[test]
    fn added_nodes_are_remembered() {
        let dir = tempfile::tempdir().unwrap();
        let plan = DevClusterPlan::new(3, 2, Some(8001), None, dir.path()).unwrap();
        assert_eq!(plan.saved_nodes().unwrap(), []);
        let added = |node| SavedDevNode {
            node,
            weight: Some(2),
            stopped: node == 5,
            ..SavedDevNode::default()
        };
        plan.save(&[&added(4), &added(5)]).unwrap();
        assert_eq!(plan.saved_nodes().unwrap(), [added(4), added(5)]);
        std::fs::write(dir.path().join(SAVED_NODES), "{").unwrap();
        assert!(matches!(plan.saved_nodes(), Err(CliError::Failed(_))));
    }

    #[test]
    fn arguments_are_quoted_for_the_shell() {
        assert_eq!(quoted("it's"), r"'it'\''s'");
        assert_eq!(quoted(""), "''");
        assert_eq!(quoted("--a=b:1,c"), "--a=b:1,c");
    }
}
