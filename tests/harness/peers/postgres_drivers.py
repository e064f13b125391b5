"""Helpers for psycopg, asyncpg and SQLAlchemy. Drivers are imported on use, so that a missing one affects only its own tests."""

import asyncio

from harness.clusters.postgres_cluster import SALES


def connect(url, **options):
    import psycopg
    return psycopg.connect(url, **{"autocommit": True, "connect_timeout": 60, **options})


def outcome(connection, statement, *parameters, **options):
    """The rows, the tag of a command, or the SQLSTATE."""
    import psycopg
    try:
        cursor = connection.execute(statement, parameters or None, **options)
        return cursor.fetchall() if cursor.description else cursor.statusmessage
    except psycopg.Error as error:
        return error.sqlstate or str(error)


def engine_of(host, *names):
    import sqlalchemy
    return sqlalchemy.create_engine("postgresql+psycopg://", creator=lambda: connect(host.url(*names), autocommit=False))


def psycopg_reads(host, *names):
    """Each of these gives the rows of `SALES` again and again, or an error, after which it connects anew."""
    import psycopg
    while True:
        try:
            with connect(host.url(*names)) as connection:
                while True:
                    yield connection.execute(SALES).fetchall()
        except psycopg.Error as error:
            yield error


def asyncpg_reads(host, *names):
    import asyncpg
    loop = asyncio.new_event_loop()
    while True:
        try:
            connection = loop.run_until_complete(asyncpg.connect(host.url(*names)))
            try:
                while True:
                    yield loop.run_until_complete(connection.fetch(SALES))
            finally:
                connection.terminate()
        except (asyncpg.PostgresError, asyncpg.InterfaceError, OSError) as error:
            yield error


def sqlalchemy_reads(host, *names):
    import sqlalchemy
    engine = engine_of(host, *names)
    while True:
        try:
            with engine.connect() as connection:
                rows = connection.execute(sqlalchemy.text(SALES)).all()
            yield rows
        except sqlalchemy.exc.DBAPIError as error:
            yield error
