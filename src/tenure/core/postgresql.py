"""The PostgreSQL schema ``tenure``, which the store and the table of transactional steps share.

Migration tools drop unknown tables from the application's schema, but leave other schemas alone. Every statement names
the schema, because the ``search_path`` belongs to the application. The tables still have the prefix ``tenure_``: for a
role named ``tenure``, this schema comes first in the default ``search_path``, and must not hide that role's own tables.
"""

from typing import Final

SCHEMA_FORBIDDEN: Final = "42TN1"
"""The SQLSTATE for a role that may not create tenure's objects, or must not own them. Class 42 is for access rules."""

_OWNER_OF_TABLES: Final = (
    "SELECT tableowner FROM pg_tables WHERE (schemaname, tablename) = ('tenure', 'tenure_database')"
)
# The role from which the session has the privilege to create objects in the schema, or the schema in the database. The
# owner of the store's tables comes first, and then the session's own role. PostgreSQL 16 separated the permission to
# set a role from membership.
_SOURCE_OF_PRIVILEGE: Final = f"""WITH parent (owner, acl) AS (
            SELECT nspowner, coalesce(nspacl, acldefault('n', nspowner)) FROM pg_namespace WHERE nspname = 'tenure'
            UNION ALL
            SELECT datdba, coalesce(datacl, acldefault('d', datdba)) FROM pg_database
            WHERE datname = current_database() AND to_regnamespace('tenure') IS NULL)
        SELECT rolname FROM parent, aclexplode(acl) JOIN pg_roles ON oid = grantee
        WHERE privilege_type = 'CREATE' AND pg_has_role(oid, 'USAGE')
            AND pg_has_role(
                oid, CASE WHEN current_setting('server_version_num')::int < 160000 THEN 'MEMBER' ELSE 'SET' END)
            AND (oid = owner OR isfinite(rolvaliduntil) IS NOT TRUE)
        ORDER BY rolname NOT IN ({_OWNER_OF_TABLES}),
            rolname <> current_user, oid <> owner, oid LIMIT 1"""


def as_permanent_role(statements: str) -> str:
    """Return one SQL statement that runs ``statements``, so that what they create outlives a temporary login role.

    Tools such as Vault drop a role together with everything that it owns. So the objects belong to the role that the
    privilege to create them is inherited from, and a role that expires may own them only if it owns their parent.
    A role that already owns the store's tables keeps them together.
    """
    return f"""DO $permanent$
DECLARE
    role_before text := current_setting('role');
    expires boolean := (SELECT isfinite(rolvaliduntil) IS TRUE FROM pg_roles WHERE rolname = current_user);
    permanent_role text := coalesce(
        ({_OWNER_OF_TABLES} AND tableowner = current_user),
        ({_SOURCE_OF_PRIVILEGE}));
BEGIN
    IF expires AND permanent_role IS NULL THEN
        RAISE SQLSTATE '{SCHEMA_FORBIDDEN}' USING MESSAGE = concat(
            'the role ', quote_ident(current_user), ' expires, and dropping it would delete the tables that it ',
            'creates, so ask an administrator to run this in the database ', current_database(), ', where your_role ',
            'is a permanent role that this one is a member of, or this one if only its password expires: ',
            CASE WHEN to_regnamespace('tenure') IS NULL
                THEN 'CREATE SCHEMA tenure AUTHORIZATION your_role' ELSE 'ALTER SCHEMA tenure OWNER TO your_role' END);
    END IF;
    -- A superuser counts as a member of every role, but inherits nothing.
    IF permanent_role <> current_user AND (expires OR current_setting('is_superuser') = 'off') THEN
        PERFORM set_config('role', permanent_role, true);
    END IF;

{statements.strip().removesuffix(";")};

    PERFORM set_config('role', role_before, true);
END $permanent$"""


# CREATE SCHEMA IF NOT EXISTS needs the privilege even if the schema exists.
CREATE_SCHEMA: Final = f"""DO $$ BEGIN
    IF to_regnamespace('tenure') IS NULL THEN
        {as_permanent_role("CREATE SCHEMA tenure")};
    END IF;
EXCEPTION
    WHEN duplicate_schema OR unique_violation THEN
        NULL;
    WHEN insufficient_privilege THEN
        RAISE SQLSTATE '{SCHEMA_FORBIDDEN}' USING MESSAGE = concat(
            'this role may not create a schema in the database ', current_database(),
            ', so ask an administrator to run this there: CREATE SCHEMA tenure AUTHORIZATION ',
            quote_ident(current_user));
END $$"""
"""Creates the schema unless it exists. If another session wins the race, only a later transaction is sure to see it."""

# MySQL and SQLite use the same definition.
# The column ``run`` holds the key of the run's record, in which a long id is replaced by its hash.
CREATE_STEPS: Final = """CREATE TABLE IF NOT EXISTS {table} (
    namespace VARCHAR(40) NOT NULL,
    step_key VARCHAR(36) NOT NULL,
    job VARCHAR(100) NOT NULL,
    run VARCHAR(255) NOT NULL,
    instance VARCHAR(32) NOT NULL,
    result TEXT NOT NULL,
    written DOUBLE PRECISION NOT NULL,
    check_at DOUBLE PRECISION NOT NULL,
    ended INTEGER NOT NULL,
    PRIMARY KEY (namespace, step_key),
    UNIQUE (namespace, job, check_at, step_key)
)"""
