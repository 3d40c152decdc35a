"""The tables and routines that tenure creates in its PostgreSQL schema. See ``tenure.core.postgresql``."""

from __future__ import annotations

from typing import Final

from tenure.core.index import RESERVATION_S, WAITING_S, WAKE_AHEAD_S
from tenure.stores.index import TICKS_PER_S
from tenure.stores.store import WAITING_LIST

BATCH_PROCEDURE: Final = "tenure.tenure_batch_v3"
TAKE_PROCEDURE: Final = "tenure.tenure_take_v3"
"""The names include the schema version. Routines are only created with the tables, so a changed one needs a new name.

Keep the old one too, because the previous release calls it during an upgrade, and looks for it after a rollback.
"""

_TABLES: Final = f"""\
CREATE TABLE tenure.tenure_documents (
    namespace text COLLATE "C",
    key text COLLATE "C",
    version text NOT NULL,
    token bigint NOT NULL,
    takeovers bigint NOT NULL DEFAULT 0,
    written timestamptz NOT NULL DEFAULT clock_timestamp(),
    value text NOT NULL,
    -- The position of a job record in the ordered index, and when a worker last reserved it.
    queue text COLLATE "C",
    queue_time bigint,
    level bigint,
    reserved timestamptz,
    PRIMARY KEY (namespace, key),
    -- This makes a grant or a takeover a key update, which tenure_fence can detect from an old snapshot. A renewal is not one.
    UNIQUE (namespace, key, token, takeovers)
-- Workers step over the index entries of the runs that have left a queue until a vacuum removes them.
) WITH (fillfactor = 50, toast_tuple_target = 8160, autovacuum_vacuum_scale_factor = 0.02, vacuum_index_cleanup = on);
CREATE INDEX tenure_documents_queues ON tenure.tenure_documents (namespace, queue, queue_time, key, level) WHERE queue IS NOT NULL;
ALTER TABLE tenure.tenure_documents ALTER value SET STORAGE EXTERNAL;

-- The next two tables have one row each. A row that was restored from a dump has another xmin than written_by.
-- They have no primary key, so that tools such as pg_repack, which would also change xmin, skip them.
CREATE TABLE IF NOT EXISTS tenure.tenure_database (
    id text, written_by xid, database_oid oid, table_oid oid, system_identifier text, timeline text
);
ALTER TABLE tenure.tenure_database REPLICA IDENTITY FULL;
-- A crash or a promotion empties an unlogged table, which is how tenure notices them.
CREATE UNLOGGED TABLE IF NOT EXISTS tenure.tenure_epoch (
    id text, written_by xid, database_oid oid, table_oid oid, server_started timestamptz, began timestamptz, last_writes jsonb
);
-- A row without an id marks a new installation. If the procedure exists, the tables were dropped, and leases may still be held.
INSERT INTO tenure.tenure_epoch SELECT WHERE NOT EXISTS (SELECT FROM tenure.tenure_database) AND to_regproc('{BATCH_PROCEDURE}') IS NULL;
"""

_ANY_FENCE: Final = "hashtextextended('tenure_fence', 0)"

_TRUNCATE_TRIGGER: Final = f"""
CREATE OR REPLACE FUNCTION tenure.tenure_truncated() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF NOT pg_try_advisory_xact_lock({_ANY_FENCE}) THEN
        RAISE 'cannot truncate tenure_documents while a fenced transaction is open' USING ERRCODE = 'object_in_use';
    END IF;
    DELETE FROM tenure.tenure_epoch;
    DELETE FROM tenure.tenure_database;
    RETURN NULL;
END $$;
CREATE TRIGGER tenure_truncated AFTER TRUNCATE ON tenure.tenure_documents EXECUTE FUNCTION tenure.tenure_truncated();
ALTER TABLE tenure.tenure_documents ENABLE ALWAYS TRIGGER tenure_truncated;
"""


def fence_lock(namespace: str, key: str, token: str) -> str:
    """Return SQL for the id of the advisory lock that fenced transactions share. The arguments are SQL expressions."""
    return f"hashtextextended('tenure_fence ' || {namespace} || ' ' || {key} || ' ' || {token}, 0)"


