"""Patterns, routes and transforms of pipeline files, and a runner that records what Flink CDC 3.2 makes of them.

Operators and the choice among rules have changed since. `flink_cdc_transforms` records them on the newest release.
"""

import json
import subprocess
import zipfile
from pathlib import Path

from harness.paths import PROGRAMS

SCHEMA = """
CREATE DATABASE app; CREATE DATABASE app2;
CREATE TABLE app.item (id INT PRIMARY KEY, name VARCHAR(20), n INT, price DECIMAL(8, 2), seen DATETIME, note VARCHAR(20));
INSERT INTO app.item VALUES (1, 'Alice', 7, 1.25, '2024-02-29 10:11:12', 'x'), (2, ' bob ', -8, 20.50, '2025-01-01 00:00:01', NULL),
                            (3, 'Al%', 9, 3.75, '2025-06-30 23:59:59', 'y');
CREATE TABLE app.s1 (id INT PRIMARY KEY, v INT); INSERT INTO app.s1 VALUES (1, 10);
CREATE TABLE app.s2 (id INT PRIMARY KEY, v BIGINT, w VARCHAR(5)); INSERT INTO app.s2 VALUES (2, 20, 'w');
CREATE TABLE app.s10 (id INT PRIMARY KEY, v INT); INSERT INTO app.s10 VALUES (10, 100);
CREATE TABLE app2.s1 (id INT PRIMARY KEY, v INT); INSERT INTO app2.s1 VALUES (21, 210);
"""


def tables(pattern: str, exclude: str = "") -> dict:
    return {"source": {"tables": pattern} | ({"tables.exclude": exclude} if exclude else {})}


def routes(*rules: tuple[str, ...]) -> dict:
    keys = ("source-table", "sink-table", "replace-symbol")
    # Merged tables need a declared key.
    transform = [{"source-table": r"app\.*.s\.*", "primary-keys": "id"}]
    return tables(r"app\.*.s\.*") | {"route": [dict(zip(keys, rule, strict=False)) for rule in rules], "transform": transform}


def transforms(*rules: dict[str, str]) -> dict:
    return tables("app.item") | {"transform": [{"source-table": "app.item"} | rule for rule in rules]}


def select(projection: str) -> dict:
    return transforms({"projection": projection})


def where(condition: str) -> dict:
    return transforms({"projection": "id, name, n, note", "filter": condition})


CASES = {
    "whole name": tables("app.s1"),
    "any character": tables(r"app\.*.s\."),
    "list": tables("app.s[0-9]+, app2.s1"),
    "alternatives": tables("(app|app2).s1|s2"),
    "other case": tables("APP.S1, app.s2"),
    "repetition": tables(r"app.s\d{2}"),
    "exclusion": tables(r"app.\.*", r"app.item, app.s1\.+"),
    "rename": routes(("app.s1", "ods.one")),
    "merge": routes((r"app\.*.s\.*", "ods.merged")),
    "all routes apply": routes(("app.s1", "ods.a"), (r"\.*.s1", "ods.b")),
    "replace symbol": routes((r"app.\.*", "ods.t_<>_<>", "<>")),
    "route list": routes(("app.s1,app.s10", "ods.a")),
    "route without database": routes(("s1", "ods.a")),
    "escaped star": select(r"\*, n + 1 AS m"),
    "star last": select("UPPER(name) AS up, *"),
    "redefined column": select(r"\*, UPPER(name) AS name"),
    "alias": select("id, name AS label, `n`"),
    "metadata": select("id, __namespace_name__ AS a, __schema_name__ AS b, __table_name__"),
    "arithmetic": select("id, n * 2 - 1 AS a, n / 2 AS b, n % 4 AS c, ABS(n) AS d"),
    "strings": select("id, LOWER(name) AS a, TRIM(name) AS b, CHAR_LENGTH(name) AS c, name || '!' AS d, REGEXP_REPLACE(name, 'l+', '_') AS e"),
    "conditionals": select("id, CASE WHEN n > 7 THEN 'hi' ELSE 'lo' END AS a, IF(n > 0, 1, 0) AS b, COALESCE(note, 'none') AS c"),
    "casts": select("id, CAST(n AS VARCHAR) AS a, CAST(n AS BIGINT) AS b"),
    "date format": select("id, DATE_FORMAT(seen, 'yyyyMMdd') AS a"),
    "timestamp diff": select("id, TIMESTAMP_DIFF('DAY', TO_TIMESTAMP('2024-01-01 00:00:00'), seen) AS a"),
    "in and between": where("id IN (1, 2) AND n BETWEEN 0 AND 8"),
    "is null": where("note IS NULL"),
    "unequal to null": where("note <> 'x'"),
    "like with percent": where("name LIKE 'Al%'"),
    "like with regex": where("name LIKE 'l.c'"),
    "filter only": transforms({"filter": "id > 2"}),
    "filter on dropped column": transforms({"projection": "id", "filter": "n > 7"}),
    "filter on computed column": transforms({"projection": "id, n * 2 AS m", "filter": "m > 15"}),
    "filter on redefined column": transforms({"projection": "id, n * 2 AS n", "filter": "n > 8"}),
    "primary keys": transforms({"projection": "id, n", "primary-keys": "n, id"}),
    "transform before route": routes((r"\.*.s1", "ods.a")) | {
        "transform": [{"source-table": r"\.*.s1", "projection": r"\*, __schema_name__ AS db", "primary-keys": "db, id"}]},
}


def pipeline_file(case: dict, port: int, sink: dict) -> str:
    """A pipeline that copies one snapshot. JSON is valid YAML."""
    source = {"type": "mysql", "hostname": "127.0.0.1", "port": port, "username": "cdc", "password": "secret",
              "server-time-zone": "GMT+02:00", "scan.startup.mode": "snapshot"}
    return json.dumps(case | {"source": source | case["source"], "sink": sink, "pipeline": {"parallelism": 1}}, indent=1)


def format_row(table: str, key: str, values: dict[str, str]) -> str:
    """NULLs are omitted, because a merged table may get a column after some of its rows."""
    return f"{table} ({key}): " + ", ".join(f"{name}={value}" for name, value in values.items() if value != "null")


def run_flink_cdc(classpath: str, port: int, directory: Path) -> dict[str, list[str]]:
    """The sorted rows of each case, or its error."""
    subprocess.run(["javac", "-proc:none", "-cp", classpath, "-d", directory, PROGRAMS / "FlinkCdcEvents.java"], check=True)
    with zipfile.ZipFile(directory / "events.jar", "w") as jar:
        jar.writestr("META-INF/services/org.apache.flink.cdc.common.factories.Factory", "FlinkCdcEvents")
        for file in directory.glob("*.class"):
            jar.write(file, file.name)
    for name, case in CASES.items():
        (directory / name).write_text(pipeline_file(case, port, {"type": "events"}))

    options = ["-Xmx1g", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", *(f"--add-opens=java.base/java.{name}=ALL-UNNAMED" for name in ("util", "lang"))]
    command = ["java", *options, "-cp", f"events.jar:{classpath}", "FlinkCdcEvents", *CASES]
    output = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, cwd=directory, timeout=900).stdout

    results: dict[str, list[str]] = {}
    for kind, *fields in (line.split("\t") for line in output.splitlines()):
        if kind == "CASE":
            rows = results.setdefault(fields[0], [])
        elif kind == "ROW":
            table, key, names, *values = fields
            rows.append(format_row(table, key, dict(zip(names.split(","), values, strict=True))))
        elif kind == "ERROR":
            rows.append(f"error: {fields[0]}")
    return {name: sorted(rows) for name, rows in results.items()}
