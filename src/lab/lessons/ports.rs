//! Keeps a lesson's commands on their own cluster when it does not use the default ports.
//!
//! Authors and learners write `localhost:8001` for n1, but on a shared machine that port may belong
//! to someone else's cluster. `a3` and curl are therefore told to redirect their connections. For
//! other programs, the best we can do is to replace such addresses in the command line.

use std::io;
use std::net::SocketAddr;
use std::path::Path;

use tokio::process::Command;

use super::names::Renaming;
use crate::toolkit::client::host::{LESSON_PORTS_VARIABLE, LOCAL_NAMES};
use crate::toolkit::dev_control::state::DevNodeRow;

/// Node N listens on this port plus N by default.
const DEFAULT_PORT_OFFSET: u16 = 8000;

/// Pairs the default port of each node with the port that it uses instead.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct PortRedirects(Vec<(u16, u16)>);

impl PortRedirects {
    pub(super) fn for_nodes(nodes: &[DevNodeRow]) -> Self {
        let ports_of = |row: &DevNodeRow| {
            let address: SocketAddr = row.http_address.parse().ok()?;
            Some((DEFAULT_PORT_OFFSET.checked_add(row.node)?, address.port()))
        };
        let mut redirects = Vec::from_iter(nodes.iter().filter_map(ports_of));

        // The cluster's own ports keep their meaning, even if they are another node's default.
        let own_ports = Vec::from_iter(redirects.iter().map(|(_, real)| *real));
        redirects.retain(|(default, _)| !own_ports.contains(default));
        Self(redirects)
    }

    pub(super) fn renaming(&self) -> Renaming {
        let addresses = self.0.iter().flat_map(|(default, real)| {
            LOCAL_NAMES.map(|name| (format!("{name}:{default}"), format!("{name}:{real}")))
        });
        Renaming { nodes: Vec::new(), addresses: addresses.collect() }
    }

    /// Replaces the addresses in a command line, except in the arguments of `a3` and curl, where
    /// an address may be a value to store.
    pub(super) fn rewrite(&self, line: &str) -> String {
        let renaming = self.renaming();
        let rewrite_command = |command: &str| {
            let program = command.split_whitespace().find(|word| !["do", "then"].contains(word));
            match program {
                Some("a3" | "curl") => command.to_owned(),
                _ => renaming.text(command),
            }
        };
        line.split_inclusive([';', '|', '&', '(', '`']).map(rewrite_command).collect()
    }

    /// Redirects every `a3` and curl that `shell` starts. The file for curl is written to `dir`.
    pub(super) fn configure(&self, shell: &mut Command, dir: &Path) -> io::Result<()> {
        if self.0.is_empty() {
            return Ok(());
        }

        let ports = self.0.iter().map(|(default, real)| format!("{default}={real}"));
        shell.env(LESSON_PORTS_VARIABLE, Vec::from_iter(ports).join(","));

        let addresses = self.renaming().addresses.into_iter();
        let options = addresses.map(|(default, real)| format!("connect-to {default}:{real}\n"));
        shell.env("CURL_HOME", std::path::absolute(dir)?);
        std::fs::write(dir.join(".curlrc"), String::from_iter(options) + &user_curl_options())
    }
}

/// Returns the user's own `.curlrc`, which ours would otherwise hide.
fn user_curl_options() -> String {
    let mut dirs = ["CURL_HOME", "HOME"].into_iter().filter_map(std::env::var_os);
    dirs.find_map(|dir| std::fs::read_to_string(Path::new(&dir).join(".curlrc")).ok())
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn redirects(base_port: u16) -> PortRedirects {
        PortRedirects::for_nodes(&[1, 2].map(|node| {
            let http = format!("127.0.0.1:{}", base_port + node - 1);
            let row = json!({"node": node, "state": "running", "http": http, "mesh": "",
                "data_dir": "", "log": "", "left": false});
            serde_json::from_value(row).unwrap()
        }))
    }

    #[test]
    fn only_local_addresses_of_default_ports_are_replaced() {
        let renaming = redirects(9001).renaming();
        let addresses = renaming.text("http://localhost:8001/kv,127.0.0.1:8002");
        assert_eq!(addresses, "http://localhost:9001/kv,127.0.0.1:9002");

        let others = "8001 localhost:8003 localhost:80011 server:8001 10.0.0.0:8001";
        assert_eq!(renaming.text(others), others);
    }

    #[test]
    fn address_that_a3_stores_is_not_rewritten() {
        let line = redirects(9001).rewrite("a3 put backend localhost:8001 && wget localhost:8001");
        assert_eq!(line, "a3 put backend localhost:8001 && wget localhost:9001");
    }

    #[test]
    fn ports_of_the_cluster_itself_are_not_redirected() {
        assert_eq!(redirects(8001), PortRedirects::default());
        assert_eq!(redirects(8002), PortRedirects(vec![(8001, 8002)]));
    }
}
