//! Updates the identity of an open store.
//!
//! Invariants:
//! - Node, instance and generation never change.
//! - The in-memory identity changes only after the update is on disk.

use a3_ports::{IdentityUpdate, StoreError};
use a3_types::Identity;
use parking_lot::Mutex;

use super::data_dir::DataDir;
use crate::database::files::is_out_of_space;
use crate::status::StoreStatus;

/// Applies the update and saves the identity. Runs on the writer thread, so that concurrent updates
/// cannot overwrite each other.
pub(crate) fn update(
    dir: &DataDir,
    current: &Mutex<Identity>,
    status: &StoreStatus,
    update: IdentityUpdate,
) -> Result<(), StoreError> {
    if let Some(error) = status.failure() {
        return Err(error);
    }

    let old = current.lock().clone();
    let mut identity = old.clone();
    update(&mut identity);
    let identity =
        Identity { node: old.node, instance: old.instance, generation: old.generation, ..identity };

    match dir.save_identity(&identity) {
        Ok(()) => {
            status.set_has_other_replicas(identity.has_peers());
            *current.lock() = identity;
            Ok(())
        }
        Err(e) if is_out_of_space(&e) => Err(StoreError::DiskFull),
        Err(e) => Err(status.fail(format!("cannot save the identity: {e}"))),
    }
}
