"""Tables without a connector in a session without a cluster."""

import concurrent.futures
import subprocess
from pathlib import Path

import pytest

from harness.jobs.local_sql import run_sql, sql_error, sql_rows

NUMBERS = "CREATE TABLE numbers (n BIGINT) WITH ('connector' = 'datagen', 'fields.n.kind' = 'sequence', 'fields.n.start' = '1', 'fields.n.end' = '{}', " \
          "'rows-per-second' = '100000000');"
STOCK = "CREATE TABLE stock (id INT PRIMARY KEY NOT ENFORCED, n INT, twice AS 2 * n); INSERT INTO stock VALUES (1, 10), (2, 20);"


@pytest.mark.parametrize(("script", "rows"), [
    ("UPDATE stock SET id = 3 - id, n = n + 1; DELETE FROM stock WHERE twice > 40", ["2,11,22"]),
    ("INSERT INTO stock VALUES (2, 1), (3, 2), (3, 3) ON CONFLICT DO NOTHING", ["1,10,20", "2,20,40", "3,2,4"]),
    ("INSERT INTO stock VALUES (2, 1), (3, 2), (3, 3) ON CONFLICT DO DEDUPLICATE", ["1,10,20", "2,1,2", "3,3,6"]),
    ("INSERT OVERWRITE stock SELECT id, SUM(n) + 1 FROM stock WHERE id = 2 GROUP BY id", ["2,21,42"]),
    ("ALTER TABLE stock RENAME COLUMN n TO m; ALTER TABLE stock ADD COLUMN note STRING FIRST; ALTER TABLE stock DROP COLUMN id", [",10,20", ",20,40"]),
    (("CREATE VIEW v AS SELECT * FROM stock WHERE stock.n > 10; ALTER TABLE stock RENAME TO other; ALTER TABLE other RENAME n TO m;"
      "ALTER TABLE other ADD n INT; ALTER VIEW v RENAME TO stock"), ["2,20,40"]),
    ("TRUNCATE TABLE stock; FLUSH; INSERT INTO stock (id) VALUES (1)", ["1,,"]),
    ("DROP TABLE stock; CREATE TABLE stock (id INT PRIMARY KEY NOT ENFORCED, n INT)", []),
    ("CREATE TEMPORARY TABLE stock (id INT); INSERT INTO stock VALUES (7); DROP TEMPORARY TABLE stock", ["1,10,20", "2,20,40"]),
])
def test_statements_of_flink_sql(binary, script, rows):
    assert sql_rows(binary, f"{STOCK} {script}; SELECT * FROM stock") == rows


@pytest.mark.parametrize(("script", "message"), [
    ("INSERT INTO stock VALUES (3, 1), (2, 1)", "(id)=(2) already exists"),
    ("ALTER TABLE stock SET ('connector' = 'print')", "would lose its rows"),
    ("ALTER TABLE stock ADD note STRING NOT NULL", "violates not-null constraint"),
    ("CREATE TABLE stock AS SELECT 1 AS id", "already exists"),
    ("EXECUTE STATEMENT SET BEGIN INSERT INTO stock VALUES (5, 5); END", "only an INSERT of its own"),
    ("CREATE TABLE g (id INT, n INT) WITH ('connector' = 'datagen'); INSERT INTO stock SELECT * FROM g", "add a LIMIT"),
    ("SET 'table.exec.plain-table.max-size' = '100 kb';" + NUMBERS.format(50_000) + "INSERT INTO stock SELECT n + 2, 0 FROM numbers", "max-size"),
])
def test_rejected_statements_say_why(binary, script, message):
    assert message in sql_error(binary, f"{STOCK} {script}")


def test_a_file_is_copied_and_then_changed(binary, tmp_path: Path):
    (tmp_path / "orders.csv").write_text("id,item\n1,pen\n2,ink\n")
    script = f"CREATE TABLE t AS SELECT *, 'new' AS state FROM '{tmp_path}/orders.csv'; UPDATE t SET state = 'shipped', item = NULL WHERE id = 2;"
    assert sql_rows(binary, f"{script} CREATE OR REPLACE TABLE t AS SELECT * FROM t WHERE id > 1; SELECT * FROM t") == ["2,,shipped"]


def test_templates_and_hints_still_supply_a_connector(binary):
    template = "CREATE TABLE base (id INT); CREATE TABLE g WITH ('connector' = 'datagen', 'number-of-rows' = '3') LIKE base;"
    assert sql_rows(binary, f"{template} SELECT COUNT(*) FROM g, base /*+ OPTIONS('connector' = 'datagen', 'number-of-rows' = '2') */") == ["6"]


