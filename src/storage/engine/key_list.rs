//! Maintains the list of keys within a transaction. See `crate::key_list` for its invariants.

use a3_types::{Key, Record, Slot, TokenSeed};

use super::Batch;
use crate::key_list::{self, Section, rebuild};
use crate::tables::row::LoadedRow;
use crate::tables::slot_walk;

impl Batch<'_> {
    /// Updates the key's entry when `new` replaces `old`. Overwriting a value leaves it alone.
    pub(super) fn update_key_list(
        &self,
        key: &Key,
        old: Option<&LoadedRow>,
        new: Option<&Record>,
    ) -> rusqlite::Result<()> {
        let conn = &self.engine.conn;
        let new = new.map(Section::of_record);
        let old = match old.map(LoadedRow::record) {
            None => None,
            Some(Some(record)) => Some(Section::of_record(record)),
            // A damaged row does not tell where its entry is.
            Some(None) => return key_list::set_entry(conn, key.as_bytes(), new),
        };
        if old == new {
            return Ok(());
        }

        if let Some(section) = old {
            section.remove(conn, key.as_bytes())?;
        }
        new.map_or(Ok(()), |section| section.insert(conn, key.as_bytes()))
    }

    /// Makes the entries of these keys agree with their rows, and returns for how many it could.
    pub(super) fn mend_key_list(
        &self,
        seed: TokenSeed,
        keys: &[Key],
        listed_slot: Option<Slot>,
    ) -> rusqlite::Result<u64> {
        let conn = &self.engine.conn;
        let mut mended = 0;
        for key in keys {
            let slot = key.token(seed).slot();
            let section = key_list::section_of_stored_row(conn, slot, key)?;

            // If the row's key is damaged, the entry is all that keeps it in listings.
            if section.is_some() || slot_walk::is_absent(conn, seed, slot, key)? {
                key_list::set_entry(conn, key.as_bytes(), section)?;
                mended += 1;
            }
        }

        if let Some(slot) = listed_slot {
            key_list::mark_listed(conn, slot)?;
        }
        Ok(mended)
    }

    pub(super) fn rebuild_key_list(&self, seed: TokenSeed) -> rusqlite::Result<()> {
        // Another connection would not see what this batch has written.
        rebuild::rebuild(&self.engine.conn, &self.engine.conn, seed).map(drop)
    }
}
