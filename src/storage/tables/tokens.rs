//! The list of access tokens, with one row for each token.
//!
//! Release 0.2.0 stored the whole list as one singleton value. That value is never rewritten.
//! Instead, the rows are merged with it when the list is loaded.

use a3_ports::StoreError;
use a3_protocol::access::{AccessEntries, AccessList, ListedToken};
use a3_types::AccessTokenId;
use rusqlite::{Connection, params};
use xxhash_rust::xxh3::xxh3_64;

use super::singletons;

pub(crate) fn load(conn: &Connection) -> Result<AccessList, StoreError> {
    let damaged = |reason: String| {
        StoreError::Damaged(format!("cannot load the stored access tokens: {reason}"))
    };

    let mut list = AccessList::default();
    list.merge(AccessEntries::decode(&singletons::legacy_tokens(conn)?).map_err(damaged)?);

    for (body, checksum) in read_rows(conn).map_err(|error| damaged(error.to_string()))? {
        if xxh3_64(&body) != checksum as u64 {
            return Err(damaged("checksum mismatch".into()));
        }
        list.merge(AccessEntries::decode(&body).map_err(damaged)?);
    }
    Ok(list)
}

fn read_rows(conn: &Connection) -> rusqlite::Result<Vec<(Vec<u8>, i64)>> {
    let mut select = conn.prepare("SELECT body, checksum FROM tokens")?;
    select.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?.collect()
}

pub(crate) fn save(
    conn: &Connection,
    changes: &[(AccessTokenId, Option<ListedToken>)],
) -> rusqlite::Result<()> {
    for (id, token) in changes {
        match token {
            Some(token) => {
                let body = AccessEntries([(id.clone(), token.clone())].into()).encode();
                let row = params![id.0, body, xxh3_64(&body) as i64];
                conn.prepare_cached("REPLACE INTO tokens VALUES (?1, ?2, ?3)")?.execute(row)?
            }
            None => conn.prepare_cached("DELETE FROM tokens WHERE id = ?1")?.execute([&id.0])?,
        };
    }
    Ok(())
}
