"""The tables and routines that tenure creates in PostgreSQL."""

from __future__ import annotations

from typing import Final

BATCH_PROCEDURE: Final = "tenure_batch_v1"
"""The name includes the schema version. Change it whenever the tables or routines change incompatibly."""

_TABLES: Final = """\
CREATE TABLE tenure_documents (
    namespace text COLLATE "C",
    key text COLLATE "C",
    version text NOT NULL,
    token bigint NOT NULL,
    takeovers bigint NOT NULL DEFAULT 0,
    written timestamptz NOT NULL DEFAULT clock_timestamp(),
    value text NOT NULL,
    PRIMARY KEY (namespace, key),
    -- This makes a grant or a takeover a key update, which tenure_fence can detect from an old snapshot. A renewal is not one.
    UNIQUE (namespace, key, token, takeovers)
) WITH (fillfactor = 50, toast_tuple_target = 8160);
ALTER TABLE tenure_documents ALTER value SET STORAGE EXTERNAL;

-- The next two tables have one row each. A row that was restored from a dump has another xmin than written_by.
-- They have no primary key, so that tools such as pg_repack, which would also change xmin, skip them.
CREATE TABLE IF NOT EXISTS tenure_database (
    id text, written_by xid, database_oid oid, table_oid oid, system_identifier text, timeline text
);
ALTER TABLE tenure_database REPLICA IDENTITY FULL;
-- A crash or a promotion empties an unlogged table, which is how tenure notices them.
CREATE UNLOGGED TABLE IF NOT EXISTS tenure_epoch (
    id text, written_by xid, database_oid oid, table_oid oid, server_started timestamptz, began timestamptz, last_writes jsonb
);
-- A row without an id marks a new installation.
INSERT INTO tenure_epoch SELECT WHERE NOT EXISTS (SELECT FROM tenure_database);
"""  # noqa: E501

_ANY_FENCE: Final = "hashtextextended('tenure_fence', 0)"

_TRUNCATE_TRIGGER: Final = f"""
CREATE OR REPLACE FUNCTION tenure_truncated() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF NOT pg_try_advisory_xact_lock({_ANY_FENCE}) THEN
        RAISE 'cannot truncate tenure_documents while a fenced transaction is open' USING ERRCODE = 'object_in_use';
    END IF;
    EXECUTE format('DELETE FROM %1$I.tenure_epoch; DELETE FROM %1$I.tenure_database', TG_TABLE_SCHEMA);
    RETURN NULL;
END $$;
CREATE TRIGGER tenure_truncated AFTER TRUNCATE ON tenure_documents EXECUTE FUNCTION tenure_truncated();
ALTER TABLE tenure_documents ENABLE ALWAYS TRIGGER tenure_truncated;
"""


def fence_lock(namespace: str, key: str, token: str) -> str:
    """Return SQL for the id of the advisory lock that fenced transactions share. The arguments are SQL expressions."""
    return f"hashtextextended('tenure_fence ' || {namespace} || ' ' || {key} || ' ' || {token}, 0)"


# The lock is taken before the lease is checked, so a concurrent takeover either sees the lock or is seen by the check.
_FENCE: Final = f"""
CREATE OR REPLACE FUNCTION tenure_fence(name text, token bigint, namespace text DEFAULT 'default', idle_ms integer DEFAULT 30000)
RETURNS void LANGUAGE plpgsql SET search_path FROM CURRENT AS $$
DECLARE
    held boolean;
BEGIN
    PERFORM pg_advisory_xact_lock_shared({_ANY_FENCE}),
        pg_advisory_xact_lock_shared({fence_lock("$3", "'n/' || $1", "$2")});
    -- This block is always rolled back, so that the transaction keeps no lock on the row or the table.
    BEGIN
        held := NOT pg_is_in_recovery() AND EXISTS (
            SELECT FROM tenure_documents d, json_array_elements(d.value::json -> 'body' -> 'holders') holder
            WHERE d.namespace = $3 AND d.key = 'n/' || $1 AND (holder ->> 'token')::bigint = $2 AND holder -> 'ended' IS NULL
        );
        IF held AND current_setting('transaction_isolation') IN ('repeatable read', 'serializable') THEN
            -- This raises a serialization failure if there was a grant or a takeover after the snapshot.
            PERFORM FROM tenure_documents d WHERE d.namespace = $3 AND d.key = 'n/' || $1 FOR KEY SHARE;
        END IF;
        RAISE SQLSTATE 'TN002';
    EXCEPTION WHEN SQLSTATE 'TN002' THEN
    END;
    IF NOT held THEN
        RAISE 'tenure_fence refused token % of %', $2, $1 USING ERRCODE = 'TN001';
    END IF;
    IF current_setting('idle_in_transaction_session_timeout')::interval NOT BETWEEN '1ms' AND $4 * interval '1ms' THEN
        PERFORM set_config('idle_in_transaction_session_timeout', $4::text, true);
    END IF;
END $$;
"""  # noqa: E501

DATABASE_OID: Final = "(SELECT oid FROM pg_database WHERE datname = current_database())"
IS_ORIGINAL: Final = f"xmin = written_by AND table_oid = 'tenure_documents'::regclass AND database_oid = {DATABASE_OID}"
"""An SQL condition that is true for a row of ``tenure_epoch`` or ``tenure_database`` unless it was copied there."""
CURRENT_EPOCH: Final = f"""SELECT min(id) FROM tenure_epoch
    HAVING every(({IS_ORIGINAL}
        AND server_started = pg_postmaster_start_time()) IS TRUE)"""
