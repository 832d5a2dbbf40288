-- Migration 8: idempotency results and access tokens.
-- Do not edit the statements or the comments inside them: see the warning in 0001.sql.
--
-- Stores the results of requests with an Idempotency-Key after they are evicted from their register
-- (src/protocol/register/results.rs). Existing rows of `registers` are unchanged, but `state` may
-- now contain more than eight results, each with an expiry time.
CREATE TABLE results (
    slot     INTEGER NOT NULL,
    id       BLOB    NOT NULL,          -- 16 bytes, big-endian: xxh3-128 of the Idempotency-Key's hash and the key
    until_ms INTEGER NOT NULL,
    result   BLOB    NOT NULL,          -- as one result in `registers.state`
    checksum INTEGER NOT NULL,          -- xxh3-64 of slot, id and result
    PRIMARY KEY (slot, id)
) STRICT, WITHOUT ROWID;

CREATE INDEX results_by_time ON results (until_ms);

-- The list of access tokens (src/storage/tables/tokens.rs).
CREATE TABLE tokens (
    id       TEXT    NOT NULL PRIMARY KEY,
    body     BLOB    NOT NULL,          -- JSON: a list with this one entry
    checksum INTEGER NOT NULL           -- xxh3-64 of body
) STRICT, WITHOUT ROWID;
