//! Reads the members of a JSON object. Each must be known and valid. Otherwise the response is a
//! 400 that lists all wrong ones, which serde cannot do.

use serde_json::{Map, Value};

use super::parameter::ParameterKind;
use crate::http::problem::{BadParameter, Code, Problem};

/// Maximum number of values in a body. A full batch has about 12,000. In memory, a value takes up
/// to a hundred times its length.
const VALUES_MAX: usize = 32_000;
/// Maximum number of errors that a problem lists.
const FAULTS_MAX: usize = 32;

/// The members of a JSON object. The caller takes them one by one, and errors are collected.
#[derive(Debug)]
pub(in crate::http) struct JsonFields {
    members: Map<String, Value>,
    /// The names that the caller has asked for. All others are unknown.
    known: Vec<&'static str>,
    bad: Vec<BadParameter>,
}

impl From<Map<String, Value>> for JsonFields {
    fn from(members: Map<String, Value>) -> Self {
        Self { members, known: Vec::new(), bad: Vec::new() }
    }
}

impl JsonFields {
    /// # Errors
    /// A problem of the kind `bad-request` if the body is not a JSON object, and `bad-body` if it
    /// has too many values.
    pub(in crate::http) fn of_body(body: &[u8]) -> Result<Self, Problem> {
        if has_too_many_values(body) {
            let detail = format!(
                "the body has more than {VALUES_MAX} JSON values; a batch may have 1000 operations"
            );
            return Err(Problem::new(Code::BadBody, detail));
        }
        let members: Result<Map<String, Value>, _> = serde_json::from_slice(body);
        members.map(Self::from).map_err(|error| {
            Problem::new(Code::BadRequest, format!("the body is not a JSON object: {error}"))
        })
    }

    pub(in crate::http) fn has(&self, name: &str) -> bool {
        self.members.contains_key(name)
    }

    /// Returns a member that `read` converts, or the default if the member is missing. A member
    /// without a default is required. `expected` describes a valid one.
    pub(in crate::http) fn take<T>(
        &mut self,
        name: &'static str,
        default: Option<T>,
        expected: &str,
        read: impl FnOnce(Value) -> Option<T>,
    ) -> Option<T> {
        self.known.push(name);
        let Some(value) = self.members.remove(name) else {
            if default.is_none() {
                self.fault(name, format!("missing; must be {expected}"));
            }
            return default;
        };
        let read = read(value);
        if read.is_none() {
            self.fault(name, format!("must be {expected}"));
        }
        read
    }

    /// Returns a member that is a text. `null` counts as missing.
    pub(in crate::http) fn text(&mut self, name: &'static str) -> Option<String> {
        let text = self.take(name, Some(None), "a string", |value| match value {
            Value::String(text) => Some(Some(text)),
            Value::Null => Some(None),
            _ => None,
        });
        text.flatten()
    }

    /// Returns a member with the texts of a parameter.
    pub(in crate::http) fn parameter<T>(
        &mut self,
        name: &'static str,
        kind: &ParameterKind<T>,
    ) -> Option<T> {
        let text = self.text(name)?;
        kind.read(text.as_bytes()).map_err(|reason| self.fault(name, reason)).ok()
    }

    pub(in crate::http) fn fault(&mut self, name: &str, reason: impl Into<String>) {
        // At most one error for each member.
        if self.bad.len() < FAULTS_MAX && !self.bad.iter().any(|b| b.name == name) {
            self.bad.push(BadParameter {
                name: name.chars().take(64).collect(),
                reason: reason.into(),
            });
        }
    }

    /// Returns a problem with the errors up to now.
    pub(in crate::http) fn problem(self) -> Problem {
        Problem::bad_members(self.bad)
    }

    /// Returns the value that the caller made from the members.
    ///
    /// # Errors
    /// A problem with all errors. Members that the caller has not asked for are errors, too.
    pub(in crate::http) fn finish<T>(mut self, value: Option<T>) -> Result<T, Problem> {
        for name in std::mem::take(&mut self.members).keys() {
            self.fault(
                name,
                format!("unknown; the members of this object are {}", self.known.join(", ")),
            );
        }
        match value {
            Some(value) if self.bad.is_empty() => Ok(value),
            _ => Err(self.problem()),
        }
    }
}

/// Counts the values without parsing them: each follows a comma or a bracket outside of a string.
fn has_too_many_values(json: &[u8]) -> bool {
    let (mut is_in_string, mut is_escaped) = (false, false);
    let mut begins_value = |byte: &&u8| {
        is_in_string ^= **byte == b'"' && !is_escaped;
        is_escaped = is_in_string && **byte == b'\\' && !is_escaped;
        !is_in_string && matches!(**byte, b',' | b'[' | b'{')
    };
    json.len() > VALUES_MAX && json.iter().filter(&mut begins_value).nth(VALUES_MAX).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_counted_before_they_are_parsed() {
        let of = |text: String| JsonFields::of_body(text.as_bytes()).err().map(|p| p.code());
        let many = r#"{"":0},"#.repeat(VALUES_MAX);
        assert_eq!(of(format!(r#"{{"a\\": [{many}0]}}"#)), Some(Code::BadBody));
        assert_eq!(of(format!(r#"{{"a": "{}"}}"#, many.replace('"', "\\\""))), None);
    }
}
