//! The `facts` table, which holds the node's singleton values: the topology, proposal, vote, clock
//! reservation and rollback mark, the access tokens from release 0.2.0, and the checksum of the
//! saved counters.

use a3_ports::StoreError;
use a3_types::{Hlc, Topology, Vote};
use rusqlite::{Connection, OptionalExtension, params};
use xxhash_rust::xxh3::xxh3_64;

const TOPOLOGY: &str = "topology";
const PROPOSAL: &str = "proposal";
const CLOCK: &str = "clock";
const VOTE: &str = "vote";
const SUMS: &str = "sums";
const MARK: &str = "mark";
const ACCESS: &str = "access";

enum Fact {
    Intact(Vec<u8>),
    Damaged,
}

impl Fact {
    /// Returns `None` if the value is damaged or has the wrong length.
    fn into_u64(self) -> Option<u64> {
        let Self::Intact(body) = self else { return None };
        body.try_into().ok().map(u64::from_be_bytes)
    }
}

pub(crate) fn topology(conn: &Connection) -> Result<Option<Topology>, StoreError> {
    Ok(load(conn, TOPOLOGY)?.map(|body| Topology::decode(&body)).transpose()?)
}

/// Saves the topology and deletes the proposal, unless the stored topology is at least as new.
pub(crate) fn save_topology(conn: &Connection, topology: &Topology) -> rusqlite::Result<()> {
    if let Some(Fact::Intact(body)) = read(conn, TOPOLOGY)?
        && Topology::decode(&body).is_ok_and(|stored| stored.epoch >= topology.epoch)
    {
        return Ok(());
    }

    save(conn, TOPOLOGY, &topology.encode())?;
    conn.execute("DELETE FROM facts WHERE name = ?1", [PROPOSAL])?;
    Ok(())
}

pub(crate) fn proposal(conn: &Connection) -> Result<Option<Topology>, StoreError> {
    Ok(load(conn, PROPOSAL)?.map(|body| Topology::decode(&body)).transpose()?)
}

pub(crate) fn save_proposal(conn: &Connection, topology: &Topology) -> rusqlite::Result<()> {
    save(conn, PROPOSAL, &topology.encode())
}

/// Returns the list of access tokens that release 0.2.0 stored. It is empty if there is none.
pub(crate) fn legacy_tokens(conn: &Connection) -> Result<Vec<u8>, StoreError> {
    Ok(load(conn, ACCESS)?.unwrap_or_default())
}

pub(crate) fn vote(conn: &Connection) -> Result<Option<Vote>, StoreError> {
    Ok(load(conn, VOTE)?.map(|body| Vote::decode(&body)).transpose()?)
}

pub(crate) fn save_vote(conn: &Connection, vote: &Vote) -> rusqlite::Result<()> {
    save(conn, VOTE, &vote.encode())
}

pub(crate) fn clock_reservation(conn: &Connection) -> Result<Hlc, StoreError> {
    let Some(body) = load(conn, CLOCK)? else { return Ok(Hlc::ZERO) };
    let bytes = body.try_into().map_err(|_| StoreError::Damaged("the clock reservation".into()))?;
    Ok(Hlc(u64::from_be_bytes(bytes)))
}

/// Records that the node may issue timestamps up to `until`. This never lowers an existing
/// reservation.
pub(crate) fn reserve_clock(conn: &Connection, until: Hlc) -> rusqlite::Result<()> {
    let stored = read(conn, CLOCK)?.and_then(Fact::into_u64);
    if stored.is_some_and(|stored| stored >= until.0) {
        return Ok(());
    }
    save(conn, CLOCK, &until.0.to_be_bytes())
}

/// Sets the clock reservation to `last`, even if that lowers it.
pub(crate) fn release_clock(conn: &Connection, last: Hlc) -> rusqlite::Result<()> {
    save(conn, CLOCK, &last.0.to_be_bytes())
}

/// Returns the counter that lets peers detect a disk rollback (`protocol::repair::rollback`).
pub(crate) fn mark(conn: &Connection) -> Result<u64, StoreError> {
    let Some(body) = load(conn, MARK)? else { return Ok(0) };
    body.try_into().map(u64::from_be_bytes).map_err(|_| StoreError::Damaged("the mark".into()))
}

pub(crate) fn save_mark(conn: &Connection, mark: u64) -> rusqlite::Result<()> {
    save(conn, MARK, &mark.to_be_bytes())
}

/// Deletes the values that are specific to one instance, so that another instance can take over the
/// database. The clock reservation and the access tokens are kept.
pub(crate) fn forget_instance(conn: &Connection) -> rusqlite::Result<()> {
    conn.execute("DELETE FROM facts WHERE name NOT IN (?1, ?2)", [CLOCK, ACCESS])?;
    Ok(())
}

/// Stores the checksum of the saved counters, which marks them as up to date.
pub(crate) fn save_sums_checksum(conn: &Connection, checksum: u64) -> rusqlite::Result<()> {
    save(conn, SUMS, &checksum.to_be_bytes())
}

/// Returns the checksum of the saved counters, or `Some(None)` if it is damaged.
pub(crate) fn sums_checksum(conn: &Connection) -> rusqlite::Result<Option<Option<u64>>> {
    Ok(read(conn, SUMS)?.map(Fact::into_u64))
}

pub(crate) fn delete_sums_checksum(conn: &Connection) -> rusqlite::Result<()> {
    conn.execute("DELETE FROM facts WHERE name = ?1", [SUMS])?;
    Ok(())
}

/// Checks that every entry has a known name. An entry with a damaged name would appear to be
/// missing, which could silently lose a vote or a clock reservation.
///
/// # Errors
/// [`StoreError::Damaged`] if a value has an unknown name.
pub(crate) fn check_names(conn: &Connection) -> Result<(), StoreError> {
    let damaged = |reason: String| StoreError::Damaged(format!("the facts table: {reason}"));
    let names = read_names(conn).map_err(|e| damaged(e.to_string()))?;

    let known = [TOPOLOGY, PROPOSAL, CLOCK, VOTE, SUMS, MARK, ACCESS];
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
        Ok(Some(Fact::Intact(body))) => Ok(Some(body)),
        Ok(None) => Ok(None),
        Ok(Some(Fact::Damaged)) => Err(StoreError::Damaged(format!("the stored {name}"))),
        Err(e) => Err(StoreError::Damaged(format!("the stored {name}: {e}"))),
    }
}

fn read(conn: &Connection, name: &str) -> rusqlite::Result<Option<Fact>> {
    conn.prepare_cached("SELECT body, checksum FROM facts WHERE name = ?1")?
        .query_row([name], |row| {
            let body: Vec<u8> = row.get(0)?;
            let is_intact = row.get::<_, i64>(1)? as u64 == xxh3_64(&body);
            Ok(if is_intact { Fact::Intact(body) } else { Fact::Damaged })
        })
        .optional()
}
