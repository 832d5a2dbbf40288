//! Parses the fields of a JSON object. If any are unknown or invalid, the response is a 400 that
//! lists all of them, whereas serde would stop at the first.

use serde_json::{Map, Value};

use super::parameter::ParameterKind;
use crate::http::problem::{BadParameter, Code, Problem};

/// Maximum number of JSON values in a body; a full batch has about 12,000. The limit is necessary
/// because a parsed value can need a hundred times as much memory as its text.
const VALUES_MAX: usize = 32_000;
/// Maximum number of errors that a problem lists.
const ERRORS_MAX: usize = 32;

/// A JSON object whose fields the caller takes one by one, while errors accumulate.
#[derive(Debug)]
pub(in crate::http) struct JsonFields {
    fields: Map<String, Value>,
    /// The names that the caller has asked for. All others are unknown.
    known_names: Vec<&'static str>,
    errors: Vec<BadParameter>,
}

impl From<Map<String, Value>> for JsonFields {
    fn from(fields: Map<String, Value>) -> Self {
        Self { fields, known_names: Vec::new(), errors: Vec::new() }
    }
}

impl JsonFields {
    /// # Errors
    /// Fails with `bad-request` if the body is not a JSON object, and `bad-body` if it has too many
    /// values.
    pub(in crate::http) fn from_body(body: &[u8]) -> Result<Self, Problem> {
        if has_too_many_values(body) {
            let detail = format!(
                "the body has more than {VALUES_MAX} JSON values; a batch is limited to 1000 \
                 operations"
            );
            return Err(Problem::new(Code::BadBody, detail));
        }

        let fields: Result<Map<String, Value>, _> = serde_json::from_slice(body);
        fields.map(Self::from).map_err(|error| {
            Problem::new(Code::BadRequest, format!("the body is not a JSON object: {error}"))
        })
    }

    pub(in crate::http) fn has(&self, name: &str) -> bool {
        self.fields.contains_key(name)
    }

    /// Removes a field and converts it with `parse`. The field is required unless it has a
    /// `default`. `expected` describes a valid value for the error message.
    pub(in crate::http) fn take_field<T>(
        &mut self,
        name: &'static str,
        default: Option<T>,
        expected: &str,
        parse: impl FnOnce(Value) -> Option<T>,
    ) -> Option<T> {
        self.known_names.push(name);
        let Some(value) = self.fields.remove(name) else {
            if default.is_none() {
                self.add_error(name, format!("missing; must be {expected}"));
            }
            return default;
        };

        let value = parse(value);
        if value.is_none() {
            self.add_error(name, format!("must be {expected}"));
        }
        value
    }

    /// Takes an optional string field. `null` counts as missing.
    pub(in crate::http) fn take_string(&mut self, name: &'static str) -> Option<String> {
        let text = self.take_field(name, Some(None), "a string", |value| match value {
            Value::String(text) => Some(Some(text)),
            Value::Null => Some(None),
            _ => None,
        });
        text.flatten()
    }

    /// Takes an optional string field, and parses it like a query parameter.
    pub(in crate::http) fn take_parameter<T>(
        &mut self,
        name: &'static str,
        kind: &ParameterKind<T>,
    ) -> Option<T> {
        let text = self.take_string(name)?;
        kind.read(text.as_bytes()).map_err(|reason| self.add_error(name, reason)).ok()
    }

    pub(in crate::http) fn add_error(&mut self, name: &str, reason: impl Into<String>) {
        // Report only the first error for each field.
        if self.errors.len() < ERRORS_MAX && !self.errors.iter().any(|error| error.name == name) {
            self.errors.push(BadParameter {
                name: name.chars().take(64).collect(),
                reason: reason.into(),
            });
        }
    }

    /// Returns a problem that lists the errors found so far.
    pub(in crate::http) fn problem(self) -> Problem {
        Problem::bad_fields(self.errors)
    }

    /// Finishes parsing. Returns `value`, which the caller built from the fields, if every field
    /// was valid.
    ///
    /// # Errors
    /// Fails with a problem that lists all errors, including any fields that the caller did not
    /// take.
    pub(in crate::http) fn finish<T>(mut self, value: Option<T>) -> Result<T, Problem> {
        for name in std::mem::take(&mut self.fields).keys() {
            self.add_error(
                name,
                format!("unknown; the valid fields are {}", self.known_names.join(", ")),
            );
        }

        match value {
            Some(value) if self.errors.is_empty() => Ok(value),
            _ => Err(self.problem()),
        }
    }
}

/// Estimates the number of values without parsing them, by counting the commas and opening brackets
/// outside of strings.
fn has_too_many_values(json: &[u8]) -> bool {
    if json.len() <= VALUES_MAX {
        return false;
    }

    let mut count = 0;
    let mut is_in_string = false;
    let mut is_escaped = false;
    for byte in json {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' if is_in_string => is_escaped = true,
            b'"' => is_in_string = !is_in_string,
            b',' | b'[' | b'{' if !is_in_string => count += 1,
            _ => {}
        }
        if count > VALUES_MAX {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_counted_before_they_are_parsed() {
        let of = |text: String| JsonFields::from_body(text.as_bytes()).err().map(|p| p.code());
        let many = r#"{"":0},"#.repeat(VALUES_MAX);
        assert_eq!(of(format!(r#"{{"a\\": [{many}0]}}"#)), Some(Code::BadBody));
        assert_eq!(of(format!(r#"{{"a": "{}"}}"#, many.replace('"', "\\\""))), None);
    }
}