"""A query for the current epoch. It returns no rows if a new epoch has to be established first."""

# A procedure has two advantages over separate statements. The server caches its query plans, even behind a pooler. It
# also commits before sending the reply, so a client that freezes or stops reading never holds a row lock. See batch.py
# for the request format.
_BATCH: Final = f"""
CREATE OR REPLACE PROCEDURE {BATCH_PROCEDURE}(space text, requests text, durable boolean, row_wait text, INOUT reply text)
LANGUAGE plpgsql AS $$
DECLARE
    request text;
    field text[];
    outcome text;
    answers text[];
    epoch text;
    -- This is no later than the column "written" of any row that the batch writes.
    started timestamptz := clock_timestamp();
    ignored text;
BEGIN
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        COMMIT;
        SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
    END IF;
    -- Cached plans must use the index even if the table was small when they were made.
    -- The warning about a cancelled wait for a synchronous standby must reach the client.
    ignored := set_config('enable_seqscan', 'off', true) || set_config('jit', 'off', true)
        || set_config('client_min_messages', 'warning', true) || set_config('lock_timeout', '1s', true);
    -- With this lock, TRUNCATE cannot come between the epoch and the requests.
    LOCK tenure_documents IN ROW EXCLUSIVE MODE;
    epoch := ({CURRENT_EPOCH});
    IF epoch IS NULL THEN
        RETURN;
    END IF;
    ignored := set_config('lock_timeout', row_wait, true);
    FOREACH request IN ARRAY string_to_array(requests, chr(30)) LOOP
        field := string_to_array(request, chr(31));
        outcome := 'found';
        IF cardinality(field) > 1 THEN
            BEGIN
                IF cardinality(field) = 2 THEN
                    DELETE FROM tenure_documents WHERE namespace = space AND key = field[1] AND version = field[2];
                ELSIF field[2] = '' THEN
                    INSERT INTO tenure_documents (namespace, key, version, token, value)
                    VALUES (space, field[1], field[3], field[4]::bigint, field[7])
                    ON CONFLICT (namespace, key) DO NOTHING;
                ELSE
                    UPDATE tenure_documents SET version = field[3], token = field[4]::bigint, value = field[7],
                        written = DEFAULT, takeovers = takeovers + (field[5] <> '')::integer
                    WHERE namespace = space AND key = field[1] AND version = field[2];
                END IF;
                IF FOUND THEN
                    IF field[5] <> '' THEN
                        PERFORM FROM unnest(string_to_array(field[5], ',')) former
                        WHERE NOT pg_try_advisory_xact_lock({fence_lock("space", "field[1]", "former")});
                        IF FOUND THEN
                            RAISE SQLSTATE 'TN002';
                        END IF;
                    END IF;
                    IF field[6] <> '' THEN
                        PERFORM pg_notify('tenure_' || space, field[1] || ' ' || field[6]);
                    END IF;
                    outcome := 'swapped';
                END IF;
            EXCEPTION
                WHEN SQLSTATE 'TN002' THEN
                    outcome := 'blocked';
                WHEN unique_violation THEN
                    outcome := 'found';
                WHEN lock_not_available OR deadlock_detected THEN
                    outcome := 'locked';
                    -- A batch waits only once, however many of its rows are locked.
                    ignored := set_config('lock_timeout', '1ms', true);
            END;
        END IF;
        IF outcome IN ('found', 'blocked') THEN
            outcome := concat_ws(chr(31), outcome, (
                SELECT version || chr(31) || value FROM tenure_documents WHERE namespace = space AND key = field[1]));
        END IF;
        answers := answers || outcome;
    END LOOP;
    reply := concat_ws(chr(31), epoch, date_part('epoch', started)::numeric, current_setting('synchronous_commit'))
        || chr(30) || array_to_string(answers, chr(30));
    -- A commit with notifications waits for a lock, too.
    ignored := set_config('lock_timeout', '1s', true);
    IF NOT durable THEN
        ignored := set_config('synchronous_commit', 'off', true);
    END IF;
    COMMIT;
END $$;
"""  # noqa: E501

_OUTBOX: Final = """
-- Your transactions insert their submitted runs here, and workers move them to tenure_documents.
CREATE TABLE IF NOT EXISTS tenure_outbox (
    namespace text COLLATE "C",
    id bigint GENERATED BY DEFAULT AS IDENTITY,
    job text NOT NULL,
    written timestamptz NOT NULL DEFAULT clock_timestamp(),
    value text NOT NULL,
    PRIMARY KEY (namespace, id)
);
"""

TABLE_NAMES: Final = "tenure_documents, tenure_database, tenure_epoch, tenure_outbox"

_PRIVILEGES: Final = f"""
-- Supabase grants every new table to these roles, and so to its public API.
DO $$ BEGIN REVOKE ALL ON {TABLE_NAMES} FROM anon, authenticated; EXCEPTION WHEN undefined_object THEN END $$;
-- If another role runs this: GRANT SELECT, INSERT, UPDATE, DELETE ON {TABLE_NAMES} TO your_role;
-- If another role runs this: GRANT EXECUTE ON ROUTINE {BATCH_PROCEDURE}, tenure_fence TO your_role;"""

SETUP: Final = _TABLES + _OUTBOX + _TRUNCATE_TRIGGER + _FENCE + _BATCH + _PRIVILEGES
OUTBOX_SETUP: Final = _OUTBOX + _PRIVILEGES
"""The SQL that recreates only the outbox, for example after a migration tool has dropped the table."""
