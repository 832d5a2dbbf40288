//! Compares the list of keys with the records, once per scrub.
//!
//! It first follows the chains and looks up the row of each entry. Then it looks for the keys of
//! the slots that have a gap. Every step has its own snapshot, so its findings are only suspicions,
//! which the writer checks again.

use a3_types::{Direction, Key, KeyRange, Slot, SlotSet, TokenSeed};
use bytes::Bytes;
use rusqlite::Connection;

use super::chain::ListError;
use super::slot_keys::SlotKeys;
use super::{Section, gaps, section_of_stored_row};

/// How many entries a step reads, and how many keys it suspects at most.
const STEP_KEYS_MAX: usize = 2048;

#[derive(Clone, Debug)]
pub(crate) enum CheckStep {
    /// Checks the next entries of a section, from this position.
    Entries(Section, Bytes),
    /// Checks the first slot with a gap, from this one on.
    Rows(Slot),
}

#[derive(Debug, Default)]
pub(crate) struct Findings {
    /// The keys whose entries and rows disagree.
    pub(crate) suspects: Vec<Key>,
    /// A slot whose gap is closed once the suspects have their entries.
    pub(crate) listed_slot: Option<Slot>,
    pub(crate) next_step: Option<CheckStep>,
}

impl CheckStep {
    pub(crate) const FIRST: Self = Self::Entries(Section::Live, Bytes::new());

    /// An entry without a row is no suspect in `sole_slots`.
    pub(crate) fn run(
        self,
        conn: &Connection,
        seed: TokenSeed,
        sole_slots: SlotSet,
    ) -> Result<Findings, ListError> {
        match self {
            Self::Entries(section, from) => check_entries(conn, seed, sole_slots, section, from),
            Self::Rows(slot) => check_rows(conn, seed, slot),
        }
    }
}

fn check_entries(
    conn: &Connection,
    seed: TokenSeed,
    sole_slots: SlotSet,
    section: Section,
    from: Bytes,
) -> Result<Findings, ListError> {
    let range = KeyRange { from, ..KeyRange::default() };
    let keys = section.read_keys(conn, &range, STEP_KEYS_MAX, Bytes::copy_from_slice)?;
    let next_step = match (keys.get(STEP_KEYS_MAX - 1), section) {
        (Some(last), _) => CheckStep::Entries(section, Direction::Forward.past_key(last)),
        (None, Section::Live) => CheckStep::Entries(Section::Deleted, Bytes::new()),
        (None, Section::Deleted) => CheckStep::Rows(Slot(0)),
    };

    let mut suspects = Vec::new();
    for key in keys {
        let slot = key.token(seed).slot();
        let is_suspect = match section_of_stored_row(conn, slot, &key)? {
            Some(of_row) => of_row != section,
            None => !sole_slots.contains(slot),
        };
        if is_suspect {
            suspects.push(key);
        }
    }
    Ok(Findings { suspects, listed_slot: None, next_step: Some(next_step) })
}

fn check_rows(conn: &Connection, seed: TokenSeed, first: Slot) -> Result<Findings, ListError> {
    let unlisted = gaps::slots_within(conn, &KeyRange::default(), None)?;
    let Some(slot) = unlisted.iter().find(|slot| *slot >= first) else {
        return Ok(Findings::default());
    };

    let mut select = SlotKeys::prepare(conn)?;
    let mut keys = SlotKeys::new(conn, &mut select, seed, slot)?;
    let mut suspects = Vec::new();
    while suspects.len() < STEP_KEYS_MAX
        && let Some((key, section)) = keys.next_key()?
    {
        if !section.contains(conn, &key)? {
            suspects.extend(Key::new(key));
        }
    }

    // What a full step has left over waits for the next scrub.
    let is_complete = keys.gap.is_none() && suspects.len() < STEP_KEYS_MAX;
    Ok(Findings {
        suspects,
        listed_slot: is_complete.then_some(slot),
        next_step: slot.0.checked_add(1).map(|next| CheckStep::Rows(Slot(next))),
    })
}