# The lock is taken before the lease is checked, so a concurrent takeover either sees the lock or is seen by the check.
_FENCE: Final = f"""
CREATE OR REPLACE FUNCTION tenure.tenure_fence(name text, token bigint, namespace text DEFAULT 'default', idle_ms integer DEFAULT 30000)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    held boolean;
BEGIN
    PERFORM pg_advisory_xact_lock_shared({_ANY_FENCE}),
        pg_advisory_xact_lock_shared({fence_lock("$3", "'n/' || $1", "$2")});
    -- This block is always rolled back, so that the transaction keeps no lock on the row or the table.
    BEGIN
        held := NOT pg_is_in_recovery() AND EXISTS (
            SELECT FROM tenure.tenure_documents d, json_array_elements(d.value::json -> 'body' -> 'holders') holder
            WHERE d.namespace = $3 AND d.key = 'n/' || $1 AND (holder ->> 'token')::bigint = $2 AND holder -> 'ended' IS NULL
        );
        IF held AND current_setting('transaction_isolation') IN ('repeatable read', 'serializable') THEN
            -- This raises a serialization failure if there was a grant or a takeover after the snapshot.
            PERFORM FROM tenure.tenure_documents d WHERE d.namespace = $3 AND d.key = 'n/' || $1 FOR KEY SHARE;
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
"""

DATABASE_OID: Final = "(SELECT oid FROM pg_database WHERE datname = current_database())"
IS_ORIGINAL: Final = (
    f"xmin = written_by AND table_oid = 'tenure.tenure_documents'::regclass AND database_oid = {DATABASE_OID}"
)
"""An SQL condition that is true for a row of ``tenure_epoch`` or ``tenure_database`` unless it was copied there."""
CURRENT_EPOCH: Final = f"""SELECT min(id) FROM tenure.tenure_epoch
    HAVING every(({IS_ORIGINAL}
        AND server_started = pg_postmaster_start_time()) IS TRUE)"""
"""A query for the current epoch. It returns no rows if a new epoch has to be established first."""

# Starts the next transaction of a procedure. It holds only hints, so its commit does not wait for the disk.
_BEGIN_HINTS: Final = """COMMIT;
    SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
    ignored := set_config('enable_seqscan', 'off', true) || set_config('enable_bitmapscan', 'off', true)
        || set_config('enable_sort', 'off', true) || set_config('jit', 'off', true)
        || set_config('plan_cache_mode', 'force_generic_plan', true) || set_config('synchronous_commit', 'off', true);"""
_EXPIRED: Final = f"joined <= statement_timestamp() - interval '{WAITING_S} seconds'"
IS_WAITING: Final = f"NOT {_EXPIRED} AND NOT pg_try_advisory_xact_lock_shared(hashtextextended(client, 0))"
"""An SQL condition for the rows of ``tenure_waiting`` whose client can be woken. See ``listen``."""


def listen(namespace: str, client: str) -> str:
    """Return SQL that subscribes a session, and takes a lock that tells writers that the client is still alive."""
    return f"""LISTEN "tenure_{namespace}"; LISTEN "{client}"; SELECT pg_try_advisory_lock(hashtextextended('{client}', 0))"""