def test_a_job_reads_the_rows_and_looks_them_up(binary, tmp_path: Path):
    sink = f"CREATE TABLE copy (n BIGINT, found INT) WITH ('connector' = 'filesystem', 'path' = '{tmp_path}/out', 'format' = 'csv');"
    join = "SELECT p.n, s.n FROM (SELECT n, CAST(n AS INT) AS id, PROCTIME() AS t FROM numbers) p JOIN stock FOR SYSTEM_TIME AS OF p.t s ON s.id = p.id"
    script = f"{STOCK} {NUMBERS.format(5)} {sink} INSERT INTO copy {join} UNION ALL SELECT id, twice FROM stock; SELECT * FROM copy"
    assert sql_rows(binary, script, "-p", "3") == ["1,10", "1,20", "2,20", "2,40"]


@pytest.mark.parametrize("key", ["PRIMARY KEY", ""])
def test_rows_that_exceed_the_memory_are_updated_on_disk(binary, parameters, key):
    count = parameters(rows=(60_000, 3_000_000)).rows
    script = (f"{NUMBERS.format(count)} CREATE TABLE t (n BIGINT {key}, v STRING); INSERT INTO t SELECT n, REPEAT('x', 100) FROM numbers;"
              "UPDATE t SET v = 'y' WHERE MOD(n, 10) = 0; DELETE FROM t WHERE MOD(n, 10) = 1; SELECT CHAR_LENGTH(v), COUNT(*) FROM t GROUP BY CHAR_LENGTH(v)")
    assert sql_rows(binary, script, "--set", "taskmanager.memory.managed.size=4mb") == [f"1,{count // 10}", f"100,{count * 8 // 10}"]


def test_a_table_with_a_watermark_has_all_its_windows(binary):
    script = ("CREATE TABLE rides (ts TIMESTAMP(3), WATERMARK FOR ts AS ts); INSERT INTO rides VALUES ('2025-01-09'), ('2025-01-01'), ('2025-01-01');"
              "SELECT COUNT(*) FROM TABLE(TUMBLE(TABLE rides, DESCRIPTOR(ts), INTERVAL '1' DAY)) GROUP BY window_start, window_end")
    assert sql_rows(binary, script) == ["1", "2"]


def test_a_session_file_continues_the_sequence_of_an_emptied_table(binary, tmp_path: Path):
    session = ["--session", str(tmp_path / "session.sql"), "--dialect", "postgres"]
    assert sql_rows(binary, "CREATE TABLE t (id serial, n numeric DEFAULT 1.5); INSERT INTO t DEFAULT VALUES; DELETE FROM t", *session) == []
    assert sql_rows(binary, "INSERT INTO t DEFAULT VALUES RETURNING *", *session) == ["2,1.5"]
    assert " 1.5 " in subprocess.check_output([binary, "sql", *session, "--format", "table", "-e", "SELECT n, id FROM t"], text=True)


def test_identity_values_follow_the_order_of_a_parallel_query(binary):
    script = f"{NUMBERS.format(20_000)} CREATE TABLE t (id serial, n int); INSERT INTO t (n) SELECT n FROM numbers ORDER BY n DESC;"
    assert sql_rows(binary, f"{script} SELECT DISTINCT id + n FROM t", "--dialect", "postgres", "-p", "4") == ["20001"]


def test_a_session_file_keeps_the_rows_and_loses_no_concurrent_write(binary, tmp_path: Path):
    session = ["--session", str(tmp_path / "session.sql")]
    for script in [STOCK, "CREATE TABLE kept AS SELECT id, n FROM stock", "DROP TABLE stock", "CREATE TABLE stock (id INT)"]:
        assert sql_rows(binary, script, *session) == []
    assert "division" in sql_error(binary, "CREATE TABLE failed AS SELECT 1 / (id - 1) AS x FROM kept", *session).lower()
    assert "does not exist" in sql_error(binary, "SELECT * FROM failed", *session)
    assert sql_rows(binary, "SELECT * FROM stock", *session) == []

    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        runs = list(pool.map(lambda _: run_sql(binary, "UPDATE kept SET n = n + 1", *session), range(8)))
    assert all(run.returncode == 0 or "meanwhile" in run.stderr for run in runs)
    done = sum(run.returncode == 0 for run in runs)
    assert sql_rows(binary, "SELECT * FROM kept", *session) == [f"1,{10 + done}", f"2,{20 + done}"]


@pytest.mark.parametrize("statement", ["DELETE FROM {}", "UPDATE {} SET n = 0", "TRUNCATE {}", "DROP TABLE {}", "INSERT OVERWRITE {} VALUES (1, 1)"])
def test_a_name_in_an_unknown_catalog_deletes_no_rows(binary, statement):
    for name in ["lake.public.stock", "lake.default_database.stock"]:
        assert "`lake` does not exist" in sql_error(binary, f"{STOCK} SET 'table.sql-dialect' = 'postgres'; {statement.format(name)}")
