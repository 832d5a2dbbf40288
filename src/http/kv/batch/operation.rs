//! Parses one batch operation from JSON, reporting all of its errors together.

use a3_node::kv::batch::BatchOperation;
use a3_node::kv::request::{Edit, Get, NewContent, ReadPurpose};
use a3_node::shared::deadline::Deadline;
use a3_types::{Addition, Key, Level, PrefixRules, Ttl, Update};
use axum::http::header::{IF_MATCH, IF_NONE_MATCH};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method};
use bytes::Bytes;
use serde_json::Value;
use utoipa::openapi::schema::SchemaType;
use utoipa::openapi::{ObjectBuilder, Schema};

use crate::http::kv::edit_for_put;
use crate::http::kv::patch::{parse_addition, parse_merge};
use crate::http::kv::write::WriteRequest;
use crate::http::kv::write_kind::WriteKind;
use crate::http::problem::{Code, Problem};
use crate::http::request::body::BodyBudget;
use crate::http::request::conditions::{ReadConditions, WriteConditions, idempotency_schema};
use crate::http::request::json::JsonFields;
use crate::http::request::key::parse_key;
use crate::http::request::parameter::{
    BASE64, LEVEL, PAXOS_WRITE_LEVEL, PUT_TTL, PutTtl, TTL_OR_NONE, VALUE_TYPE,
};

/// The defaults for operations without their own settings.
#[derive(Debug)]
pub(super) struct OperationDefaults<'a> {
    pub(super) level: Option<Level>,
    pub(super) deadline: Deadline,
    pub(super) omits_large: bool,
    /// Set if the batch is a retry.
    pub(super) first_attempt_ms: Option<u64>,
    /// Provides the size limits for values.
    pub(super) body_budget: &'a BodyBudget,
    /// The default TTL for each key prefix.
    pub(super) ttls: &'a PrefixRules<Option<Ttl>>,
}

/// A batch operation that has been parsed and validated.
#[derive(Debug)]
pub(super) struct ParsedOperation {
    pub(super) key: Key,
    pub(super) verb: Verb,
    pub(super) operation: BatchOperation,
}

/// What an operation does, which determines the form of its result.
#[derive(Debug)]
pub(super) enum Verb {
    Get(Box<ReadConditions>),
    Write(WriteKind),
}

impl Verb {
    pub(super) fn is_write(&self) -> bool {
        !matches!(self, Verb::Get(_))
    }
}

impl ParsedOperation {
    /// Parses one element of a batch's `ops` list.
    ///
    /// # Errors
    /// Fails with a problem that lists everything that is wrong with the operation.
    pub(super) fn parse(value: Value, defaults: &OperationDefaults<'_>) -> Result<Self, Problem> {
        let Value::Object(fields) = value else {
            return Err(Problem::new(Code::BadBody, "the operation is not a JSON object"));
        };

        let mut fields = JsonFields::from(fields);
        match fields.take_string("op").as_deref() {
            Some("get") => get(fields, defaults),
            Some("put") => parse_put(fields, defaults),
            Some("delete") => parse_delete(fields, defaults),
            Some("add") => parse_add(fields, defaults),
            Some("merge") => parse_merge_patch(fields, defaults),
            Some("touch") => parse_touch(fields, defaults),
            _ => {
                fields.add_error("op", "must be get, put, delete, add, merge or touch");
                Err(fields.problem())
            }
        }
    }
}

fn get(
    mut fields: JsonFields,
    defaults: &OperationDefaults<'_>,
) -> Result<ParsedOperation, Problem> {
    let key = fields.take_key();
    let level = fields.take_parameter("consistency", &LEVEL).or(defaults.level).unwrap_or_default();
    let headers = fields.take_condition_headers();
    let key = fields.finish(key)??;
    let conditions = ReadConditions::from_headers(&headers)?;

    let purpose =
        if defaults.omits_large { ReadPurpose::ValueUnlessLarge } else { ReadPurpose::Value };
    let get = Get { key: key.clone(), level, deadline: defaults.deadline, purpose };
    Ok(ParsedOperation {
        key,
        verb: Verb::Get(Box::new(conditions)),
        operation: BatchOperation::Get(get),
    })
}

