//! Updates, in which the store computes a key's next value from its current one.
//!
//! Every update preserves the expiry time. Increments and merges also preserve the content type.

use bytes::Bytes;

use super::merge::MergePatch;
use crate::record::ContentType;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Update {
    Replace {
        bytes: Bytes,
        content_type: Option<ContentType>,
    },
    Add(Addition),
    /// Applies a JSON merge patch. The value must not exceed `bytes_max` before or after the merge.
    Merge {
        patch: MergePatch,
        bytes_max: usize,
    },
}

/// An increment of a counter, which is a signed 64-bit integer stored as decimal text. A missing
/// key counts as 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Addition {
    pub amount: i64,
    /// The inclusive bounds of the result.
    pub min: i64,
    pub max: i64,
}

/// Why an update cannot be applied to the current value. Nothing was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum UpdateError {
    #[error("the counter is {counter}, and the sum would be out of range")]
    OutOfRange { counter: i64 },
    #[error("the value is not a signed 64-bit integer")]
    NotANumber,
    #[error("the value is not JSON")]
    NotJson,
    #[error("merging is limited to values of at most {bytes_max} bytes for this key")]
    TooLarge { bytes_max: usize },
}

impl Addition {
    /// Creates an increment that is bounded only by the range of `i64`.
    pub fn new(amount: i64) -> Self {
        Self { amount, min: i64::MIN, max: i64::MAX }
    }

    fn apply(self, current: Option<&[u8]>) -> Result<i64, UpdateError> {
        let counter = current.map_or(Some(0), read_counter).ok_or(UpdateError::NotANumber)?;
        let sum = counter.checked_add(self.amount);
        sum.filter(|sum| (self.min..=self.max).contains(sum))
            .ok_or(UpdateError::OutOfRange { counter })
    }
}

/// Parses a counter, ignoring surrounding whitespace such as the newline that `echo` adds.
pub fn read_counter(value: &[u8]) -> Option<i64> {
    std::str::from_utf8(value.trim_ascii()).ok()?.parse().ok()
}

impl Update {
    /// Returns the next value with its content type.
    pub(super) fn apply(
        &self,
        current: Option<(&Bytes, &Option<ContentType>)>,
    ) -> Result<(Bytes, Option<ContentType>), UpdateError> {
        let value = current.map(|(bytes, _)| &bytes[..]);
        let current_type_or = |new: &'static str| {
            current.map_or_else(|| ContentType::new(new).ok(), |(_, kept)| kept.clone())
        };

        Ok(match self {
            Update::Replace { bytes, content_type } => (bytes.clone(), content_type.clone()),
            Update::Add(addition) => {
                (addition.apply(value)?.to_string().into(), current_type_or("text/plain"))
            }
            Update::Merge { patch, bytes_max } => {
                let value = value.unwrap_or(b"{}");
                check_size(value, *bytes_max)?;

                let merged = patch.apply(value).ok_or(UpdateError::NotJson)?;
                check_size(&merged, *bytes_max)?;
                (merged.into(), current_type_or("application/json"))
            }
        })
    }

    /// Returns the size of the client's payload in bytes.
    pub(super) fn size(&self) -> usize {
        match self {
            Update::Replace { bytes, content_type } => {
                bytes.len() + content_type.as_ref().map_or(0, |c| c.bytes().len())
            }
            Update::Add(_) => 0,
            Update::Merge { patch, .. } => patch.bytes().len(),
        }
    }
}

fn check_size(value: &[u8], bytes_max: usize) -> Result<(), UpdateError> {
    if value.len() > bytes_max {
        return Err(UpdateError::TooLarge { bytes_max });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sum_must_be_within_its_bounds_and_64_bits() {
        let add = |value: &str, amount, min, max| {
            Addition { amount, min, max }.apply(Some(value.as_bytes()))
        };
        let beyond = |counter| Err(UpdateError::OutOfRange { counter });

        assert_eq!(Addition::new(-3).apply(None), Ok(-3));
        assert_eq!([add("9\n", 1, 0, 10), add("10", 1, 0, 10)], [Ok(10), beyond(10)]);
        assert_eq!([add("1", -1, 0, 10), add("0", -1, 0, 10)], [Ok(0), beyond(0)]);
        assert_eq!(add("9223372036854775807", 1, i64::MIN, i64::MAX), beyond(i64::MAX));
        for value in ["", "1.0", "1e3", "x", "1 2", "9223372036854775808"] {
            assert_eq!(add(value, 1, 0, 10), Err(UpdateError::NotANumber), "{value}");
        }
    }

    #[test]
    fn merge_size_limit_applies_to_input_and_result() {
        let merge = |value: &'static str, patch: &'static str| {
            let patch = MergePatch::new(patch.into()).unwrap();
            let merged = Update::Merge { patch, bytes_max: 8 }.apply(Some((&value.into(), &None)));
            merged.map(|(bytes, _)| bytes)
        };
        let too_large = Err(UpdateError::TooLarge { bytes_max: 8 });

        assert_eq!(merge("{}", r#"{"a":12}"#), Ok(r#"{"a":12}"#.into()));
        assert_eq!(merge("{}", r#"{"a":123}"#), too_large);
        assert_eq!(merge(r#"{"a":123}"#, r#"{"a":null}"#), too_large);
        assert_eq!(merge("{", "{}"), Err(UpdateError::NotJson));
    }
}