def _wake(name: str, level: str, count: str) -> str:
    """Return PL/pgSQL that removes the newest clients from a waiting list and notifies them.

    No wake-up is lost, although writers and waiters never wait for each other. A writer commits its documents before it
    looks for waiters, and a waiter commits its row before its last look at the queues, so one of them sees the other.
    """
    return f"""WITH woken AS (
                SELECT ctid AS place, client FROM tenure.tenure_waiting
                WHERE namespace = space AND list = {name} AND level >= {level}
                    AND {IS_WAITING}
                ORDER BY joined DESC LIMIT {count} FOR UPDATE SKIP LOCKED),
            removed AS (DELETE FROM tenure.tenure_waiting WHERE ctid = ANY (ARRAY(SELECT place FROM woken)))
            SELECT count(pg_notify(client, '{WAITING_LIST} ' || {name})) INTO ignored FROM woken;"""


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
    lists text[];
    levels bigint[];
    wake record;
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
    LOCK tenure.tenure_documents IN ROW EXCLUSIVE MODE;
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
                    DELETE FROM tenure.tenure_documents WHERE namespace = space AND key = field[1] AND version = field[2];
                ELSIF field[2] = '' THEN
                    INSERT INTO tenure.tenure_documents (namespace, key, version, token, value, queue, queue_time, level)
                    VALUES (space, field[1], field[3], field[4]::bigint, field[7], field[8], field[9]::bigint, field[10]::bigint)
                    ON CONFLICT (namespace, key) DO NOTHING;
                ELSE
                    UPDATE tenure.tenure_documents SET version = field[3], token = field[4]::bigint, value = field[7],
                        queue = field[8], queue_time = field[9]::bigint, level = field[10]::bigint, reserved = NULL,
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
                    IF field[11] <> '' THEN
                        lists := lists || field[11];
                        levels := levels || field[10]::bigint;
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
                SELECT version || chr(31) || value FROM tenure.tenure_documents WHERE namespace = space AND key = field[1]));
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
    IF lists IS NULL THEN
        COMMIT;
        RETURN;
    END IF;
    {_BEGIN_HINTS}
    -- The writes are committed, so nothing below may raise an error that implies a rollback.
    BEGIN
        ignored := set_config('lock_timeout', row_wait, true);
        FOR wake IN SELECT name, needed, count(*) FROM unnest(lists, levels) w (name, needed) GROUP BY 1, 2 ORDER BY 2 DESC LOOP
            {_wake("wake.name", "wake.needed", "wake.count")}
        END LOOP;
    EXCEPTION WHEN OTHERS THEN
    END;
    ignored := set_config('lock_timeout', '0', true);
    COMMIT;
END $$;
"""

# The rows of one queue that a request could take. A reservation also ends if the server's clock is set back.
_FREE: Final = f"""FROM tenure.tenure_documents
                WHERE namespace = space AND queue = q.name AND level <= field[2]::bigint
                    AND (reserved BETWEEN started - interval '{RESERVATION_S} seconds' AND started + interval '{RESERVATION_S} seconds') IS NOT TRUE"""
_QUEUES: Final = "unnest(string_to_array(field[5], ','), string_to_array(field[6], ',')::bigint[]) q (name, latest)"

# Every query reads the index in order and stops early, so its cost does not depend on the length of a queue. See
# take.py for the request format.
_TAKE: Final = f"""
CREATE OR REPLACE PROCEDURE {TAKE_PROCEDURE}(space text, wants text, caller text, expire boolean, INOUT reply text)
LANGUAGE plpgsql AS $$
DECLARE
    want text;
    field text[];
    epoch text;
    started timestamptz := clock_timestamp();
    taken text[];
    answers text[] := '{{}}';
    gap bigint;
    gaps bigint[] := '{{}}';
    joining text[] := '{{}}';
    levels bigint[] := '{{}}';
    leaving text[] := '{{}}';
    ignored text;
