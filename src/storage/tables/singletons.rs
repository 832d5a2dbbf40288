//! Single values in the database: topology, proposal, vote, clock reservation, the number of marks,
//! the access tokens of release 0.2.0, and the checksum of the saved counters.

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

pub(crate) fn topology(conn: &Connection) -> Result<Option<Topology>, StoreError> {
    Ok(load(conn, TOPOLOGY)?.map(|body| Topology::decode(&body)).transpose()?)
}

/// Saves a topology that is newer than the stored one, and deletes the proposal. Ignores any other.
pub(crate) fn save_topology(conn: &Connection, topology: &Topology) -> rusqlite::Result<()> {
    let stored = read(conn, TOPOLOGY)?
        .and_then(|(body, intact)| Topology::decode(&body).ok().filter(|_| intact));
    if stored.is_some_and(|s| s.epoch >= topology.epoch) {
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
pub(crate) fn released_tokens(conn: &Connection) -> Result<Vec<u8>, StoreError> {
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

/// Reserves the clock up to `until`. A reservation never shrinks.
pub(crate) fn reserve_clock(conn: &Connection, until: Hlc) -> rusqlite::Result<()> {
    let stored = read(conn, CLOCK)?
        .and_then(|(body, intact)| <[u8; 8]>::try_from(body).ok().filter(|_| intact));
    if stored.is_some_and(|bytes| u64::from_be_bytes(bytes) >= until.0) {
        return Ok(());
    }
    save(conn, CLOCK, &until.0.to_be_bytes())
}

/// Ends the reservation at `last`, even if it reached further.
pub(crate) fn release_clock(conn: &Connection, last: Hlc) -> rusqlite::Result<()> {
    save(conn, CLOCK, &last.0.to_be_bytes())
}

/// Returns the number of marks on disk; see `protocol::repair::rollback`.
pub(crate) fn mark(conn: &Connection) -> Result<u64, StoreError> {
    let Some(body) = load(conn, MARK)? else { return Ok(0) };
    body.try_into().map(u64::from_be_bytes).map_err(|_| StoreError::Damaged("the mark".into()))
}

pub(crate) fn save_mark(conn: &Connection, mark: u64) -> rusqlite::Result<()> {
    save(conn, MARK, &mark.to_be_bytes())
}

/// Deletes the values of an instance, for a copy that becomes another instance's. The clock
/// reservation and the access tokens stay.
pub(crate) fn forget_instance(conn: &Connection) -> rusqlite::Result<()> {
    conn.execute("DELETE FROM facts WHERE name NOT IN (?1, ?2)", [CLOCK, ACCESS])?;
    Ok(())
}

/// Marks the saved sums as those of the current rows. `checksum` identifies them.
pub(crate) fn mark_sums(conn: &Connection, checksum: u64) -> rusqlite::Result<()> {
    save(conn, SUMS, &checksum.to_be_bytes())
}

/// Returns the checksum that marks the saved sums. `Some(None)` means that it is damaged.
pub(crate) fn sums_mark(conn: &Connection) -> rusqlite::Result<Option<Option<u64>>> {
    let found = read(conn, SUMS)?;
    Ok(found.map(|(body, intact)| body.try_into().ok().filter(|_| intact).map(u64::from_be_bytes)))
}

pub(crate) fn unmark_sums(conn: &Connection) -> rusqlite::Result<()> {
    conn.execute("DELETE FROM facts WHERE name = ?1", [SUMS])?;
    Ok(())
}

/// Checks the names of all values. A value with a damaged name would read as missing, and a vote or
/// a reservation would be lost.
///
/// # Errors
/// [`StoreError::Damaged`] if a value has an unknown name.
pub(crate) fn are_known(conn: &Connection) -> Result<(), StoreError> {
    let damaged = |what: String| StoreError::Damaged(format!("the single values: {what}"));
    let names = || -> rusqlite::Result<Vec<String>> {
        conn.prepare("SELECT name FROM facts")?.query_map([], |row| row.get(0))?.collect()
    };
    let known = [TOPOLOGY, PROPOSAL, CLOCK, VOTE, SUMS, MARK, ACCESS];
    match names()
        .map_err(|e| damaged(e.to_string()))?
        .iter()
        .find(|name| !known.contains(&&name[..]))
    {
        Some(name) => Err(damaged(format!("one is called {name:?}"))),
        None => Ok(()),
    }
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
        Ok(Some((_, false))) => Err(StoreError::Damaged(format!("the stored {name}"))),
        Ok(found) => Ok(found.map(|(body, _)| body)),
        Err(e) => Err(StoreError::Damaged(format!("the stored {name}: {e}"))),
    }
}

/// Returns the value, and whether it is intact.
fn read(conn: &Connection, name: &str) -> rusqlite::Result<Option<(Vec<u8>, bool)>> {
    conn.prepare_cached("SELECT body, checksum FROM facts WHERE name = ?1")?
        .query_row([name], |row| {
            let body: Vec<u8> = row.get(0)?;
            let intact = row.get::<_, i64>(1)? as u64 == xxh3_64(&body);
            Ok((body, intact))
        })
        .optional()
}
