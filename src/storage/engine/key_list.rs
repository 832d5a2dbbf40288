//! Maintains the list of keys within a transaction. See `crate::key_list` for its invariants.

use a3_types::{Key, Record, Slot, TokenSeed};

use super::Batch;
use crate::key_list::chain::ListError;
use crate::key_list::gaps::{self, Gap};
use crate::key_list::rebuild::{self, Disposal};
use crate::key_list::{self, Section};
use crate::tables::row::LoadedRow;
use crate::tables::slot_walk;

impl Batch<'_> {
    /// Updates the key's entry when `new` replaces `old`. Overwriting a value leaves it alone.
    pub(super) fn update_key_list(
        &self,
        slot: Slot,
        key: &Key,
        old: Option<&LoadedRow>,
        new: Option<&Record>,
    ) -> rusqlite::Result<()> {
        let new = new.map(Section::of_record);
        match old.map(|row| row.record().map(Section::of_record)) {
            // Deleting a key whose row was lost must also remove the entry that reports the loss.
            None if new == Some(Section::Deleted) => {
                self.move_entry(slot, key.as_bytes(), &[Section::Live], new)
            }
            None => self.move_entry(slot, key.as_bytes(), &[], new),
            Some(Some(section)) if Some(section) == new => Ok(()),
            Some(Some(section)) => self.move_entry(slot, key.as_bytes(), &[section], new),
            // A damaged row does not tell where its entry is.
            Some(None) => self.move_entry(slot, key.as_bytes(), &Section::BOTH, new),
        }
    }

    /// Removes the key from the sections in `from`, and adds it to `to`. A broken chain does not keep
    /// a record from being written.
    pub(super) fn move_entry(
        &self,
        slot: Slot,
        key: &[u8],
        from: &[Section],
        to: Option<Section>,
    ) -> rusqlite::Result<()> {
        let conn = &self.engine.conn;
        let try_move = || -> Result<(), ListError> {
            from.iter().try_for_each(|section| section.remove(conn, key))?;
            to.map_or(Ok(()), |section| section.insert(conn, key))
        };

        match self.metrics.unless_key_list_is_damaged(try_move())? {
            Some(()) => Ok(()),
            None => Gap::of_key(key).record(conn, slot),
        }
    }

    /// Makes the entries of these keys agree with their rows, and returns for how many it could.
    pub(super) fn mend_key_list(
        &self,
        seed: TokenSeed,
        keys: &[Key],
        listed_slot: Option<Slot>,
    ) -> rusqlite::Result<u64> {
        let conn = &self.engine.conn;
        // While a chain is broken, the gap may have grown since the slot was checked.
        if let Some(slot) = listed_slot
            && !self.metrics.is_key_list_damaged()
        {
            gaps::close(conn, slot)?;
        }

        let mut mended = 0;
        for key in keys {
            let slot = key.token(seed).slot();
            let section = key_list::section_of_stored_row(conn, slot, key)?;

            // If the row's key is damaged, the entry is all that keeps it in listings.
            if section.is_some() || slot_walk::is_absent(conn, seed, slot, key)? {
                self.move_entry(slot, key.as_bytes(), &Section::BOTH, section)?;
                mended += 1;
            }
        }
        Ok(mended)
    }

    /// This batch must not have changed a record yet, because the rebuild would not see it.
    pub(super) fn rebuild_key_list(
        &self,
        seed: TokenSeed,
        disposal: Disposal,
    ) -> rusqlite::Result<()> {
        let conn = &self.engine.conn;
        let reader = rebuild::open_reader(conn)?;
        rebuild::clear(conn, disposal)?;
        rebuild::fill(conn, &reader, seed)
    }
}