fn parse_put(
    mut fields: JsonFields,
    defaults: &OperationDefaults<'_>,
) -> Result<ParsedOperation, Problem> {
    let key = fields.take_key();
    let bytes = fields.take_bytes("value", "value_base64").unwrap_or_default();
    let content_type = fields.take_parameter("content_type", &VALUE_TYPE).flatten();
    let ttl = fields.take_parameter("ttl", &PUT_TTL);
    let reads_value = ttl == Some(PutTtl::Keep);

    parse_write(fields, key, &Method::PUT, reads_value, defaults, |key| {
        defaults.body_budget.check_value(key, &bytes)?;
        Ok(edit_for_put(bytes, content_type, ttl))
    })
}

fn parse_delete(
    mut fields: JsonFields,
    defaults: &OperationDefaults<'_>,
) -> Result<ParsedOperation, Problem> {
    let key = fields.take_key();
    let edit = Edit::Write(NewContent::Tombstone);
    parse_write(fields, key, &Method::DELETE, false, defaults, |_| Ok((edit, false)))
}

fn parse_touch(
    mut fields: JsonFields,
    defaults: &OperationDefaults<'_>,
) -> Result<ParsedOperation, Problem> {
    let key = fields.take_key();
    let ttl = fields.take_parameter("ttl", &TTL_OR_NONE);
    if ttl.is_none() {
        fields.add_error("ttl", "missing");
    }

    let edit = Edit::Touch { ttl: ttl.flatten() };
    parse_write(fields, key, &Method::PATCH, true, defaults, |_| Ok((edit, true)))
}

fn parse_add(
    mut fields: JsonFields,
    defaults: &OperationDefaults<'_>,
) -> Result<ParsedOperation, Problem> {
    let key = fields.take_key();
    let [amount, min, max] = ["add", "min", "max"].map(|name| fields.take_integer(name));
    let addition = parse_addition(amount.or(Some(1)), min, max).unwrap_or_else(|(name, reason)| {
        fields.add_error(name, reason);
        None
    });

    parse_update(fields, key, defaults, |_| Ok(Update::Add(addition.unwrap_or(Addition::new(0)))))
}

fn parse_merge_patch(
    mut fields: JsonFields,
    defaults: &OperationDefaults<'_>,
) -> Result<ParsedOperation, Problem> {
    let key = fields.take_key();
    let patch = fields.take_bytes("value", "value_base64").unwrap_or_default();

    // A batch names its operation, so `{}` is never a placeholder here.
    let needs_object = false;
    parse_update(fields, key, defaults, |key| {
        parse_merge(patch, needs_object, key, defaults.body_budget)
    })
}

fn parse_update(
    mut fields: JsonFields,
    key: Option<Result<Key, Problem>>,
    defaults: &OperationDefaults<'_>,
    update: impl FnOnce(&Key) -> Result<Update, Problem>,
) -> Result<ParsedOperation, Problem> {
    let ttl = fields.take_parameter("ttl", &TTL_OR_NONE);
    parse_write(fields, key, &Method::PATCH, true, defaults, |key| {
        Ok((Edit::Update { update: update(key)?, ttl: ttl.flatten() }, ttl.is_some()))
    })
}

