//! The list of access tokens, with one row for each token.
//!
//! Release 0.2.0 stored the whole list as one single value. That value stays as it is, and the rows
//! are merged into it.

use a3_ports::StoreError;
use a3_protocol::access::{AccessEntries, AccessList, ListedToken};
use a3_types::AccessId;
use rusqlite::{Connection, params};
use xxhash_rust::xxh3::xxh3_64;

use super::singletons;

pub(crate) fn load(conn: &Connection) -> Result<AccessList, StoreError> {
    let damaged = |what: String| StoreError::Damaged(format!("the stored access tokens: {what}"));
    let rows = || -> rusqlite::Result<Vec<(Vec<u8>, i64)>> {
        let mut select = conn.prepare("SELECT body, checksum FROM tokens")?;
        select.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?.collect()
    };
    let mut list = AccessList::default();
    list.merge(AccessEntries::decode(&singletons::released_tokens(conn)?).map_err(damaged)?);
    for (body, checksum) in rows().map_err(|error| damaged(error.to_string()))? {
        if xxh3_64(&body) != checksum as u64 {
            return Err(damaged("a checksum is wrong".into()));
        }
        list.merge(AccessEntries::decode(&body).map_err(damaged)?);
    }
    Ok(list)
}

pub(crate) fn save(
    conn: &Connection,
    changes: &[(AccessId, Option<ListedToken>)],
) -> rusqlite::Result<()> {
    for (id, listed) in changes {
        match listed {
            Some(listed) => {
                let body = AccessEntries([(id.clone(), listed.clone())].into()).encode();
                let row = params![id.0, body, xxh3_64(&body) as i64];
                conn.prepare_cached("REPLACE INTO tokens VALUES (?1, ?2, ?3)")?.execute(row)?
            }
            None => conn.prepare_cached("DELETE FROM tokens WHERE id = ?1")?.execute([&id.0])?,
        };
    }
    Ok(())
}
