//! JSON merge patch (RFC 7396).
//!
//! Unchanged fields are copied as text in a single pass, which keeps numbers of any size exact and
//! preserves the order of fields. Merge patch libraries first convert the value to
//! `serde_json::Value`, which loses both.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;
use serde::de::{
    Deserialize, DeserializeSeed, Deserializer, Error as _, IgnoredAny, MapAccess, SeqAccess,
    Visitor,
};
use serde_json::value::RawValue;

use crate::limits::PATCH_DEPTH_MAX;

/// A valid merge patch.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct MergePatch {
    bytes: Bytes,
    needs_object: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MergePatchError {
    #[error("the patch is not JSON: {0}")]
    NotJson(String),
    #[error("the patch is nested more than {PATCH_DEPTH_MAX} levels deep")]
    TooDeep,
}

impl MergePatch {
    /// # Errors
    /// Fails if the bytes are not valid JSON or are nested too deeply.
    pub fn new(bytes: Bytes) -> Result<Self, MergePatchError> {
        if is_too_deep(&bytes) {
            return Err(MergePatchError::TooDeep);
        }

        Patch::parse(&bytes).map_err(|error| MergePatchError::NotJson(error.to_string()))?;
        Ok(Self { bytes, needs_object: false })
    }

    /// Makes the patch refuse a value that is not an object, which RFC 7396 would replace.
    #[must_use]
    pub fn with_needs_object(self, needs_object: bool) -> Self {
        Self { needs_object, ..self }
    }

    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    pub fn needs_object(&self) -> bool {
        self.needs_object
    }

    /// Returns the patched value, or `None` if the value is not JSON of the required kind.
    pub(super) fn apply(&self, value: &[u8]) -> Option<Vec<u8>> {
        let value: &RawValue = serde_json::from_slice(value).ok()?;
        if self.needs_object && !value.get().starts_with('{') {
            return None;
        }

        let mut output = Vec::with_capacity(value.get().len() + self.bytes.len());
        match Patch::parse(&self.bytes).ok()? {
            Patch::Fields(fields) => {
                Merger { fields: &fields, output: &mut output }.deserialize(value).ok()?;
            }
            patch => patch.write(&mut output),
        }
        Some(output)
    }
}

fn is_too_deep(json: &[u8]) -> bool {
    let mut depth = 0usize;
    let mut in_string = false;
    let mut bytes = json.iter();

    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => in_string = !in_string,
            b'\\' if in_string => drop(bytes.next()),
            b'{' | b'[' if !in_string => depth += 1,
            b'}' | b']' if !in_string => depth = depth.saturating_sub(1),
            _ => {}
        }
        if depth > PATCH_DEPTH_MAX {
            return true;
        }
    }
    false
}

type Fields<'a> = BTreeMap<String, Patch<'a>>;