/// Parses the fields that all writes have in common, and builds the operation. The `edit` callback
/// runs only if those fields are valid. It returns the change to apply, and whether the client
/// specified a TTL.
fn parse_write(
    mut fields: JsonFields,
    key: Option<Result<Key, Problem>>,
    method: &Method,
    reads_value: bool,
    defaults: &OperationDefaults<'_>,
    edit: impl FnOnce(&Key) -> Result<(Edit, bool), Problem>,
) -> Result<ParsedOperation, Problem> {
    let headers = fields.take_write_condition_headers();
    let uses_register = reads_value || !headers.is_empty();
    let requested_level = fields
        .take_parameter("consistency", if uses_register { &PAXOS_WRITE_LEVEL } else { &LEVEL });
    let key = fields.finish(key)??;
    let conditions = WriteConditions::from_headers(&headers)?;

    // Writes that go through Paxos do not support the levels `one` and `all`, so they do not
    // inherit those levels from the batch.
    let default =
        defaults.level.filter(|level| !uses_register || level.supports_conditional_writes());
    let level = requested_level.or(default).unwrap_or_default();

    let (edit, has_ttl) = edit(&key)?;
    let verb = Verb::Write(WriteKind::from_edit(&edit));
    let request = WriteRequest { key: key.clone(), conditions, method, edit, has_ttl };
    let write =
        request.into_write(defaults.ttls, level, defaults.deadline, defaults.first_attempt_ms);
    Ok(ParsedOperation { key, verb, operation: BatchOperation::Write(write) })
}

impl JsonFields {
    /// Reads bytes that may be given either in a text field or in a base64 field.
    fn take_bytes(&mut self, text: &'static str, base64: &'static str) -> Option<Bytes> {
        match (self.take_string(text), self.take_string(base64)) {
            (Some(text), None) => Some(text.into()),
            (None, Some(encoded)) => BASE64
                .read(encoded.as_bytes())
                .map_err(|reason| self.add_error(base64, reason))
                .ok(),
            (Some(_), Some(_)) => {
                self.add_error(base64, format!("must not be combined with {text}"));
                None
            }
            (None, None) => {
                self.add_error(text, format!("missing; send {text} or {base64}"));
                None
            }
        }
    }

    fn take_integer(&mut self, name: &'static str) -> Option<i64> {
        let read =
            |value: Value| if value.is_null() { Some(None) } else { value.as_i64().map(Some) };
        self.take_field(name, Some(None), "a signed 64-bit integer", read).flatten()
    }

    fn take_key(&mut self) -> Option<Result<Key, Problem>> {
        self.take_bytes("key", "key_base64").map(parse_key)
    }

    /// Converts the conditions to headers, so that they can be parsed like those of a standalone
    /// request.
    fn take_condition_headers(&mut self) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, header) in [("if_match", IF_MATCH), ("if_none_match", IF_NONE_MATCH)] {
            let Some(text) = self.take_string(name) else { continue };
            self.insert_header(&mut headers, name, header, text);
        }
        headers
    }

    /// Like [`Self::take_condition_headers`], but also includes the `Idempotency-Key`.
    fn take_write_condition_headers(&mut self) -> HeaderMap {
        let mut headers = self.take_condition_headers();
        if let Some(text) = self.take_string("idempotency_key") {
            let header = HeaderName::from_static("idempotency-key");
            self.insert_header(&mut headers, "idempotency_key", header, text);
        }
        headers
    }

    fn insert_header(
        &mut self,
        headers: &mut HeaderMap,
        name: &str,
        header: HeaderName,
        text: String,
    ) {
        match HeaderValue::from_str(&text) {
            Ok(value) => drop(headers.insert(header, value)),
            Err(_) => self.add_error(name, "must contain only visible ASCII characters"),
        }
    }
}

