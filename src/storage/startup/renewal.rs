//! Renewal is how a node recovers after its disk was rolled back to an earlier state. Its records
//! and hints are kept, but its Paxos promises are deleted.
//!
//! The identity file records a pending renewal, so an interrupted one is redone at the next
//! startup.

use std::path::Path;

use a3_ports::Entropy;
use a3_types::{Identity, InstanceId, Renewal, Slot, Topology};
use rusqlite::Connection;

use crate::OpenError;
use crate::database::connection;
use crate::tables::singletons;

/// Deletes the node's promises, except for slots that no other node has. Hints are kept, because a
/// hint may be the only copy of an acknowledged write, and delivering an old hint does no harm. The
/// changes are on disk when this returns.
///
/// # Errors
/// Returns [`OpenError::Damaged`] if the database is damaged, and [`OpenError::Sqlite`] if it
/// cannot be written.
pub(crate) fn forget_promises(
    database: &Path,
    conn: &Connection,
    keeps_instance_above: Option<u64>,
    sole_copy_slots: &[Slot],
) -> Result<(), OpenError> {
    let sqlite_error = |e: rusqlite::Error| OpenError::sqlite(database, &e);
    let topology = match keeps_instance_above {
        Some(_) => singletons::load_topology(conn).map_err(|e| OpenError::damaged(database, &e))?,
        None => None,
    };

    let retention = RetainedData { keep_hints: true, sole_copy_slots, topology: topology.as_ref() };
    delete_promises(conn, &retention).map_err(sqlite_error)?;
    singletons::save_disk_mark(conn, keeps_instance_above.unwrap_or_default())
        .map_err(sqlite_error)?;

    // Keep the write-ahead log, because the identity file may say that one exists. If the process
    // were killed now, the next startup would mistake a missing log for data loss.
    connection::keep_log_on_close(conn);
    Ok(())
}

/// Returns the identity with any pending rollback recovery applied.
pub(super) fn renewed_identity(identity: Identity, entropy: &dyn Entropy) -> Identity {
    match identity.renewal {
        None => identity,
        Some(Renewal::Compare { mark }) => Identity {
            renewal: None,
            unconfirmed_mark: Some(mark),
            awaits_member: true,
            ..identity
        },
        Some(Renewal::Forget { keeps_instance_above: Some(mark), .. }) => {
            identity.after_rollback(mark)
        }
        Some(Renewal::Forget { .. }) => {
            let new = identity.successor(InstanceId(entropy.uuid()));
            tracing::warn!(
                was = %identity.instance, instance = %new.instance,
                "{} is starting as a new instance with its existing records", new.node
            );
            new
        }
    }
}

/// The data that [`delete_promises`] keeps, besides records, tokens and the clock reservation.
pub(crate) struct RetainedData<'a> {
    pub(crate) keep_hints: bool,
    /// Slots that no other node has. Their registers and purge floors are kept.
    pub(crate) sole_copy_slots: &'a [Slot],
    pub(crate) topology: Option<&'a Topology>,
}

/// Deletes the old instance's Paxos and purge state, which a new instance must not inherit.
pub(crate) fn delete_promises(
    conn: &Connection,
    retention: &RetainedData<'_>,
) -> rusqlite::Result<()> {
    conn.pragma_update(None, "synchronous", "FULL")?;
    let transaction = conn.unchecked_transaction()?;

    if !retention.keep_hints {
        clear_table(&transaction, "hints", "")?;
    }

    let only_copies: Vec<String> =
        retention.sole_copy_slots.iter().map(|slot| slot.0.to_string()).collect();
    let only_copies = only_copies.join(",");
    clear_table(&transaction, "registers", &only_copies)?;
    transaction.execute_batch(&format!(
        "DELETE FROM floors WHERE slot NOT IN ({only_copies}); DELETE FROM sums;"
    ))?;

    singletons::forget_instance(&transaction)?;
    if let Some(topology) = retention.topology {
        singletons::save_topology(&transaction, topology)?;
    }
    transaction.commit()
}

/// Deletes a table's rows and their large values, except in the comma-separated `kept_slots`.
fn clear_table(conn: &Connection, table: &str, kept_slots: &str) -> rusqlite::Result<()> {
    conn.execute_batch(&format!(
        "DELETE FROM large_values WHERE id IN \
         (SELECT large FROM {table} WHERE slot NOT IN ({kept_slots})); \
         DELETE FROM {table} WHERE slot NOT IN ({kept_slots});"
    ))
}
