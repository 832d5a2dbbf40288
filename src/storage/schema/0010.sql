-- 10: new results are appended to a log, which is indexed in memory (src/storage/index/result_log.rs).
--
-- The table `results` stays, and takes the results for which that index has no space.
CREATE TABLE result_log (
    position INTEGER PRIMARY KEY,       -- when the row may be deleted, in milliseconds, times 65,536, plus a count
    slot     INTEGER NOT NULL,
    id       BLOB    NOT NULL,          -- this and the following columns are as in `results`
    result   BLOB    NOT NULL,
    checksum INTEGER NOT NULL
) STRICT;
