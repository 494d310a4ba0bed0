"""`Part`: tables and routines in PostgreSQL, which ``clusterkit store ddl`` prints and a member adds."""

from collections.abc import Callable
from typing import NamedTuple

# The statements are made of constants and quoted names.
# ruff: noqa: S608

_ENTRY = "oid = 'clusterkit_entry'::regclass"
AS_OWNER = f"SELECT set_config('role', pg_get_userbyid(relowner), true) FROM pg_class WHERE {_ENTRY};"
"""Continues the transaction as the owner of ``clusterkit_entry``. Only a member of that role can run this."""


class Part(NamedTuple):
    """Objects that are created together. A ``prefix``, which ``create`` takes too, is a quoted schema and a dot."""

    tables: tuple[str, ...]
    create: Callable[[str], str]
    routines: tuple[str, ...] = ()

    def privileges(self, prefix: str) -> list[str]:
        """Return the privileges that a role needs to use these objects."""
        kinds = {"SELECT, INSERT, UPDATE, DELETE ON": self.tables, "EXECUTE ON ROUTINE": self.routines}
        return [f"{kind} {', '.join(prefix + name for name in names)}" for kind, names in kinds.items() if names]

    def add(self) -> str:
        """Return the statements that create these objects next to ``clusterkit_entry``, with that table's grants."""
        return f"""
            SELECT set_config('search_path', relnamespace::regnamespace::text, true) FROM pg_class WHERE {_ENTRY};
            {self.create("")}
            DO $$ DECLARE item record; BEGIN
                FOR item IN
                    SELECT privilege_type, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS name
                    FROM pg_class, aclexplode(coalesce(relacl, acldefault('r', relowner))) WHERE {_ENTRY}
                LOOP
                    EXECUTE 'GRANT ' || item.privilege_type || ' ON {", ".join(self.tables)} TO ' || item.name;
                    IF item.privilege_type = 'INSERT' AND {bool(self.routines)} THEN
                        EXECUTE 'GRANT EXECUTE ON ROUTINE {", ".join(self.routines)} TO ' || item.name;
                    END IF;
                END LOOP;
            END $$"""
