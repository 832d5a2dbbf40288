//! The `facts` table, which holds the node's singleton values: the topology, proposal, vote, clock
//! reservation and rollback mark, the access tokens from release 0.2.0, and the checksum of the
//! saved counters.

use a3_ports::StoreError;
use a3_types::{Hlc, Topology, Vote};
use rusqlite::{Connection, OptionalExtension, params};
use xxhash_rust::xxh3::xxh3_64;

const TOPOLOGY_KEY: &str = "topology";
const PROPOSAL_KEY: &str = "proposal";
const CLOCK_KEY: &str = "clock";
const VOTE_KEY: &str = "vote";
const COUNTERS_CHECKSUM_KEY: &str = "sums";
const DISK_MARK_KEY: &str = "mark";
const ACCESS_KEY: &str = "access";

enum StoredValue {
    Intact(Vec<u8>),
    Damaged,
}

impl StoredValue {
    /// Returns `None` if the value is damaged or has the wrong length.
    fn into_u64(self) -> Option<u64> {
        let Self::Intact(body) = self else { return None };
        body.try_into().ok().map(u64::from_be_bytes)
    }
}

pub(crate) fn load_topology(conn: &Connection) -> Result<Option<Topology>, StoreError> {
    Ok(load(conn, TOPOLOGY_KEY)?.map(|body| Topology::decode(&body)).transpose()?)
}

/// Saves the topology and deletes the one proposed during bootstrap. Does nothing if the stored
/// topology is at least as new.
pub(crate) fn save_topology(conn: &Connection, topology: &Topology) -> rusqlite::Result<()> {
    if let Some(StoredValue::Intact(body)) = read(conn, TOPOLOGY_KEY)?
        && Topology::decode(&body).is_ok_and(|stored| stored.epoch >= topology.epoch)
    {
        return Ok(());
    }

    save(conn, TOPOLOGY_KEY, &topology.encode())?;
    conn.execute("DELETE FROM facts WHERE name = ?1", [PROPOSAL_KEY])?;
    Ok(())
}

pub(crate) fn load_proposal(conn: &Connection) -> Result<Option<Topology>, StoreError> {
    Ok(load(conn, PROPOSAL_KEY)?.map(|body| Topology::decode(&body)).transpose()?)
}

pub(crate) fn save_proposal(conn: &Connection, topology: &Topology) -> rusqlite::Result<()> {
    save(conn, PROPOSAL_KEY, &topology.encode())
}

/// Returns the list of access tokens that release 0.2.0 stored. It is empty if there is none.
pub(crate) fn legacy_tokens(conn: &Connection) -> Result<Vec<u8>, StoreError> {
    Ok(load(conn, ACCESS_KEY)?.unwrap_or_default())
}

pub(crate) fn load_vote(conn: &Connection) -> Result<Option<Vote>, StoreError> {
    Ok(load(conn, VOTE_KEY)?.map(|body| Vote::decode(&body)).transpose()?)
}

pub(crate) fn save_vote(conn: &Connection, vote: &Vote) -> rusqlite::Result<()> {
    save(conn, VOTE_KEY, &vote.encode())
}

pub(crate) fn clock_reservation(conn: &Connection) -> Result<Hlc, StoreError> {
    let Some(body) = load(conn, CLOCK_KEY)? else { return Ok(Hlc::ZERO) };
    let bytes = body
        .try_into()
        .map_err(|_| StoreError::Damaged("the clock reservation has the wrong length".into()))?;
    Ok(Hlc(u64::from_be_bytes(bytes)))
}

/// Records that the node may issue timestamps up to `until`. This never lowers an existing
/// reservation.
pub(crate) fn reserve_clock(conn: &Connection, until: Hlc) -> rusqlite::Result<()> {
    let stored = read(conn, CLOCK_KEY)?.and_then(StoredValue::into_u64);
    if stored.is_some_and(|stored| stored >= until.0) {
        return Ok(());
    }
    save(conn, CLOCK_KEY, &until.0.to_be_bytes())
}

/// Lowers the stored upper bound on this node's timestamps to `last`, the last one actually issued.
pub(crate) fn shrink_clock_reservation(conn: &Connection, last: Hlc) -> rusqlite::Result<()> {
    save(conn, CLOCK_KEY, &last.0.to_be_bytes())
}

