//! The error responses that the OpenAPI document lists for each operation.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ErrorResponse {
    pub(super) status: u16,
    /// The name under which operations share this response in `components/responses`.
    pub(super) name: &'static str,
    pub(super) help: &'static str,
}

const fn error(status: u16, name: &'static str, help: &'static str) -> ErrorResponse {
    ErrorResponse { status, name, help }
}

/// Problems that any request may return.
const COMMON_ERRORS: &[ErrorResponse] = &[
    error(400, "BadRequest", "The request is malformed, or its key or a parameter is invalid."),
    error(
        401,
        "Unauthorized",
        "The cluster is secured, and the access token is missing or invalid.",
    ),
    error(
        403,
        "Forbidden",
        "The access token does not permit this request, or a browser sent it from an origin that \
         is not listed in CORS_ORIGINS.",
    ),
    error(414, "UriTooLong", "The key, or the path with its query, is too long."),
    error(
        421,
        "UnknownHost",
        "`unknown-host`: the node does not recognize the host name in the URL. To allow the name, \
         add it to HTTP_HOSTS. `wrong-cluster`: the A3-Cluster header does not list the node's \
         cluster, so the request had no effect.",
    ),
    error(431, "HeadersTooLarge", "The headers are too large."),
    error(500, "InternalError", "An internal error occurred."),
    error(
        503,
        "Unavailable",
        "The node is overloaded or not ready, or too few replicas are reachable. `Retry-After` \
         says when to try again.",
    ),
];
const NOT_FOUND: ErrorResponse = error(404, "NotFound", "The API has no such path.");
const OPERATION_NOT_FOUND: ErrorResponse =
    error(404, "OperationNotFound", "The operation was not found on this node.");
const TRACE_NOT_FOUND: ErrorResponse =
    error(404, "TraceNotFound", "The trace was not found on this node.");
const TOKEN_NOT_FOUND: ErrorResponse =
    error(404, "TokenNotFound", "The token was not found, so nothing was revoked.");
const MEMBER_NOT_FOUND: ErrorResponse = error(404, "MemberNotFound", "The member was not found.");
const NO_CA: ErrorResponse = error(
    409,
    "NoCa",
    "`no-cluster-ca`: the cluster has no CA, so clients need no access tokens. `too-many-tokens`: \
     the token limit has been reached, so revoke unused tokens first.",
);
const NO_CHANGE_IN_PROGRESS: ErrorResponse =
    error(404, "NoChangeInProgress", "No topology change is in progress.");
const CHANGE_REJECTED: ErrorResponse = error(
    409,
    "ChangeRejected",
    "The change was not started. `change-under-way`: another change is in progress. \
     `change-unfit`: the change is not possible, and `detail` explains why.",
);
const CHANGE_UNDECIDED: ErrorResponse = error(
    504,
    "ChangeUndecided",
    "The request timed out before a majority of the members replied. The change may still have \
     been committed.",
);
const WATCH_GONE: ErrorResponse = error(
    410,
    "WatchGone",
    "Some changes since the cursor are no longer available. Start a new watch and then list the \
     keys.",
);
const KEY_NOT_FOUND: ErrorResponse = error(
    404,
    "KeyNotFound",
    "The key has no value. If the value was deleted or has expired, a read also returns \
     `A3-Deleted: true` and `A3-Version`.",
);
const TIMED_OUT: ErrorResponse = error(
    504,
    "TimedOut",
    "Too few replicas replied before the timeout. For a write, `outcome` says whether it was \
     applied. If the outcome is `unknown`, the write may still take effect later, even if a read \
     does not see it now. Retry an update or conditional write only with its original \
     Idempotency-Key or If-Match header.",
);
const READ_CONDITION_FAILED: ErrorResponse =
    error(412, "ReadConditionFailed", "The If-Match or If-Unmodified-Since condition was not met.");
pub(super) const WRITE_CONDITION_FAILED: ErrorResponse = error(
    412,
    "WriteConditionFailed",
    "The condition was not met, and nothing was written. The body contains problem details, or the \
     current value if you sent `Prefer: return=representation`.",
);
const CONFLICT: ErrorResponse = error(
    409,
    "Conflict",
    "Nothing was written. `conflict`: the request kept losing to concurrent conditional writes, so \
     retry it. `condition-count-exhausted`: the key's version counter is at its maximum, so PUT \
     the key once without a condition. `no-turn`: the time in `wait` is up, so repeat the request \
     with its A3-Ticket. `overtaken`: a retry with A3-First-Attempt could undo a \
     conditional write, and the outcome of its earlier attempts is unknown.",
);
const UPDATE_REJECTED: ErrorResponse = error(
    409,
    "UpdateRejected",
    "Nothing was written. `out-of-range`: the result would be out of bounds. `not-a-number`, \
     `not-json`: the current value has the wrong format. `conflict`: the request kept losing to \
     concurrent writes, so retry it.",
);
const UPGRADE_UNFINISHED: ErrorResponse = error(
    409,
    "UpgradeUnfinished",
    "`upgrade-unfinished`: a reverse listing needs every member to run 0.14.0 or later.",
);
const BAD_RANGE: ErrorResponse =
    error(416, "BadRange", "The range is malformed or lies outside the value.");
const LOCK_LOST: ErrorResponse =
    error(409, "LockLost", "`lock-lost`: the state is no longer locked with this ID.");
pub(super) const LOCKED: ErrorResponse =
    error(423, "Locked", "Another Terraform run holds the lock. The body describes the lock.");
