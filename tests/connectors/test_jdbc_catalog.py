"""The JDBC catalog against PostgreSQL and MariaDB. Each database's shell verifies the results."""

import subprocess

from harness.checks import check
from harness.paths import BINARY


def run(options, script):
    script = f"CREATE CATALOG c WITH ('type' = 'jdbc', {options}); USE CATALOG c; {script}"
    return subprocess.run([BINARY, "sql", "--quiet", "--format", "csv", "-e", script], check=False, capture_output=True, text=True, timeout=120)


def check_catalog(database, options, shown, refused):
    for script, expected in shown.items():
        done = run(options, script)
        check(sorted(done.stdout.replace('"', "").splitlines()[1:]) == sorted(expected), f"{script}\n{done.stdout}{done.stderr}")
    done = run(options, "INSERT INTO orders (id, note) VALUES (1, 'new'), (2, 'two')")
    found = database.ask("SELECT id, note FROM orders ORDER BY id")
    check(found == ["1,new", "2,two"], f"rows are written by their keys: {found} {done.stderr}")
    always = {"DROP TABLE orders": "is read-only", "CREATE TABLE t (a INT)": "is read-only", "SELECT * FROM `no'ne`": "does not exist",
              "USE nowhere": "does not exist"}
    for script, expected in (always | refused).items():
        done = run(options, script)
        check(done.returncode == 2 and expected in done.stderr and "secret" not in done.stderr, f"{script}\n{done.stderr}")
    database.stop()
    done = run(options, "SHOW TABLES")
    check(done.returncode == 2 and "127.0.0.1" in done.stderr, f"a server that is away: {done.stderr}")


def test_postgres_catalog(postgres):
    postgres.ask("CREATE SCHEMA sales; CREATE TYPE mood AS ENUM ('ok'); CREATE TABLE odd (a POINT); "
                 "CREATE TABLE orders (id BIGINT PRIMARY KEY, note VARCHAR(9), n NUMERIC(5, 2), at TIMESTAMP(3), m mood, j JSONB, ok BOOLEAN, c CHAR(2)); "
                 "INSERT INTO orders VALUES (1, 'one', 1.5, '2024-02-29 10:00', 'ok', '[1]', true, 'ab'); "
                 'CREATE VIEW sales."Few" AS SELECT id, now() AS tz, 1.5::numeric AS n FROM orders')
    options = f"'base-url' = 'jdbc:postgresql://127.0.0.1:{postgres.port}', 'default-database' = 'postgres', 'username' = 'postgres', 'password' = 'secret'"
    shown = {"SHOW DATABASES": ["postgres"], "SHOW TABLES": ["public.odd", "public.orders", "sales.Few"],
             "SELECT * FROM orders": ["1,one,1.5,2024-02-29 10:00:00,ok,[1],true,ab"],
             "SELECT id FROM c.postgres.`sales.Few` WHERE tz > TO_TIMESTAMP_LTZ(0, 3) AND n = 1.5": ["1"]}
    check_catalog(postgres, options, shown | {"SELECT UPPER(a) FROM odd": []}, {})


def test_mariadb_catalog(mariadb):
    mariadb.ask("CREATE DATABASE shop; CREATE USER al@'127.0.0.1' IDENTIFIED BY 'secret'; GRANT ALL ON shop.* TO al@'127.0.0.1'", "mysql")
    mariadb.ask("CREATE TABLE odd (a POINT); CREATE TABLE orders (id BIGINT PRIMARY KEY, note VARCHAR(9), n DECIMAL(5, 2), at DATETIME(3), "
                 "m ENUM('ok'), u BIGINT UNSIGNED, ok BOOLEAN, y YEAR, b BIT(1)); "
                 "INSERT INTO orders VALUES (1, 'one', 1.5, '2024-02-29 10:00', 'ok', 18446744073709551615, true, 2024, 0)")
    options = f"'base-url' = '{mariadb.url}', 'username' = 'al', 'password' = 'secret'"
    shown = {"SHOW DATABASES": ["shop"], "SHOW TABLES": ["odd", "orders"],
             "SELECT * FROM c.shop.orders": ["1,one,1.5,2024-02-29 10:00:00,ok,18446744073709551615,true,2024,false"]}
    mariadb.ask("CREATE TABLE flags (id INT PRIMARY KEY, ok BOOLEAN); INSERT INTO flags VALUES (1, 2)")
    done = run(options, "SELECT ok FROM flags")
    check(done.returncode != 0 and "declare a wider type" in done.stderr, f"2 is no BOOLEAN: {done.stdout}{done.stderr}")
    declared = options.replace("base-url", "url") + ", 'connector' = 'jdbc', 'table-name' = 'flags'"
    done = run(options, f"CREATE TEMPORARY TABLE wide (ok TINYINT) WITH ({declared}); SELECT ok FROM wide")
    mariadb.ask("DROP TABLE flags")
    check(done.stdout.split() == ["ok", "2"], f"{done.stdout}{done.stderr}")

    check_catalog(mariadb, options, shown | {"SELECT UPPER(a) FROM odd": []}, {"ALTER CATALOG c SET ('password' = 'wrong')": "Access denied"})
