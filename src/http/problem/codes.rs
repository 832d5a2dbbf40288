//! The catalog of problem codes, with the status and help text for each.

use axum::http::StatusCode;

/// The description of a problem code, as shown on its help page and by `a3 explain`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProblemKind {
    pub name: &'static str,
    pub status: StatusCode,
    pub title: &'static str,
    /// Whether the same request may succeed later. This does not imply that a write is safe to
    /// retry, which depends on the `outcome` field of the error.
    pub retryable: bool,
    pub help: &'static str,
}

impl ProblemKind {
    /// Returns the sentence that says whether trying again may help.
    pub(crate) fn retry_help(&self) -> &'static str {
        if self.retryable {
            "The same request may succeed later."
        } else {
            "The same request will fail again."
        }
    }
}

/// Describes every problem code that the API can return.
pub(crate) fn problem_kinds() -> impl Iterator<Item = ProblemKind> {
    Code::ALL.iter().map(|code| code.kind())
}

/// Defines [`Code`]. Each row gives the name, the status, whether a retry can help, the title and
/// the help text.
macro_rules! codes {
    ($(
        $variant:ident = $name:literal, $status:ident, $retryable:literal, $title:literal,
            $help:literal;
    )*) => {
        /// Identifies what went wrong. The names are part of the public API.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(in crate::http) enum Code { $($variant),* }

        impl Code {
            pub(in crate::http) const ALL: &'static [Code] = &[$(Code::$variant),*];

            pub(in crate::http) fn kind(self) -> ProblemKind {
                match self {
                    $(Code::$variant => ProblemKind {
                        name: $name,
                        status: StatusCode::$status,
                        title: $title,
                        retryable: $retryable,
                        help: $help,
                    },)*
                }
            }
        }
    };
}