/// A single operation in a batch.
#[derive(Debug, utoipa::ToSchema)]
#[schema(as = BatchOperation)]
#[expect(dead_code, reason = "only used for OpenAPI")]
pub(super) struct BatchOperationBody {
    op: OperationName,
    /// The key as text. Exactly one of `key` and `key_base64` is required.
    #[schema(nullable = false, example = "name")]
    key: Option<String>,
    /// The key in base64, for keys that are not UTF-8.
    #[schema(nullable = false)]
    key_base64: Option<String>,
    #[schema(schema_with = value_schema, required = false)]
    value: Option<String>,
    /// The increment for an `add` operation. The default is 1.
    #[schema(nullable = false)]
    add: Option<i64>,
    /// The lower bound for the result of an `add`.
    #[schema(nullable = false)]
    min: Option<i64>,
    /// The upper bound for the result of an `add`.
    #[schema(nullable = false)]
    max: Option<i64>,
    /// The base64-encoded value for a `put` operation.
    #[schema(nullable = false)]
    value_base64: Option<String>,
    /// The content type for a `put` operation. The default is `application/octet-stream`.
    #[schema(nullable = false)]
    content_type: Option<String>,
    #[schema(schema_with = ttl_schema, required = false)]
    ttl: Option<String>,
    #[schema(schema_with = level_schema, required = false)]
    consistency: Option<String>,
    /// Like the `If-Match` header. Quotes are optional for a single version.
    #[schema(nullable = false)]
    if_match: Option<String>,
    /// Like the `If-None-Match` header. Quotes are optional for a single version.
    #[schema(nullable = false)]
    if_none_match: Option<String>,
    #[schema(schema_with = idempotency_key_schema, required = false)]
    idempotency_key: Option<String>,
}

// The derive macro ignores doc comments on fields with a custom schema, so these functions supply
// the descriptions.

fn ttl_schema() -> Schema {
    PUT_TTL.field_schema(
        "The time to live, in the same format as the `ttl` parameter of PUT and PATCH. Required \
         for `touch` operations. Only `put` operations accept `keep`.",
    )
}

fn value_schema() -> Schema {
    let help = "The text to store. A `put` operation requires exactly one of `value` and \
        `value_base64`. For a `merge` operation, this field holds the patch, as an object or as \
        text.";

    // Generators turn "string or object" into a type that can hold neither.
    ObjectBuilder::new().schema_type(SchemaType::AnyValue).description(Some(help)).into()
}

fn level_schema() -> Schema {
    LEVEL.field_schema("The consistency level for this operation.")
}

fn idempotency_key_schema() -> Schema {
    idempotency_schema()
        .description(Some("Makes a write safe to retry, like the `Idempotency-Key` header."))
        .into()
}

/// The operation type.
#[derive(Debug, utoipa::ToSchema)]
#[schema(rename_all = "lowercase")]
#[expect(dead_code, reason = "only used for OpenAPI")]
pub(super) enum OperationName {
    Get,
    Put,
    Delete,
    Add,
    Merge,
    Touch,
}

#[cfg(test)]
mod tests {
    use a3_node::kv::request::Write;
    use serde_json::json;

    use super::*;
    use crate::http::options::Options;

    async fn of(value: Value, level: Option<Level>) -> Result<ParsedOperation, Problem> {
        let bodies = BodyBudget::new(&Options { value_bytes_max: 4, ..Options::default() });
        ParsedOperation::parse(
            value,
            &OperationDefaults {
                level,
                deadline: tokio::time::Instant::now().into(),
                omits_large: false,
                first_attempt_ms: None,
                body_budget: &bodies,
                ttls: &PrefixRules::default(),
            },
        )
    }

    async fn invalid_fields(value: Value) -> Vec<String> {
        let problem = of(value, None).await.unwrap_err();
        let body = serde_json::to_value(problem.to_document(None)).unwrap();
        let listed = body["parameters"].as_array().map(Vec::as_slice).unwrap_or_default();
        listed.iter().map(|fault| fault["name"].as_str().unwrap().to_owned()).collect()
    }

    fn plain(item: &ParsedOperation) -> Option<(Level, NewContent)> {
        match &item.operation {
            BatchOperation::Write(Write::Plain(put)) => Some((put.level, put.content.clone())),
            _ => None,
        }
    }

