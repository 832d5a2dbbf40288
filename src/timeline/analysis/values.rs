//! Gives each value a short name, such that values that differ look different.
//!
//! A long value is cut down to its start and the last place where the values differ, as in
//! `{"order"…"status":"paid"}`. Values that still look alike are numbered. So are the successive
//! holders of a lock, who often all write the same value.

use std::collections::{BTreeMap, BTreeSet};

use a3_types::Version;

use super::acquisitions::acquisitions;
use super::escaping::{printable, printable_start};
use super::links::CausalLinks;
use crate::observation::{Excerpt, Observation, RecordExcerpt, RequestAction, TimedObservation};

const HEAD_CHARS: usize = 8;
const WINDOW_CHARS: usize = 16;
/// How much of the text that follows the last difference is shown.
const CONTEXT_CHARS: usize = 3;

#[derive(Default)]
pub(super) struct ValueNames<'a> {
    /// How many characters are cut from the end of long values, because they all share them.
    hidden_suffix_chars: usize,
    by_version: BTreeMap<Version, (Excerpt<'a>, String)>,
}

impl<'a> ValueNames<'a> {
    pub(super) fn new(
        observations: &[TimedObservation<'a>],
        links: &CausalLinks,
        records: &BTreeMap<Version, RecordExcerpt<'a>>,
    ) -> Self {
        let stored = records.values().filter_map(|record| record.value);
        let values = stored.chain(observations.iter().filter_map(requested_value)).collect();
        let hidden_suffix_chars = common_suffix_chars(&values).saturating_sub(CONTEXT_CHARS);
        let mut names = Self { hidden_suffix_chars, ..Self::default() };

        // A value keeps its number, for example when a lease is renewed, until it is reacquired.
        let acquisitions = acquisitions(observations, links, records);
        let mut count_by_name: BTreeMap<String, usize> = BTreeMap::new();
        let mut number_by_value = BTreeMap::new();
        let mut numbered = Vec::new();
        for (version, record) in records {
            let Some(value) = record.value else { continue };
            let name = names.abbreviate(value);
            if acquisitions.contains(version) || !number_by_value.contains_key(&value) {
                let count = count_by_name.entry(name.clone()).or_default();
                *count += 1;
                number_by_value.insert(value, *count);
            }
            numbered.push((*version, value, name, number_by_value[&value]));
        }

        for (version, value, name, number) in numbered {
            let name = if count_by_name[&name] > 1 { format!("{name} #{number}") } else { name };
            names.by_version.insert(version, (value, name));
        }
        names
    }

    /// Returns the name of `value`. It can have a number only if it was stored as `version`.
    pub(super) fn name(&self, value: Excerpt<'_>, version: Option<Version>) -> String {
        match version.and_then(|version| self.by_version.get(&version)) {
            Some((stored, name)) if *stored == value => name.clone(),
            _ => self.abbreviate(value),
        }
    }

    fn abbreviate(&self, value: Excerpt<'_>) -> String {
        let text = recorded_text(value);
        if !is_long(&text) {
            return String::from_iter(text);
        }

        let window_end =
            text.len().saturating_sub(self.hidden_suffix_chars).max(HEAD_CHARS + WINDOW_CHARS);
        let window_start = window_end - WINDOW_CHARS;

        let mut name = String::from_iter(&text[..HEAD_CHARS]);
        if window_start > HEAD_CHARS {
            name.push('…');
        }
        name.extend(&text[window_start..window_end]);
        if window_end < text.len() {
            name.push('…');
        }
        name
    }
}

fn requested_value<'a>(entry: &TimedObservation<'a>) -> Option<Excerpt<'a>> {
    let Observation::Request(request) = entry.observation else { return None };
    match request.action {
        RequestAction::Put(value) => Some(value),
        _ => None,
    }
}

/// Returns the length of the suffix that all long values share, or zero if they all look the same.
fn common_suffix_chars(values: &BTreeSet<Excerpt<'_>>) -> usize {
    let mut texts = values.iter().copied().map(recorded_text).filter(|text| is_long(text));
    let Some(first) = texts.next() else { return 0 };

    let shared_with_first = |text: Vec<char>| {
        text.iter().rev().zip(first.iter().rev()).take_while(|(a, b)| a == b).count()
    };
    texts.filter(|text| *text != first).map(shared_with_first).min().unwrap_or(0)
}

fn is_long(text: &[char]) -> bool {
    text.len() > HEAD_CHARS + 1 + WINDOW_CHARS
}

/// Returns all that was recorded of a value, in printable form.
fn recorded_text(Excerpt { start, end, length, .. }: Excerpt<'_>) -> Vec<char> {
    let text = if length == 0 {
        "\"\"".to_owned()
    } else if length == start.len() + end.len() {
        printable(&[start, end].concat())
    } else {
        // The end may begin with the continuation bytes of a UTF-8 character.
        let partial_bytes = end.iter().take(3).take_while(|byte| *byte & 0xc0 == 0x80).count();
        format!("{}…{}", printable_start(start), printable(&end[partial_bytes..]))
    };
    text.chars().collect()
}