codes! {
    BadRequest = "bad-request", BAD_REQUEST, false, "The request is malformed",
        "The node could not parse the request. See `detail` for the reason.";
    BadKey = "bad-key", BAD_REQUEST, false, "Invalid key",
        "A key must be 1 to 1024 bytes long. It is everything after /kv/, percent-decoded once. \
         Each % must be followed by two hexadecimal digits.";
    BadParameters = "bad-parameters", BAD_REQUEST, false, "Invalid query parameters",
        "The `parameters` field lists each invalid, unknown or repeated query parameter.";
    BadBody = "bad-body", BAD_REQUEST, false, "Invalid request body",
        "The `parameters` field lists each invalid or unknown field in the body. The request \
         had no effect.";
    BadLine = "bad-line", BAD_REQUEST, false, "Invalid import line",
        "This line of the import is not a valid record; see `detail` for the reason. Correct the \
         line and import it again. The other lines are not affected. If every line is rejected, \
         the whole import fails with this code.";
    WrongDigest = "wrong-digest", BAD_REQUEST, false, "The body does not match its digest",
        "The Content-Digest, Repr-Digest or Content-MD5 header does not match the body that \
         arrived. Nothing was written.";
    CrossSite = "cross-site", FORBIDDEN, false, "Cross-site request refused",
        "Pages from other origins may not write, open streams or send expensive requests. List the \
         origin in CORS_ORIGINS, or send the request without a browser. The node's own pages \
         cannot load a stored value as a script or style sheet.";
    NoSuchKey = "no-such-key", NOT_FOUND, false, "Key not found",
        "Nothing is stored under the key. If the response includes A3-Deleted: true, the value was \
         deleted or has expired, and A3-Version is the version of the tombstone.";
    NoSuchPage = "no-such-page", NOT_FOUND, false, "Path not found",
        "The API has no such path. GET / lists the most important paths, and /openapi.json \
         describes all of them.";
    NoSuchOperation = "no-such-operation", NOT_FOUND, false, "Operation not found",
        "An operation is known only to the node that started it. Each node remembers its last 100 \
         finished operations until it restarts.";
    NoSuchTrace = "no-such-trace", NOT_FOUND, false, "Trace not found",
        "The trace of a request with trace=true is available only on the node that coordinated it. \
         Each node keeps its last 64 traces until it restarts.";
    NoSuchToken = "no-such-token", NOT_FOUND, false, "Access token not found",
        "The cluster has no access token with this ID. Use GET /tokens to list the IDs, or send \
         the whole token instead of its ID. Nothing was revoked.";
    NoSuchMember = "no-such-member", NOT_FOUND, false, "Member not found",
        "No member of the cluster has this name. GET /cluster lists the members.";
    NoSuchChange = "no-such-change", NOT_FOUND, false, "No topology change is in progress",
        "The last change has finished or was aborted. If a new one was just started elsewhere, \
         this node has not heard about it yet.";
    MethodNotAllowed = "method-not-allowed", METHOD_NOT_ALLOWED, false, "Method not allowed",
        "The Allow header lists the methods that the path supports.";
    BodyTimeout = "body-timeout", REQUEST_TIMEOUT, true, "Timed out reading the request body",
        "The body did not arrive in full before the timeout, or an import received no data for \
         too long. Nothing was written, except what the `import` field reports.";
    Mistimed = "mistimed", REQUEST_TIMEOUT, true, "The write arrived outside its time window",
        "The cluster's clock is past the A3-Deadline of the request, or has not reached its \
         A3-Not-Before. Nothing was written. Retry with a new deadline, computed from the A3-Time \
         header of this response.";
    Conflict = "conflict", CONFLICT, true, "Too many competing writes",
        "The request kept losing to other conditional writes to this key until it timed out. Your \
         write was not applied and never will be. Read the key, then send the write again with a \
         condition on the current version.";
    NoTurn = "no-turn", CONFLICT, true, "The wait has ended without a turn",
        "The key still had a value, or other requests were ahead in its line, when the time in \
         `wait` was up. This attempt wrote nothing. To keep your place, send the request again \
         with the A3-Ticket header of this response as its `ticket` parameter. If an earlier \
         attempt had an unknown outcome, the value may be your own, so retry without `wait`.";
    Overtaken = "overtaken", CONFLICT, false, "The retry could undo a conditional write",
        "Since the time in A3-First-Attempt, the key was written and then changed by a conditional \
         write or an update. That write may have been your earlier attempt, so the retry wrote \
         nothing, and the outcome of your write is unknown. Read the key to decide whether to \
         write it again.";
    VersionConflict = "version-conflict", CONFLICT, false,
        "The version already exists with a different value",
        "The key already has this version with a different value, and was left unchanged. This \
         happens if two clusters were loaded from the same export and then diverged, or if an \
         exported line was edited. To write the line as a newer version, import it with \
         restamp=true, or remove its `version` and `written` fields.";
    Exhausted = "condition-count-exhausted", CONFLICT, false,
        "The key's version counter is exhausted",
        "The key was imported with a version that cannot be incremented any further. PUT the key \
         once without a condition and without an Idempotency-Key.";
    OutOfRange = "out-of-range", CONFLICT, false, "The sum is out of range",
        "The sum would be below min or above max, or would not fit in 64 bits. Nothing was \
         written. If the counter has a TTL, A3-Expires-At gives its expiration time.";
    NotANumber = "not-a-number", CONFLICT, false, "The value is not a number",
        "To be incremented, a key must be absent or contain a 64-bit integer as decimal text. \
         Nothing was written.";
    NotJson = "not-json", CONFLICT, false, "The value is not JSON",
        "To accept a merge patch, a key must be absent or contain valid JSON. For the patch `{}` \
         with `ttl`, that must be an object. Nothing was written.";
    LockLost = "lock-lost", CONFLICT, false, "This run no longer holds the state lock",
        "The lock with this ID was released or force-unlocked, so another Terraform run may have \
         changed the state. Run `terraform plan` or `tofu plan` again.";
    ChangeUnderWay = "change-under-way", CONFLICT, true, "Another topology change is in progress",
        "Only one topology change can be in progress. GET /cluster/change reports its progress, \
         and DELETE /cluster/change aborts it. The requested change was not started.";
    ChangeUnfit = "change-unfit", CONFLICT, false, "This topology change is not possible",
        "See `detail` for the reason. For example, the change would have no effect, there would \
         be fewer members than copies, or the node is already a member. The change was not \
         started.";
    UpgradeUnfinished = "upgrade-unfinished", CONFLICT, false, "The upgrade is not finished",
        "The request needs a higher feature level. The level rises a few seconds after every \
         member runs the new release without FEATURE_LEVEL_MAX.";
    WatchGone = "watch-gone", GONE, false, "The cursor is too old",
        "Each node remembers its last 100,000 changes until it restarts. Too few nodes still have \
         all the changes since this cursor, or the topology has changed, so the watch may have \
         missed some. Start a new watch without a cursor, and then list the keys that you need \
         (GET /kv?prefix=).";
    PreconditionFailed = "precondition-failed", PRECONDITION_FAILED, false,
        "The condition is false",
        "The condition in If-Match, If-None-Match or If-Unmodified-Since was not met. Nothing was \
         written. The ETag header contains the current version, and is absent if the key has no \
         value. With Prefer: return=representation, a write returns the current value instead of \
         this problem.";
    ValueTooLarge = "value-too-large", PAYLOAD_TOO_LARGE, false, "The value is too large",
        "The value exceeds VALUE_BYTES_MAX, the limit for its prefix, or the limit for merges. See \
         `detail` for the exact limit. Nothing was written.";
    BodyTooLarge = "body-too-large", PAYLOAD_TOO_LARGE, false, "The request body is too large",
        "The body is larger than this endpoint accepts. See `detail` for the limit. The request \
         had no effect.";
    LineTooLong = "line-too-long", PAYLOAD_TOO_LARGE, false, "Import line too long",
        "This line of the import is too long, even for the largest allowed value. It was not \
         written. The other lines are not affected.";
    BatchFull = "batch-answer-full", PAYLOAD_TOO_LARGE, true, "Batch response size limit reached",
        "Earlier reads in this batch have already returned 16 MiB of values, or the node is out of \
         memory for responses. Retry this read on its own or in another batch.";
    ValueOmitted = "value-omitted", PAYLOAD_TOO_LARGE, false, "The batch has omitted the value",
        "The batch has `omit_large`, and this value is cheaper to read on its own, or the node is \
         out of memory for responses. Read the key with GET.";
    KeyTooLong = "key-too-long", URI_TOO_LONG, false, "The key is too long",
        "A key can be at most 1024 bytes long after percent-decoding.";
    UriTooLong = "uri-too-long", URI_TOO_LONG, false, "The URL is too long",
        "The path and the query together can be at most 8192 bytes long.";
    UnsupportedEncoding = "unsupported-encoding", UNSUPPORTED_MEDIA_TYPE, false,
        "Content-Encoding is not supported",
        "The node stores the Content-Type of a value, but not its Content-Encoding. Send the bytes \
         without this header.";
    UnsupportedPatch = "unsupported-patch", UNSUPPORTED_MEDIA_TYPE, false,
        "The body is not a merge patch",
        "A PATCH with a body needs the Content-Type application/merge-patch+json, or \
         application/json if the body is an object. To replace the value, use PUT. Nothing was \
         written.";
    BadRange = "bad-range", RANGE_NOT_SATISFIABLE, false, "Range not satisfiable",
        "The Range header is malformed, lists too many ranges, or starts past the end of the \
         value. Content-Range gives the length of the value.";
    StateLocked = "state-locked", LOCKED, true, "Another run has locked the state",
        "The response body describes the run that holds the lock. Wait for that run to finish, or \
         use force-unlock if it has died.";
    NeedsToken = "needs-token", UNAUTHORIZED, false, "This node requires an access token",
        "This node requires an access token, because it has a CLUSTER_CA. Send it in the header \
         `Authorization: Bearer ...`, or as the Basic password; a token in the URL is ignored. To \
         get a new token, run `a3 token create` with CLUSTER_CA set to the cluster's CA file.";
    NotAllowed = "not-allowed", FORBIDDEN, false, "Permission denied",
        "See `detail` for what the token permits. Use `a3 token create` to create a token with \
         more permissions.";
    TooManyTokens = "too-many-tokens", CONFLICT, false, "The cluster has too many access tokens",
        "See `detail` for the limit. Revoke the tokens that you no longer need, and give new ones \
         a TTL. Nothing was created.";
    NoClusterCa = "no-cluster-ca", CONFLICT, false, "Access tokens are disabled",
        "Access tokens are disabled because the nodes have no CLUSTER_CA. Nothing was changed.";
    NeedsHttps = "needs-https", BAD_REQUEST, false, "This node requires HTTPS",
        "The node has a CLUSTER_CA, so other machines must use https:// instead of http://. Run \
         `a3 ca cert` on a node to print the certificate that clients must trust. To allow \
         requests without TLS or an access token, set HTTP_INSECURE.";
    UnknownHost = "unknown-host", MISDIRECTED_REQUEST, false, "Unknown host name",
        "This node does not know the host name in the URL. A malicious web page may have pointed \
         its own domain at the node's address (DNS rebinding). If the name is yours, add it to \
         HTTP_HOSTS. IP addresses, localhost and names without a dot always work.";
    WrongCluster = "wrong-cluster", MISDIRECTED_REQUEST, false,
        "The request is meant for another cluster",
        "The A3-Cluster header of the request does not list this node's cluster, whose ID is in \
         the same header of the response. The request had no effect. Check that all addresses of \
         the client, such as those in A3_HOST, belong to one cluster. Run tests with \
         `a3 dev -- COMMAND`, and do not let them overwrite A3_HOST.";
    KeyReused = "idempotency-key-reused", UNPROCESSABLE_ENTITY, false,
        "Idempotency-Key reused for a different request",
        "This Idempotency-Key was already used on this key with a different method, condition, \
         content type, TTL or body. Nothing was written. Use a new Idempotency-Key for each \
         request.";
    HeadersTooLarge = "headers-too-large", REQUEST_HEADER_FIELDS_TOO_LARGE, false,
        "The headers are too large",
        "The headers can be at most 16384 bytes long in total.";
    Internal = "internal", INTERNAL_SERVER_ERROR, true, "Internal error",
        "This is a bug in the node. Search its log for the request ID.";
    StoreDamaged = "store-damaged", INTERNAL_SERVER_ERROR, true, "The stored data is damaged",
        "This node's database contains a damaged page or row, so it cannot be backed up. Start a \
         repair (POST /repair, or GET /cluster/convergence?deep=true), then try again. A repair \
         keeps a row that no replica can restore. To have such rows deleted, save what you need \
         from them, restart the node, and wait for its scrub.";
    Overloaded = "overloaded", SERVICE_UNAVAILABLE, true, "Too many requests",
        "The node or its replicas are overloaded. Try again later.";
    Unavailable = "unavailable", SERVICE_UNAVAILABLE, true, "Not enough replicas",
        "Too few replicas are reachable for the consistency level. `required` is the number of \
         replies needed, `acked` lists the home replicas that replied, and `failed` explains why \
         the others did not. While a slot is moving, both its old and its new replicas must reply. \
         At `quorum`, only the home replicas count, plus one fixed fallback if their number is \
         even. `detail` names the missing nodes, and says whether `consistency=one` would work. \
         With only two copies, both are needed for conditional writes, linearizable requests and \
         requests with an Idempotency-Key. To keep such requests working while a node is down, run \
         `a3 replication-factor 3`.";
    NotOkToStop = "not-ok-to-stop", SERVICE_UNAVAILABLE, true,
        "The member cannot be stopped safely",
        "Requests would fail without this member, or another member has not caught up yet. See \
         `detail` for the reasons. If there is only one copy of each key, or only two members, \
         stopping any member causes failures.";
    NotReady = "not-ready", SERVICE_UNAVAILABLE, true, "The node is not ready",
        "The node has not joined a cluster yet, has not yet learned which access tokens are \
         revoked, or is shutting down. /readyz?verbose shows what it is waiting for.";
    NotUpgraded = "not-upgraded", SERVICE_UNAVAILABLE, true, "Not all members are upgraded",
        "At least one member runs a version that does not support this request. Nothing was \
         written. The request will work a few seconds after the last member is upgraded.";
    ClockSkew = "clock-skew", SERVICE_UNAVAILABLE, true, "Clock skew is too large",
        "This node's clock differs too much from its peers' clocks, so it refuses to coordinate \
         writes. Send the request to another node, and correct the clock.";
    BackupRunning = "backup-running", SERVICE_UNAVAILABLE, true, "Another backup is in progress",
        "A node runs only one backup at a time. Try again when the other backup has finished.";
    TimedOut = "timed-out", GATEWAY_TIMEOUT, true, "Not enough replicas answered in time",
        "Too few replicas replied before the timeout. For a write, `outcome` says whether it was \
         applied. `unknown` means that it may still take effect later, even if a read does not see \
         it now. Retry an update or a conditional write only with its original Idempotency-Key or \
         If-Match header.";
    ChangeUndecided = "change-undecided", GATEWAY_TIMEOUT, true,
        "Timed out waiting for a majority",
        "The change may already be committed, or may be committed later. Check GET /cluster/change \
         once a majority of the members is reachable again.";
    DiskFull = "disk-full", INSUFFICIENT_STORAGE, true, "The replicas' disks are full",
        "The replicas do not have enough disk space for the write.";
}

impl Code {
    pub(in crate::http) fn from_name(name: &str) -> Option<Code> {
        Self::ALL.iter().copied().find(|code| code.kind().name == name)
    }

    /// Returns the code of an error response that did not come from a handler.
    pub(super) fn from_status(status: StatusCode) -> Code {
        match status {
            StatusCode::NOT_FOUND => Code::NoSuchPage,
            StatusCode::METHOD_NOT_ALLOWED => Code::MethodNotAllowed,
            _ if status.is_client_error() => Code::BadRequest,
            _ => Code::Internal,
        }
    }
}