const IDEMPOTENCY_KEY_REUSED: ErrorResponse = error(
    422,
    "IdempotencyKeyReused",
    "The Idempotency-Key was already used for a different request. Nothing was written.",
);
const DISK_FULL: ErrorResponse = error(507, "DiskFull", "The replicas are out of disk space.");
const NO_SPACE_FOR_BACKUP: ErrorResponse = error(
    507,
    "NoSpaceForBackup",
    "The node does not have enough disk space for a copy of the database.",
);
const TOO_LARGE: ErrorResponse =
    error(413, "TooLarge", "The value is too large. `detail` gives the limit.");
const BATCH_TOO_LARGE: ErrorResponse =
    error(413, "BatchTooLarge", "The batch exceeds 16 MiB. No operation was started.");
const BODY_TIMEOUT: ErrorResponse =
    error(408, "BodyTimeout", "The body did not arrive before the timeout.");
pub(super) const DEADLINE_MISSED: ErrorResponse = error(
    408,
    "DeadlineMissed",
    "The body did not arrive in time, or the request missed its A3-Deadline.",
);
const IMPORT_STALLED: ErrorResponse = error(
    408,
    "ImportStalled",
    "No data arrived for 30 s. `import` contains the counts so far. You can import the same file \
     again.",
);
const UNSUPPORTED_ENCODING: ErrorResponse =
    error(415, "UnsupportedEncoding", "The body has a Content-Encoding, which is not supported.");
const UNSUPPORTED_PATCH: ErrorResponse =
    error(415, "UnsupportedPatch", "The body is not a merge patch, or has a Content-Encoding.");
const STATE_CONDITION_FAILED: ErrorResponse = error(
    412,
    "StateConditionFailed",
    "A condition, such as If-Match, was not met. Nothing was written.",
);

/// Returns the errors that an operation can return.
pub(super) fn errors_for(operation: &str) -> Vec<ErrorResponse> {
    let specific_errors: &[ErrorResponse] = match operation {
        "getValue" => &[KEY_NOT_FOUND, READ_CONDITION_FAILED, BAD_RANGE, TIMED_OUT],
        "headValue" => &[KEY_NOT_FOUND, READ_CONDITION_FAILED, TIMED_OUT],
        "listKeys" => &[UPGRADE_UNFINISHED, TIMED_OUT],
        "getState" => &[KEY_NOT_FOUND, TIMED_OUT],
        "storeState" => &[
            BODY_TIMEOUT,
            LOCK_LOST,
            STATE_CONDITION_FAILED,
            TOO_LARGE,
            UNSUPPORTED_ENCODING,
            LOCKED,
            TIMED_OUT,
            DISK_FULL,
        ],
        "deleteState" => &[LOCK_LOST, STATE_CONDITION_FAILED, LOCKED, TIMED_OUT, DISK_FULL],
        "putValue" => &[
            DEADLINE_MISSED,
            CONFLICT,
            WRITE_CONDITION_FAILED,
            TOO_LARGE,
            UNSUPPORTED_ENCODING,
            IDEMPOTENCY_KEY_REUSED,
            TIMED_OUT,
            DISK_FULL,
        ],
        "touchValue" => &[
            KEY_NOT_FOUND,
            DEADLINE_MISSED,
            UPDATE_REJECTED,
            WRITE_CONDITION_FAILED,
            TOO_LARGE,
            UNSUPPORTED_PATCH,
            IDEMPOTENCY_KEY_REUSED,
            TIMED_OUT,
            DISK_FULL,
        ],
        "deleteValue" => &[
            DEADLINE_MISSED,
            CONFLICT,
            WRITE_CONDITION_FAILED,
            IDEMPOTENCY_KEY_REUSED,
            TIMED_OUT,
            DISK_FULL,
        ],
        "batch" => &[DEADLINE_MISSED, BATCH_TOO_LARGE],
        "importRecords" => &[IMPORT_STALLED, UNSUPPORTED_ENCODING, TIMED_OUT, DISK_FULL],
        "createToken" | "restoreTokens" => &[BODY_TIMEOUT, TOO_LARGE, NO_CA],
        "revokeToken" => &[TOKEN_NOT_FOUND, NO_CA],
        "createBackup" => &[NO_SPACE_FOR_BACKUP],
        "repair" => &[BODY_TIMEOUT, TOO_LARGE],
        "planChange" => &[MEMBER_NOT_FOUND, BODY_TIMEOUT, CHANGE_REJECTED, TOO_LARGE],
        "leaveCluster" => &[MEMBER_NOT_FOUND, CHANGE_REJECTED, CHANGE_UNDECIDED],
        "changeMember" => {
            &[MEMBER_NOT_FOUND, BODY_TIMEOUT, CHANGE_REJECTED, TOO_LARGE, CHANGE_UNDECIDED]
        }
        "changeReplicationFactor" => &[BODY_TIMEOUT, CHANGE_REJECTED, TOO_LARGE, CHANGE_UNDECIDED],
        "checkOkToStop" => &[MEMBER_NOT_FOUND],
        "getChange" => &[NO_CHANGE_IN_PROGRESS],
        "abortChange" => &[NO_CHANGE_IN_PROGRESS, CHANGE_REJECTED, CHANGE_UNDECIDED],
        "recoverCluster" => &[BODY_TIMEOUT, CHANGE_REJECTED, TOO_LARGE],
        "getOperation" | "getOperationEvents" => &[OPERATION_NOT_FOUND],
        "abortOperation" => &[OPERATION_NOT_FOUND],
        "exportRecords" => &[TIMED_OUT],
        "watchKeys" => &[WATCH_GONE],
        "getTrace" => &[TRACE_NOT_FOUND],
        "getProblemPage" => &[NOT_FOUND],
        _ => &[],
    };
    [COMMON_ERRORS, specific_errors].concat()
}