enum Patch<'a> {
    Fields(Fields<'a>),
    /// A non-object value, which replaces the target. Setting a field to `null` removes it.
    Replacement(&'a RawValue),
}

impl<'a> Patch<'a> {
    fn parse(json: &'a [u8]) -> serde_json::Result<Self> {
        let valid_json: &RawValue = serde_json::from_slice(json)?;
        Self::take_from(&mut valid_json.get())
    }

    /// Parses the value at the start of `rest`, and advances past it. The JSON must be valid.
    ///
    /// We step through objects ourselves, because serde cannot choose between descending into a
    /// value and keeping its text. Taking the text first would scan it again at every level.
    fn take_from(rest: &mut &'a str) -> serde_json::Result<Self> {
        if !skip_punctuation(rest, '{') {
            return take_value(rest).map(Patch::Replacement);
        }

        let mut fields = Fields::new();
        while !skip_punctuation(rest, '}') {
            let name = take_value(rest)?;
            skip_punctuation(rest, ':');
            fields.insert(name, Self::take_from(rest)?);
            skip_punctuation(rest, ',');
        }
        Ok(Patch::Fields(fields))
    }

    fn is_removal(&self) -> bool {
        matches!(self, Patch::Replacement(json) if json.get() == "null")
    }

    /// Writes the result of applying this patch to an empty value.
    fn write(&self, output: &mut Vec<u8>) {
        match self {
            Patch::Replacement(json) => output.extend_from_slice(json.get().as_bytes()),
            Patch::Fields(fields) => Merger { fields, output }.replace(),
        }
    }
}

/// Advances past whitespace, and past `mark` if it comes next. Returns whether it did.
fn skip_punctuation(rest: &mut &str, mark: char) -> bool {
    *rest = rest.trim_ascii_start();
    let Some(after_mark) = rest.strip_prefix(mark) else { return false };
    *rest = after_mark;
    true
}

/// Deserializes the value at the start of `rest`, and advances past it.
fn take_value<'a, T: Deserialize<'a>>(rest: &mut &'a str) -> serde_json::Result<T> {
    let mut values = serde_json::Deserializer::from_str(rest).into_iter();
    let value = values.next().ok_or_else(|| serde_json::Error::custom("expected a value"))??;
    *rest = &rest[values.byte_offset()..];
    Ok(value)
}

/// Copies a JSON value to `output`, patching its fields along the way.
struct Merger<'m, 'a> {
    fields: &'m Fields<'a>,
    output: &'m mut Vec<u8>,
}

impl Merger<'_, '_> {
    fn begin_field(&mut self, name: &str) {
        if self.output.last() != Some(&b'{') {
            self.output.push(b',');
        }
        // Writing a string to memory cannot fail.
        let _ = serde_json::to_writer(&mut *self.output, name);
        self.output.push(b':');
    }

    /// Appends the patched fields that the value lacked, and closes the object.
    fn finish(mut self, patched_fields: &BTreeSet<String>) {
        for (name, patch) in self.fields {
            if !patch.is_removal() && !patched_fields.contains(name) {
                self.begin_field(name);
                patch.write(self.output);
            }
        }
        self.output.push(b'}');
    }

    /// Replaces a value that is not an object.
    fn replace(self) {
        self.output.push(b'{');
        self.finish(&BTreeSet::new());
    }
}

impl<'de> DeserializeSeed<'de> for Merger<'_, '_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, value: D) -> Result<(), D::Error> {
        value.deserialize_any(self)
    }
}

macro_rules! replace_scalars {
    ($($visit:ident($($type:ty)?)),*) => {$(
        fn $visit<E>(self $(, _: $type)?) -> Result<(), E> {
            self.replace();
            Ok(())
        }
    )*};
}

impl<'de> Visitor<'de> for Merger<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut object: A) -> Result<(), A::Error> {
        let mut patched_fields = BTreeSet::new();
        self.output.push(b'{');

        while let Some(name) = object.next_key::<String>()? {
            let Some(patch) = self.fields.get(&name) else {
                self.begin_field(&name);
                self.output.extend_from_slice(object.next_value::<&RawValue>()?.get().as_bytes());
                continue;
            };

            // Skip a field that the patch removes or that was already patched. If the input repeats
            // a field name, patching every occurrence could make the output huge.
            if patch.is_removal() || !patched_fields.insert(name.clone()) {
                object.next_value::<IgnoredAny>()?;
                continue;
            }

            self.begin_field(&name);
            if let Patch::Fields(fields) = patch {
                object.next_value_seed(Merger { fields, output: self.output })?;
            } else {
                object.next_value::<IgnoredAny>()?;
                patch.write(self.output);
            }
        }

        self.finish(&patched_fields);
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<(), A::Error> {
        self.replace();
        IgnoredAny.visit_seq(list).map(drop)
    }

    replace_scalars!(
        visit_unit(),
        visit_bool(bool),
        visit_i64(i64),
        visit_u64(u64),
        visit_f64(f64),
        visit_str(&str)
    );
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::Value;

    use super::*;

    fn merged(value: &str, patch: &str) -> Option<String> {
        let patch = MergePatch::new(patch.to_owned().into()).unwrap();
        patch.apply(value.as_bytes()).map(|bytes| String::from_utf8(bytes).unwrap())
    }

