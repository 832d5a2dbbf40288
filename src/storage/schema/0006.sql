-- Migration 6: an index of tombstones by slot and write time.
-- Do not edit the statements or the comments inside them: see the warning in 0001.sql.
--
-- Like `ends`, this is a separate table rather than an SQL index, so that only writes that create
-- or replace a tombstone touch it. An entry may be stale, so the purge checks the record itself
-- (src/storage/query/tombstones.rs).
CREATE TABLE tombstones (
    slot    INTEGER NOT NULL,
    written INTEGER NOT NULL,
    key     BLOB    NOT NULL,
    PRIMARY KEY (slot, written, key)
) STRICT, WITHOUT ROWID;

INSERT INTO tombstones SELECT slot, ifnull(written, hlc), key FROM records WHERE value IS NULL AND large IS NULL;