/// Returns the counter that lets peers detect a disk rollback (`protocol::repair::rollback`).
pub(crate) fn load_disk_mark(conn: &Connection) -> Result<u64, StoreError> {
    Ok(find_disk_mark(conn)?.unwrap_or(0))
}

pub(crate) fn find_disk_mark(conn: &Connection) -> Result<Option<u64>, StoreError> {
    let Some(body) = load(conn, DISK_MARK_KEY)? else { return Ok(None) };
    body.try_into()
        .map(|bytes| Some(u64::from_be_bytes(bytes)))
        .map_err(|_| StoreError::Damaged("the stored rollback counter has the wrong length".into()))
}

pub(crate) fn save_disk_mark(conn: &Connection, mark: u64) -> rusqlite::Result<()> {
    save(conn, DISK_MARK_KEY, &mark.to_be_bytes())
}

/// Deletes the values that are specific to one instance, so that another instance can take over the
/// database. The clock reservation and the access tokens are kept.
pub(crate) fn forget_instance(conn: &Connection) -> rusqlite::Result<()> {
    conn.execute("DELETE FROM facts WHERE name NOT IN (?1, ?2)", [CLOCK_KEY, ACCESS_KEY])?;
    Ok(())
}

/// Stores the checksum of the saved counters, which marks them as up to date.
pub(crate) fn save_counters_checksum(conn: &Connection, checksum: u64) -> rusqlite::Result<()> {
    save(conn, COUNTERS_CHECKSUM_KEY, &checksum.to_be_bytes())
}

/// Returns the checksum of the saved counters, or `Some(None)` if it is damaged.
pub(crate) fn load_counters_checksum(conn: &Connection) -> rusqlite::Result<Option<Option<u64>>> {
    Ok(read(conn, COUNTERS_CHECKSUM_KEY)?.map(StoredValue::into_u64))
}

pub(crate) fn delete_counters_checksum(conn: &Connection) -> rusqlite::Result<()> {
    conn.execute("DELETE FROM facts WHERE name = ?1", [COUNTERS_CHECKSUM_KEY])?;
    Ok(())
}

/// Checks that every entry has a known name. An entry with a damaged name would appear to be
/// missing, which could silently lose a vote or a clock reservation.
///
/// # Errors
/// Returns [`StoreError::Damaged`] if a value has an unknown name.
pub(crate) fn check_entry_names(conn: &Connection) -> Result<(), StoreError> {
    let damaged =
        |reason: String| StoreError::Damaged(format!("cannot read the `facts` table: {reason}"));
    let names = read_names(conn).map_err(|e| damaged(e.to_string()))?;

    let known = [
        TOPOLOGY_KEY,
        PROPOSAL_KEY,
        CLOCK_KEY,
        VOTE_KEY,
        COUNTERS_CHECKSUM_KEY,
        DISK_MARK_KEY,
        ACCESS_KEY,
    ];
    match names.iter().find(|name| !known.contains(&name.as_str())) {
        Some(name) => Err(damaged(format!("unknown entry {name:?}"))),
        None => Ok(()),
    }
}

fn read_names(conn: &Connection) -> rusqlite::Result<Vec<String>> {
    conn.prepare("SELECT name FROM facts")?.query_map([], |row| row.get(0))?.collect()
}

fn save(conn: &Connection, name: &str, body: &[u8]) -> rusqlite::Result<()> {
    conn.prepare_cached("REPLACE INTO facts VALUES (?1, ?2, ?3)")?.execute(params![
        name,
        body,
        xxh3_64(body) as i64
    ])?;
    Ok(())
}

fn load(conn: &Connection, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
    match read(conn, name) {
        Ok(Some(StoredValue::Intact(body))) => Ok(Some(body)),
        Ok(None) => Ok(None),
        Ok(Some(StoredValue::Damaged)) => {
            Err(StoreError::Damaged(format!("the stored {name} failed its checksum")))
        }
        Err(e) => Err(StoreError::Damaged(format!("the stored {name}: {e}"))),
    }
}

fn read(conn: &Connection, name: &str) -> rusqlite::Result<Option<StoredValue>> {
    conn.prepare_cached("SELECT body, checksum FROM facts WHERE name = ?1")?
        .query_row([name], |row| {
            let body: Vec<u8> = row.get(0)?;
            let is_intact = row.get::<_, i64>(1)? as u64 == xxh3_64(&body);
            Ok(if is_intact { StoredValue::Intact(body) } else { StoredValue::Damaged })
        })
        .optional()
}
