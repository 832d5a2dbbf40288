//! JSON bodies for error responses, readiness checks and import results.

use a3_types::text::escape_line;

use super::NodeName;
use super::states::WriteOutcome;

/// Sending this header to `/readyz` is equivalent to adding `?majority`.
pub(crate) const A3_MAJORITY: &str = "a3-majority";
/// In a request, lists the clusters that may serve it. In a response, names the node's cluster.
pub(crate) const A3_CLUSTER: &str = "a3-cluster";

/// The words with which an import's `read_as` reports what became of row labels.
pub(crate) const LABEL_COLUMN: &str = "the unnamed first column";

documents! {

/// An error response in the RFC 9457 problem details format.
#[schema(as = Problem)]
struct ProblemBody {
    /// A page that explains this kind of problem.
    #[schema(format = "uri-reference", example = "/problems/unavailable")]
    r#type: String,
    #[schema(example = "Not enough replicas")]
    title: String,
    /// The HTTP status code.
    #[schema(example = 503, minimum = 400, maximum = 599)]
    status: u16,
    /// Why this request failed.
    detail: String,
    /// A machine-readable error code.
    #[schema(example = "unavailable")]
    code: String,
    /// Whether the same request may succeed if you send it again.
    retryable: bool,
    /// The request's ID in the node's log. If the error is nested in a larger response, this field
    /// is absent; use `X-Request-Id` instead.
    #[serde(skip_serializing_if = "Option::is_none")] #[schema(nullable = false)]
    request_id: Option<String>,
    /// The outcome of a failed write: `applied` (a majority has it), `not_applied` or `unknown`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, example = "not_applied", value_type = Option<String>)]
    outcome: Option<WriteOutcome>,
    /// The number of replies that the consistency level requires. While a slot is moving, this is
    /// the larger of the requirements for its old and new replicas.
    #[serde(skip_serializing_if = "Option::is_none")] #[schema(nullable = false)]
    required: Option<usize>,
    /// The home replicas that replied.
    #[serde(skip_serializing_if = "Option::is_none")] #[schema(nullable = false)]
    acked: Option<Vec<NodeName>>,
    /// The replicas that failed.
    #[serde(skip_serializing_if = "Option::is_none")] #[schema(nullable = false)]
    failed: Option<Vec<FailedReplica>>,
    /// True if a linearizable request failed because the key has only two replicas and one of them
    /// is unavailable.
    #[serde(skip_serializing_if = "Option::is_none")] #[schema(nullable = false)]
    needs_third_copy: Option<bool>,
    /// How long too many replicas have been down for this request to succeed, if known.
    #[serde(skip_serializing_if = "Option::is_none")] #[schema(nullable = false)]
    down_for_ms: Option<u64>,
    /// All invalid query parameters or body fields.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    parameters: Vec<BadParameter>,
    /// The readiness checks.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    checks: Vec<CheckBody>,
    /// For a listing, the slots without a quorum.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    unreachable_slots: Vec<String>,
    /// For a failed import, the results for the lines that were processed before the failure.
    #[serde(skip_serializing_if = "Option::is_none")] #[schema(nullable = false)]
    import: Option<ImportBody>,
}

/// An invalid query parameter or body field, with the reason.
struct BadParameter {
    name: String,
    reason: String,
}

/// A replica that failed, with the reason.
struct FailedReplica {
    node: NodeName,
    reason: String,
    /// True if the replica is reachable but was not contacted, because too many other replicas are
    /// down.
    #[serde(skip_serializing_if = "Option::is_none")] #[schema(nullable = false)]
    skipped: Option<bool>,
}

/// A readiness check.
#[schema(as = Check)]
struct CheckBody {
    name: String,
    ok: bool,
    /// Why the check failed, or additional details if it passed.
    detail: String,
}

/// The result of a readiness check.
#[schema(as = Readiness)]
struct ReadyBody {
    ready: bool,
    /// The readiness checks, if `verbose` is set.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    checks: Vec<CheckBody>,
}

/// The result of an import.
#[schema(as = ImportResult)]
struct ImportBody {
    /// The total number of lines. Each is counted as `stored`, `unchanged`, `older`, `expired`,
    /// `refused` or `valid`.
    lines: u64,
    /// The number of lines that were written.
    stored: u64,
    /// The number of lines whose version was already stored on a majority of the replicas.
    unchanged: u64,
    /// The number of lines that were superseded by a newer version, a deletion or a purged
    /// tombstone.
    older: u64,
    /// The number of lines whose value has already expired. A tombstone is written in place of the
    /// value, except with `if_absent`, and with `restamp` if the line includes a version.
    expired: u64,
    /// The number of lines that were invalid or could not be written. See `problems` for the
    /// reasons.
    refused: u64,
    /// How many of the `stored` lines were assigned a new version and overwrote an existing value.
    #[serde(skip_serializing_if = "Option::is_none")] #[schema(nullable = false)]
    replaced: Option<u64>,
    /// With `key_column`, how many rows may have repeated an earlier row's key unnoticed. They came
    /// after the node had run out of memory for keys, and their key already had a value. A dry run
    /// counts all rows after that point. Absent if there are none.
    #[serde(skip_serializing_if = "Option::is_none")] #[schema(nullable = false)]
    possible_duplicates: Option<u64>,
    /// The keys whose values are missing from the cluster because the import skipped their lines as
    /// `older`. Absent if `older` is 0.
    #[serde(skip_serializing_if = "Option::is_none")] #[schema(nullable = false)]
    left_out: Option<LeftOutKeys>,
    /// Whether the file is complete. False if an export lacks its `end` line or contains an `error`
    /// line, if the JSON is truncated, or if an etcd response has `more` set.
    complete: bool,
    /// Why the file is incomplete.
    #[serde(skip_serializing_if = "String::is_empty")]
    why_incomplete: String,
    /// The first 100 rejected lines.
    problems: Vec<LineProblem>,
    /// The first line that was not written; later lines may have been. Present if the import failed.
    #[serde(skip_serializing_if = "Option::is_none")] #[schema(nullable = false)]
    stopped_at: Option<u64>,
    /// The input format that was used, such as `CSV, ";", UTF-16, 2 columns`. Absent if the request
    /// body was empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    read_as: String,
    /// With `dry_run`, the number of valid lines. Nothing was written.
    #[serde(skip_serializing_if = "Option::is_none")] #[schema(nullable = false)]
    valid: Option<u64>,
    /// With `dry_run`, the first ten valid lines.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    preview: Vec<LinePreview>,
}

/// The keys that an import skipped, grouped by reason.
#[schema(as = LeftOutKeys)]
struct LeftOutKeys {
    /// Keys that have a newer value.
    changed: SomeKeys,
    /// Keys that were deleted after the imported version was written, or whose newer value has
    /// expired.
    deleted: SomeKeys,
    /// Keys that may have been deleted after the imported version was written. There is no way to
    /// tell, because the tombstones from that time have been purged.
    purged: SomeKeys,
}

/// A count of keys, with a sample.
#[schema(as = SomeKeys)]
struct SomeKeys {
    /// The number of keys.
    count: u64,
    /// A sample of up to 100 keys. Invalid UTF-8 is replaced with U+FFFD.
    keys: Vec<String>,
}

/// A line that an import without `dry_run` would write.
#[schema(as = LinePreview)]
struct LinePreview {
    /// The line number in the request body, starting at 1.
    line: u64,
    /// The key. Invalid UTF-8 is replaced with U+FFFD.
    key: String,
    /// The first 80 bytes of the value, converted to text in the same way as the key. Absent for a
    /// deletion.
    #[serde(skip_serializing_if = "Option::is_none")] #[schema(nullable = false)]
    value: Option<String>,
    /// The length of the value in bytes.
    bytes: u64,
}

/// A line that the import rejected.
#[schema(as = LineProblem)]
struct LineProblem {
    /// The line number in the request body, starting at 1.
    line: u64,
    /// The key of the line, if it has one. Invalid UTF-8 is replaced with U+FFFD.
    #[serde(skip_serializing_if = "Option::is_none")] #[schema(nullable = false)]
    key: Option<String>,
    /// The error code, as it would appear in an error response.
    #[schema(example = "bad-line")]
    code: String,
    detail: String,
}

}

impl SomeKeys {
    const SAMPLE_SIZE_MAX: usize = 100;

    /// Formats the first few keys for display.
    pub(crate) fn format_sample(&self) -> String {
        let names: Vec<_> = self.keys.iter().take(20).map(|key| escape_line(key)).collect();
        match self.count.saturating_sub(names.len() as u64) {
            0 => names.join(", "),
            more => format!("{} and {more} more", names.join(", ")),
        }
    }

    pub fn push(&mut self, key: &[u8]) {
        self.append(Self { count: 1, keys: vec![String::from_utf8_lossy(key).into_owned()] });
    }

    pub fn append(&mut self, other: Self) {
        self.count += other.count;
        self.keys.extend(other.keys);
        self.keys.truncate(Self::SAMPLE_SIZE_MAX);
    }
}
