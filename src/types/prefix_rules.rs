//! Settings that depend on the prefix of a key.

use std::collections::BTreeMap;

use super::key::Key;

/// Rules for the keys that begin with a prefix. The longest prefix of a key counts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PrefixRules<T>(pub BTreeMap<String, T>);

impl<T: Copy> PrefixRules<T> {
    pub fn of(&self, key: &Key) -> Option<T> {
        // Longer prefixes of a key come after shorter ones.
        let rule = self.0.iter().rfind(|(prefix, _)| key.as_bytes().starts_with(prefix.as_bytes()));
        rule.map(|(_, rule)| *rule)
    }
}

impl<T> FromIterator<(String, T)> for PrefixRules<T> {
    fn from_iter<I: IntoIterator<Item = (String, T)>>(rules: I) -> Self {
        Self(rules.into_iter().collect())
    }
}
