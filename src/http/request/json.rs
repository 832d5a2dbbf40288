//! Reads the members of a JSON object. Each must be known and valid. Otherwise the response is a
//! 400 that lists all wrong ones, which serde cannot do.

use serde_json::{Map, Value};

use super::parameter::ParameterKind;
use crate::http::response::problem::{BadParameter, Code, Problem};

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
    /// A problem of the kind `bad-request` if the body is not a JSON object.
    pub(in crate::http) fn of_body(body: &[u8]) -> Result<Self, Problem> {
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
        if !self.bad.iter().any(|b| b.name == name) {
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
