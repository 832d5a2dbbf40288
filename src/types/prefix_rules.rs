//! Settings that depend on the prefix of a key.

use std::collections::BTreeMap;

use super::key::Key;

/// Rules that apply to keys by prefix. The longest matching prefix wins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PrefixRules<T>(pub BTreeMap<String, T>);

impl<T: Copy> PrefixRules<T> {
    pub fn lookup(&self, key: &Key) -> Option<T> {
        // Among matching prefixes, the longest one sorts last.
        let rule = self.0.iter().rfind(|(prefix, _)| key.as_bytes().starts_with(prefix.as_bytes()));
        rule.map(|(_, rule)| *rule)
    }
}

impl<T> FromIterator<(String, T)> for PrefixRules<T> {
    fn from_iter<I: IntoIterator<Item = (String, T)>>(rules: I) -> Self {
        Self(rules.into_iter().collect())
    }
}