BEGIN
    {_BEGIN_HINTS}
    ignored := set_config('lock_timeout', '1s', true);
    LOCK tenure.tenure_documents IN ROW EXCLUSIVE MODE;
    epoch := ({CURRENT_EPOCH});
    IF epoch IS NULL THEN
        RETURN;
    END IF;
    FOREACH want IN ARRAY string_to_array(wants, chr(30)) LOOP
        field := string_to_array(want, chr(31));
        WITH chosen AS (
            UPDATE tenure.tenure_documents SET reserved = started WHERE ctid = ANY (ARRAY(
                SELECT ctid FROM {_QUEUES}, LATERAL (
                SELECT ctid, key, queue_time {_FREE}
                    AND queue_time <= q.latest
                ORDER BY queue_time, key LIMIT field[3]::integer FOR NO KEY UPDATE SKIP LOCKED) due
                ORDER BY queue_time, key LIMIT field[3]::integer))
            RETURNING queue_time, key, version, value)
        SELECT array_agg(concat_ws(chr(31), key, version, value) ORDER BY queue_time, key) INTO taken FROM chosen;
        answers := answers || coalesce(array_to_string(taken, chr(31)), '');
        CONTINUE WHEN field[1] = '';
        IF field[4]::boolean AND cardinality(taken) IS DISTINCT FROM field[3]::integer THEN
            joining := joining || field[1];
            levels := levels || field[2]::bigint;
        ELSE
            leaving := leaving || field[1];
        END IF;
    END LOOP;
    -- Only this statement can wait for a row, and it takes them in order, so two calls cannot deadlock.
    INSERT INTO tenure.tenure_waiting (namespace, list, client, level, joined)
    SELECT space, name, caller, max(highest), started FROM unnest(joining, levels) w (name, highest) GROUP BY name ORDER BY name
    ON CONFLICT (namespace, list, client) DO UPDATE SET level = excluded.level, joined = excluded.joined;
    DELETE FROM tenure.tenure_waiting WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM unnest(leaving) name, LATERAL (
            SELECT ctid FROM tenure.tenure_waiting WHERE namespace = space AND list = name AND client = caller FOR UPDATE SKIP LOCKED) own
        WHERE name <> ALL (joining)));
    IF expire THEN
        DELETE FROM tenure.tenure_waiting WHERE ctid = ANY (ARRAY(
            SELECT ctid FROM tenure.tenure_waiting WHERE namespace = space AND {_EXPIRED} FOR UPDATE SKIP LOCKED));
    END IF;
    {_BEGIN_HINTS}
    ignored := set_config('lock_timeout', '1s', true);
    FOREACH want IN ARRAY string_to_array(wants, chr(30)) LOOP
        field := string_to_array(want, chr(31));
        SELECT min(queue_time - q.latest) INTO gap FROM {_QUEUES}, LATERAL (
                SELECT queue_time {_FREE}
                ORDER BY queue_time, key LIMIT 1) head;
        gaps := gaps || gap;
        IF gap <= {round(WAKE_AHEAD_S * TICKS_PER_S)} AND field[1] <> '' AND field[1] <> ALL (joining) THEN
            {_wake("field[1]", "0", "1")}
        END IF;
    END LOOP;
    reply := array_to_string(ARRAY[epoch, array_to_string(gaps, ',', '')] || answers, chr(30));
    COMMIT;
END $$;
"""

OUTBOX_SETUP: Final = """
-- The workers that wait for runs, and the channels on which they listen. Losing a row only delays a run.
CREATE UNLOGGED TABLE IF NOT EXISTS tenure.tenure_waiting (
    namespace text COLLATE "C",
    list text COLLATE "C",
    client text COLLATE "C",
    level bigint NOT NULL,
    joined timestamptz NOT NULL,
    PRIMARY KEY (namespace, list, client)
) WITH (fillfactor = 50);
-- The condition keeps the planner from using this index to find one client.
CREATE INDEX IF NOT EXISTS tenure_waiting_newest ON tenure.tenure_waiting (namespace, list, joined) WHERE joined IS NOT NULL;
-- Your transactions insert their submitted runs here, and workers move them to tenure_documents.
CREATE TABLE IF NOT EXISTS tenure.tenure_outbox (
    namespace text COLLATE "C",
    id bigint GENERATED BY DEFAULT AS IDENTITY,
    job text NOT NULL,
    written timestamptz NOT NULL DEFAULT clock_timestamp(),
    value text NOT NULL,
    PRIMARY KEY (namespace, id)
);
"""

SETUP: Final = _TABLES + OUTBOX_SETUP + _TRUNCATE_TRIGGER + _FENCE + _BATCH + _TAKE

GRANTS: Final = (
    "GRANT USAGE, CREATE ON SCHEMA tenure TO your_role;",
    "GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA tenure TO your_role;",
    "GRANT EXECUTE ON ALL ROUTINES IN SCHEMA tenure TO your_role;",
)
"""What a role needs if another role owns the schema. ``CREATE`` is for the table of transactional steps."""