    #[tokio::test]
    async fn operation_is_parsed_like_a_single_request() {
        let item = of(json!({"op": "put", "key": "k", "value": "v", "consistency": "one"}), None)
            .await
            .unwrap();
        assert_eq!(plain(&item), Some((Level::One, NewContent::value("v"))));

        let binary =
            json!({"op": "put", "key_base64": "/w==", "value_base64": "AAE=", "ttl": "60s"});
        let item = of(binary, Some(Level::All)).await.unwrap();
        assert_eq!(item.key.as_bytes(), [0xff]);
        let Some((Level::All, NewContent::Value { bytes, ttl, .. })) = plain(&item) else {
            panic!("{item:?}")
        };
        assert_eq!((&bytes[..], ttl.map(|t| t.ms())), (&[0, 1][..], Some(60_000)));

        let item = of(json!({"op": "delete", "key": "k"}), None).await.unwrap();
        assert_eq!(plain(&item), Some((Level::Quorum, NewContent::Tombstone)));

        let item = of(json!({"op": "get", "key": "k", "if_none_match": null}), Some(Level::One))
            .await
            .unwrap();
        assert!(matches!(item.operation, BatchOperation::Get(get) if get.level == Level::One));
    }

    #[tokio::test]
    async fn condition_or_idempotency_key_makes_write_conditional() {
        for tag in ["000000000000018f-2-0", "\"000000000000018f-2-0\"", "*"] {
            let item = of(
                json!({"op": "put", "key": "k", "value": "v", "if_match": tag}),
                Some(Level::One),
            )
            .await;
            let BatchOperation::Write(Write::Conditional(put)) = item.unwrap().operation else {
                panic!("{tag}")
            };
            assert!(put.condition.if_match.is_some());
        }

        let idempotent = json!({"op": "delete", "key": "k", "idempotency_key": "a"});
        let BatchOperation::Write(Write::Conditional(put)) =
            of(idempotent, None).await.unwrap().operation
        else {
            panic!()
        };
        assert!(put.idempotency.is_some());

        let value =
            json!({"op": "put", "key": "k", "value": "v", "if_match": "*", "consistency": "one"});
        assert_eq!(invalid_fields(value).await, ["consistency"]);
    }

    #[tokio::test]
    async fn all_invalid_fields_of_operation_are_listed() {
        assert_eq!(invalid_fields(json!({"op": "drop", "key": "k"})).await, ["op"]);
        assert_eq!(invalid_fields(json!({"key": "k"})).await, ["op"]);
        assert_eq!(invalid_fields(json!({"op": "get"})).await, ["key"]);
        assert_eq!(invalid_fields(json!({"op": "get", "key": 1})).await, ["key"]);
        assert_eq!(
            invalid_fields(json!({"op": "get", "key": "a", "key_base64": "YQ=="})).await,
            ["key_base64"]
        );
        assert_eq!(invalid_fields(json!({"op": "get", "key_base64": "?"})).await, ["key_base64"]);
        assert_eq!(invalid_fields(json!({"op": "put", "key": "k"})).await, ["value"]);

        let many = json!({"op": "put", "key": "k", "value": "v", "ttl": "0s", "content_type": "\u{e9}", "kez": 1});
        assert_eq!(invalid_fields(many).await, ["content_type", "ttl", "kez"]);
        assert_eq!(invalid_fields(json!({"op": "get", "key": "k", "value": "v"})).await, ["value"]);
        assert_eq!(
            invalid_fields(json!({"op": "get", "key": "k", "idempotency_key": "a"})).await,
            ["idempotency_key"]
        );
    }

    #[tokio::test]
    async fn operations_have_the_limits_of_single_requests() {
        let code = async |value: Value| of(value, None).await.unwrap_err().code();
        assert_eq!(code(json!({"op": "get", "key": ""})).await, Code::BadKey);
        assert_eq!(code(json!({"op": "get", "key": "k".repeat(1025)})).await, Code::KeyTooLong);
        assert_eq!(
            code(json!({"op": "put", "key": "k", "value": "12345"})).await,
            Code::ValueTooLarge
        );
        assert_eq!(
            code(json!({"op": "put", "key": "k", "value": "v", "if_match": ""})).await,
            Code::BadRequest
        );
        assert_eq!(code(json!([])).await, Code::BadBody);
    }
}
