//! Works out the size of the cluster that an earlier run left in a directory.
//!
//! The size is derived from the nodes' own files, so this works for a directory of any release.

use std::collections::BTreeSet;
use std::path::Path;

use a3_storage::read_identity;
use a3_types::limits::MEMBERS_MAX;

use super::plan::{node_data_dir, node_log_path, saved_nodes};
use crate::toolkit::CliError;

/// Returns how many nodes, counting from n1, have to be planned in addition to the saved ones.
/// Returns `None` if no cluster has been formed in `dir`.
///
/// # Errors
/// Fails if the list of saved nodes cannot be read.
pub(super) fn initial_node_count(dir: &Path) -> Result<Option<u16>, CliError> {
    let mut numbers = member_numbers(dir);
    if numbers.is_empty() {
        return Ok(None);
    }

    for saved in saved_nodes(dir)? {
        numbers.remove(&saved.node);
    }
    Ok(Some(numbers.pop_last().unwrap_or(1)))
}

/// Returns the numbers of the nodes that have been members of the cluster.
fn member_numbers(dir: &Path) -> BTreeSet<u16> {
    let mut numbers = BTreeSet::new();
    let mut cluster_size = 0;
    for number in (1..).take(MEMBERS_MAX) {
        match read_identity(&node_data_dir(dir, number)) {
            Ok(Some(identity)) if identity.cluster.is_some() => {
                numbers.insert(number);
                cluster_size = cluster_size.max(identity.known_addresses.len() + 1);
            }
            Ok(_) => {}
            // Start this node too, so that it reports what is wrong with its files.
            Err(_) if node_log_path(dir, number).exists() => {
                numbers.insert(number);
            }
            Err(_) => {}
        }
    }

    // A member whose data was deleted still has a log, and its peers still count it. The log alone
    // would prove nothing, because a failed start leaves one behind too.
    numbers.extend((1..).take(cluster_size).filter(|number| node_log_path(dir, *number).exists()));
    numbers
}
