"""A SQL runner for JDBC tables, and the data and fault scenarios that the PostgreSQL and MariaDB tests share."""

import subprocess
import time

from harness.checks import check
from harness.jobs.runner import SqlRunner, with_clause

TYPES = "id BIGINT, name STRING, ok BOOLEAN, d DATE, t TIME(3), ts TIMESTAMP(3), tz TIMESTAMP_LTZ(3), n DECIMAL(10, 2), f DOUBLE, b BYTES"
ROWS = """(1, 'a,"b"', TRUE, DATE '2024-02-29', TIME '10:00:00', TIMESTAMP '2024-02-29 10:00:00.123', TO_TIMESTAMP_LTZ(0, 3), 12.34, 0.1, x'00ff'),
 (2, '', FALSE, CAST(NULL AS DATE), CAST(NULL AS TIME), CAST(NULL AS TIMESTAMP(3)), CAST(NULL AS TIMESTAMP_LTZ(3)), -0.5, -1e300, CAST(NULL AS BYTES))"""


class JdbcRunner(SqlRunner):
    """`options` apply to every table that `table` declares."""

    def __init__(self, binary, database, **options):
        super().__init__(binary, "SET 'table.local-time-zone' = 'UTC';")
        self.database, self.options = database, options

    def table(self, name, columns, **options):
        defaults = {"connector": "jdbc", "url": self.database.url, "table-name": name, "username": self.database.user}
        return f"CREATE TABLE {name} ({columns}) {with_clause(defaults, **self.options | options)};\n"

    def stored(self, script, query, expected):
        """Runs a script, and checks the result of a query in the database's own shell."""
        self.succeeds(script)
        rows = self.database.ask(query)
        check(rows == expected, f"{script}\nexpected {expected}\ngot      {rows}")


def changes(runner, key, *told):
    """Writes to `people` what a log of changes tells, of each row with its number."""
    with open(f"{runner.database.directory}/changes.json", "w") as log:
        for number, change in enumerate(told, 1):
            row = f'{{"{key}": "{change[1:]}", "n": {number}}}'
            log.write(f'{{"op": "c", "before": null, "after": {row}}}\n' if change[0] == "+" else f'{{"op": "d", "before": {row}, "after": null}}\n')
    name = key.replace("\\", "")
    return f"CREATE TABLE log (`{name}` STRING, n INT) WITH ('connector' = 'filesystem', 'path' = '{log.name}', 'format' = 'debezium-json');" \
        "INSERT INTO people SELECT * FROM log;"


def lookup_script(runner, table, column, keys, condition=""):
    """A script that looks these keys up, and gives each with the number that it has in the table."""
    values = ", ".join(f"({key})" for key in keys)
    return table + f"SELECT v.k, s.n FROM (SELECT k, PROCTIME() AS p FROM (VALUES {values}) AS t (k)) AS v " \
        f"LEFT JOIN {table.split()[2]} FOR SYSTEM_TIME AS OF v.p AS s ON v.k = s.{column}{condition};"


def counted(runner, hurt, **options):
    """A job that counts while its database is hurt: each row is there once. Gives what the table has."""
    runner.database.ask("DROP TABLE IF EXISTS counted; CREATE TABLE counted (id bigint PRIMARY KEY, times bigint)")
    counted = runner.table("counted", "id BIGINT, times BIGINT, PRIMARY KEY (id) NOT ENFORCED", sink__buffer_flush__interval="50 ms", **options)
    made = "CREATE TABLE made (id BIGINT) WITH ('connector' = 'datagen', 'number-of-rows' = '6000', 'rows-per-second' = '1000', " \
        "'fields.id.kind' = 'sequence', 'fields.id.start' = '0', 'fields.id.end' = '5999');"
    keys = "SET 'execution.checkpointing.interval' = '200 ms'; SET 'restart-strategy.type' = 'fixed-delay'; " \
        "SET 'restart-strategy.fixed-delay.attempts' = '100'; SET 'restart-strategy.fixed-delay.delay' = '200 ms';"
    script = keys + counted + made + "INSERT INTO counted SELECT MOD(id, 100), COUNT(*) FROM made GROUP BY MOD(id, 100);"
    with subprocess.Popen([runner.binary, "sql", "--quiet", "-e", script]) as job:
        try:
            time.sleep(1.2)
            database = hurt()
            check(job.wait(60) == 0, f"the job failed: {hurt.__doc__}")
        finally:
            job.kill()
    rows = database.ask("SELECT COUNT(*), MIN(times), MAX(times) FROM counted")
    check(rows == ["100,60,60"], f"rows are missing, or there more than once: {hurt.__doc__}: {rows}")


def survives_restarts(runner):
    def hurt():
        """the server was away for a moment, twice"""
        for _ in range(2):
            runner.database.stop()
            time.sleep(0.3)
            runner.database.start()
            time.sleep(1.2)
        return runner.database

    counted(runner, hurt)


def survives_read_only(runner, setting):
    def hurt():
        """the server was read-only for a moment"""
        for value in ["ON", "OFF"]:
            for statement in setting:
                runner.database.ask(statement.format(value))
            time.sleep(1)
        return runner.database

    counted(runner, hurt)
