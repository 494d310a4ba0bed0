"""The schema ``clusterkit``, which a new site gets in place of ``public``, where migration tools would drop its tables.

A URL or a search path that chooses another schema than ``public`` is followed. Such a site may also have named its
schema ``clusterkit``. So that schema stands in for ``public`` only if it is marked as the default one, in two ways:

- It has a comment, which a dump of the schema keeps.
- The type ``public.clusterkit_meta`` takes the name of a table, so nobody can create a second set of tables there.
  Releases up to 0.12 look only in the search path, and would otherwise start empty. A view could show them a better
  error, but ``pg_dump --table='clusterkit_*'`` would then succeed without any data.

A role that is itself named ``clusterkit`` does not get the schema. It would come first in that role's search path, so
the application's ``CREATE TABLE IF NOT EXISTS`` would hide its own tables in ``public`` behind empty ones.

Nor does a site get it after Django has created the table of its outbox. That table matches the pattern of ``pg_dump``
above, so the dump would succeed and have nothing else.
"""

from clusterkit.services.store.sql.postgres.qualified import text_of

OWN_SCHEMA = "clusterkit"
TAKE_TURNS = "pg_advisory_xact_lock(x'636b6462'::bigint)"
"""Makes the processes that create tables wait for each other."""

_COMMENT = "'clusterkit: default'"
SEPARATE, DEFAULT_AND_SEPARATE = "'clusterkit: separate'", "'clusterkit: default, separate'"
"""The comments by which an operator says that a schema has another site than the other schemas."""
HAS_TYPE = """EXISTS (
        SELECT FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
        WHERE (nspname, relname, relkind) = ('public', 'clusterkit_meta', 'c')
    )"""
IS_DEFAULT = f"""EXISTS (
    SELECT FROM pg_namespace WHERE nspname = '{OWN_SCHEMA}'
    AND (obj_description(oid, 'pg_namespace') IN ({_COMMENT}, {DEFAULT_AND_SEPARATE}) OR {HAS_TYPE})
)"""
"""Whether the schema exists, and stands in for ``public``."""
HAS_OUTLIVED_PUBLIC = f"(NOT {HAS_TYPE} AND to_regnamespace('public')::oid > to_regnamespace('{OWN_SCHEMA}')::oid)"
"""Whether ``public`` was dropped with the type and created again, as by a script that resets the database.

The type is also missing after the schema alone was restored into a new database, but ``public`` is then the older one.
"""

_IS_UNCLAIMED = f"""current_schema() = 'public' AND current_user <> '{OWN_SCHEMA}' AND NOT EXISTS (
    SELECT FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
    WHERE nspname = '{OWN_SCHEMA}' OR (
        nspname = ANY(current_schemas(false)) AND relkind = 'r' AND relname IN (
            'clusterkit_meta', 'clusterkit_entry', 'clusterkit_change', 'clusterkit_request', 'clusterkit_django_outbox'
        )
    )
)"""
CLAIM = f"""DO $$ BEGIN
IF NOT {IS_DEFAULT} AND {_IS_UNCLAIMED} THEN
    PERFORM {TAKE_TURNS};
    IF {_IS_UNCLAIMED} THEN
        IF to_regnamespace('{OWN_SCHEMA}') IS NULL THEN
            CREATE SCHEMA {OWN_SCHEMA};
        END IF;
        COMMENT ON SCHEMA {OWN_SCHEMA} IS {_COMMENT};
    END IF;
END IF;
IF {IS_DEFAULT} AND to_regclass('public.clusterkit_meta') IS NULL AND NOT {HAS_OUTLIVED_PUBLIC} THEN
    BEGIN
        CREATE TYPE public.clusterkit_meta AS ();
        COMMENT ON TYPE public.clusterkit_meta IS 'The tables of clusterkit are in the schema {OWN_SCHEMA}.';
    EXCEPTION WHEN insufficient_privilege OR invalid_schema_name OR duplicate_object OR unique_violation THEN
    END;
END IF;
EXCEPTION WHEN insufficient_privilege OR read_only_sql_transaction OR duplicate_schema OR unique_violation THEN
END $$;"""
"""Creates and marks the schema if the site is new and the role may, and brings back the type after a restore."""
UNCLAIM = f"DROP SCHEMA {OWN_SCHEMA} CASCADE; DROP TYPE IF EXISTS public.clusterkit_meta"


def in_default_schema(statements: str, role: str) -> str:
    """Return ``statements`` so that they run where a node without ``schema=`` has its tables, or would create them."""
    usage = (
        f"\n        EXECUTE 'GRANT USAGE ON SCHEMA {OWN_SCHEMA} TO ' || quote_ident({text_of(role)});" if role else ""
    )
    return f"""{CLAIM}
DO $$ BEGIN
    PERFORM set_config('clusterkit.search_path', current_setting('search_path'), false);
    IF current_schema() = 'public' AND {IS_DEFAULT} THEN
        SET search_path = {OWN_SCHEMA};{usage}
    END IF;
END $$;
{statements}
DO $$ BEGIN PERFORM set_config('search_path', current_setting('clusterkit.search_path'), false); END $$;"""
