"""``clusterkit store ddl``: the statements that create the tables in PostgreSQL."""

import click


@click.command()
@click.option("--schema", default="", metavar="NAME", help="An existing schema.  [default: the first of the path]")
@click.option("--grant", default="", metavar="ROLE", help="Let this role use the tables.")
def ddl(schema: str, grant: str) -> None:
    """Print the SQL that creates the tables in PostgreSQL, for an application that may not create them.

    It needs no node and no database. Run the output in one transaction, or put it into a migration.
    """
    from clusterkit.store.sql import postgres_tables

    click.echo(postgres_tables.ddl(schema, grant))