    #[test]
    fn merge_preserves_numbers_and_field_order() {
        let value = r#"{"z":123456789012345678901234567890, "y":{"b":1.10,"a":1}, "x":1e999}"#;
        assert_eq!(
            merged(value, r#" {"y":{"a":null,"c":0.1000000000000000000001}}"#).unwrap(),
            r#"{"z":123456789012345678901234567890,"y":{"b":1.10,"c":0.1000000000000000000001},"x":1e999}"#
        );
    }

    #[test]
    fn value_must_be_json_and_may_have_any_depth() {
        for value in ["", "{", "{} x", "nul", "{'a':1}"] {
            assert_eq!((merged(value, "{}"), merged(value, "1")), (None, None), "{value}");
        }

        let deep = "[".repeat(100_000) + &"]".repeat(100_000);
        let value = format!(r#"{{"a":{deep},"b":{deep}}}"#);
        assert_eq!(merged(&value, r#"{"a":{}}"#), Some(format!(r#"{{"a":{{}},"b":{deep}}}"#)));
    }

    #[test]
    fn patch_must_be_json_of_limited_depth() {
        let new = |text: String| MergePatch::new(text.into()).map(drop);
        let nested = |depth| r#"{"[\"{":"#.repeat(depth) + "1" + &"}".repeat(depth);

        assert_eq!(new(nested(PATCH_DEPTH_MAX)), Ok(()));
        assert_eq!(new(nested(PATCH_DEPTH_MAX + 1)), Err(MergePatchError::TooDeep));
        assert_eq!(new("[".repeat(1_000_000)), Err(MergePatchError::TooDeep));
        assert!(matches!(new("{".into()), Err(MergePatchError::NotJson(_))));
    }

    /// A parser that finishes each level before it descends would scan the inner ones repeatedly.
    /// It would also find the outer one of these two invalid names first.
    #[test]
    fn patch_is_parsed_in_one_pass() {
        let error = |text: &'static str| MergePatch::new(text.into()).unwrap_err();

        let inner_error = error(r#"{"a":{"\ud800":1}}"#);

        assert_ne!(error(r#"{"a":{},"\udc00":1}"#), inner_error);
        assert_eq!(error(r#"{"a":{"\ud800":1},"\udc00":1}"#), inner_error);
    }

    #[test]
    fn patch_may_have_any_spacing_and_its_last_duplicate_wins() {
        let patch = "\t{ \"a\" : { } , \"b\":{\"x\":1},\"b\"\r\n:{\"y\":-1e2},\"c\":true}\n";
        assert_eq!(merged("{}", patch).unwrap(), r#"{"a":{},"b":{"y":-1e2},"c":true}"#);
    }

    /// The algorithm of RFC 7396, section 2.
    fn reference_merge(value: Value, patch: Value) -> Value {
        let Value::Object(patch) = patch else { return patch };
        let mut object =
            if let Value::Object(object) = value { object } else { Default::default() };
        for (name, patch) in patch {
            let old = object.remove(&name).unwrap_or_default();
            object.extend((!patch.is_null()).then(|| (name, reference_merge(old, patch))));
        }
        object.into()
    }

    fn json() -> impl Strategy<Value = Value> {
        let scalar = prop_oneof![
            Just(Value::Null),
            any::<bool>().prop_map(Value::from),
            (-2i64..2).prop_map(Value::from),
            "[{\"é]?".prop_map(Value::from),
        ];
        scalar.prop_recursive(4, 24, 4, |inner| {
            let object = prop::collection::btree_map("[ab\"é]?", inner.clone(), 0..4);
            prop_oneof![
                1 => prop::collection::vec(inner, 0..3).prop_map(Value::from),
                4 => object.prop_map(|fields| fields.into_iter().collect()),
            ]
        })
    }

    proptest! {
        #[test]
        fn merge_matches_the_rfc_algorithm(value in json(), patch in json()) {
            let result = merged(&format!("{value:#}"), &format!("{patch:#}")).unwrap();
            prop_assert_eq!(result.parse::<Value>().unwrap(), reference_merge(value, patch));
        }
    }
}
