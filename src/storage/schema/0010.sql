-- Migration 10: an append-only log for new idempotency results.
-- Do not edit the statements or the comments inside them: see the warning in 0001.sql.
--
-- The log is indexed in memory (src/storage/index/result_log.rs). When that index is full, results
-- go to the table `results` instead.
CREATE TABLE result_log (
    position INTEGER PRIMARY KEY,       -- when the row may be deleted, in milliseconds, times 65,536, plus a count
    slot     INTEGER NOT NULL,
    id       BLOB    NOT NULL,          -- this and the following columns are as in `results`
    result   BLOB    NOT NULL,
    checksum INTEGER NOT NULL
) STRICT;
