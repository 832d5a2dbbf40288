-- Migration 2: Paxos registers.
-- Do not edit the statements or the comments inside them: see the warning in 0001.sql.
--
-- Stores the promise and the accepted state of each key that has a register. Plain reads never use
-- this table. The ballot and `state` are NULL until a proposal is accepted. The columns from `hlc`
-- onward hold the accepted record in the format of `records`, or NULL if there is none.
-- See src/storage/tables/register.rs for the encoding of `state`, what the checksum in `seal`
-- covers, and why the promise and the accepted state share a row.

CREATE TABLE registers (
    slot            INTEGER NOT NULL,
    key             BLOB    NOT NULL,
    promised_hlc    INTEGER NOT NULL,
    promised_writer INTEGER NOT NULL,
    ballot_hlc      INTEGER,
    ballot_writer   INTEGER,
    state           BLOB,
    seal            INTEGER NOT NULL,
    hlc             INTEGER,
    writer          INTEGER,
    rmw             INTEGER,
    written         INTEGER,
    expires_at_ms   INTEGER,
    checksum        INTEGER,
    content_type    BLOB,
    value           BLOB,
    large           INTEGER,
    large_bytes     INTEGER,
    PRIMARY KEY (slot, key)
) STRICT, WITHOUT ROWID;
