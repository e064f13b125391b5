#!/usr/bin/env python3
"""Reads materialized tables of a cluster with logins by PostgreSQL's clients, also while the leader is killed.

    served_postgres.py BINARY [--only NAME ...] [--large]

The clients are psql, psycopg, asyncpg, SQLAlchemy, pgjdbc and node-postgres; postgres_setup.sh installs them. Of Grafana, which no registry has, the
shapes of its queries are sent. --large opens as many connections as there may be, reads 10 million rows beside readers that stand still, and says
what that takes. A failed check does not end the run. TLS needs openssl.
"""
import argparse
import concurrent.futures
import contextlib
import importlib.util
import itertools
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time

import postgres_drivers as drivers
from postgres_checks import (
    FOREIGN,
    HERE,
    KINDS,
    SALES,
    Host,
    expect,
    failed,
    has,
    part,
    passed,
)
from postgres_frames import Wire, frames, large
from served import PASSWORD

JAR = f"{FOREIGN}/postgres/postgresql-42.7.15.jar"
ENVIRONMENT = {**os.environ, "NODE_PATH": f"{FOREIGN}/postgres/node_modules", "TZ": "UTC"}
BEFORE, AFTER = "DE=2,FR=1,US=1", "DE=2,FR=2,US=1"


def create(host, name, count=None):
    """The first `count` definitions, by the JobManager of this name."""
    with drivers.connect(host.url(name)) as connection:
        for statement in host.definitions()[:count]:
            connection.execute(statement)
        for table, rows in {"sales": 3, **({} if count else {"events": 4, "kinds": 2})}.items():
            query = f"SELECT count(*) FROM {table}"
            host.until(f"{table} has its rows", lambda query=query, rows=rows: time.sleep(0.1) or drivers.outcome(connection, query) == [(rows,)])


def by_psql(host):
    columns = [f"{name} | {postgres} |" for name, _, postgres, *_ in KINDS]
    for command, wanted in [
        (r"\d", has("public | large_sales | view", "public | sales | table")),
        (r"\dt", has("public | events | table", "public | sales | table")),
        (r"\dt+ sales", has("Size", "public | sales | table", "(1 row)")),
        (r"\dt archive.*", has("archive | earlier | table", "(1 row)")),
        (r"\d kinds", has('Table "public.kinds"', *columns, "PRIMARY KEY, btree (id)")),
        (r"\d+ sales", has("country | text | | not null", "n | bigint")),
        (r"\d+ large_sales", has('View "public.large_sales"', "View definition:", "SELECT")),
        (r"\d nothing", has("Did not find any relation")),
        (r"\dv", has("large_sales", "(1 row)")),
        (r"\dm", has("Did not find any")),
        (r"\dn", has("archive", "public", "(2 rows)")),
        (r"\l", has("shop", "UTF8")),
        (r"\du", has("operate")),
        (r"\df", has("(0 rows)")),
        (f"SELECT 1 AS one; {SALES}", has("one", "(1 row)", "DE | 2", "(3 rows)")),
        ("SELECT * FROM nowhere", has("ERROR: 42P01", "nowhere")),
    ]:
        expect(f"psql, {command}", host.psql("-c", command), wanted)
    expect(r"psql, \x", host.psql("-Aq", "-c", r"\x", "-c", "SELECT * FROM kinds WHERE id = 1").splitlines(),
           [f"{name}|{text}" for name, *_, text in KINDS])
    expect("psql, by a cursor", host.psql("-At", "-v", "FETCH_COUNT=300", "-c", "SELECT n FROM thousand ORDER BY n").split(),
           [str(n) for n in range(1, 1_001)])


def java(host, mode, *names):
    hosts = ",".join(f"127.0.0.1:{host.ports[name]}" for name in names)
    return ["java", "-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Dfile.encoding=UTF-8", "-Dstdout.encoding=UTF-8", "-cp", JAR,
            f"{HERE}/PostgresByJdbc.java", mode, f"jdbc:postgresql://{hosts}/shop?user=operate&password={PASSWORD.replace(' ', '%20')}"]


def node(host, mode, *names):
    return ["node", f"{HERE}/postgres_by_node.js", mode, *map(host.url, names)]


def says(client, command, wanted):
    """The program prints `what: found` for each check."""
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=300, env=ENVIRONMENT)
    expect(f"{client} ends", done.returncode and done.stderr, 0)
    said = dict(line.partition(": ")[::2] for line in done.stdout.splitlines())
    for what, value in wanted.items():
        expect(f"{client}, {what}", said.get(what), value)


def by_jdbc(host):
    kinds = ("[1, true, -8, 300, 9007199254740993, 1.5, -0.1, -12345.060, grüß 'dich', [0, -1], 1999-12-31, 12:30:45, 2024-02-29T12:30:45.120, "
             '2024-02-29T12:30:45.120Z, [1, null, 3], [a b, , q"], {"k":1}, {"a":1,"b":["x"]}]')
    says("pgjdbc", java(host, "check", "jm1"), {
        "schemas": "archive,information_schema,pg_catalog,public", "tables": "sales=TABLE,large_sales=VIEW",
        "columns": "id=int4=NO,country=text=NO,amount=numeric=YES,t=timestamp=YES", "keys": "country=1", "foreign keys and indexes": "sales_pkey",
        "types": "true", "text": kinds, "binary": kinds, "result": "[numeric, 12, 3, _int4, json]", "parameters": "1", "timeout": has("57014"),
        "cursor": "500500"})


def by_node(host):
    says("node-postgres", node(host, "check", "jm1"), {
        "text": '[[1,true,-8,300,"9007199254740993",1.5,-0.1,"-12345.060","grüß \'dich\'",{"type":"Buffer","data":[0,255]},"1999-12-31T00:00:00.000Z",'
                '"12:30:45","2024-02-29T12:30:45.120Z","2024-02-29T12:30:45.120Z",[1,null,3],["a b","","q\\""],{"k":1},{"a":1,"b":["x"]}]]',
        "parameters": "[[1]]", "DE": '[["2"]]', "FR": '[["1"]]', "unknown": has("42P01"),
        "cursor": '[["3"],["4"]]'})


def tls(host):
    """On a cluster of its own, since all its JobManagers have TLS or none."""
    key, certificate, store = (f"{host.directory}/own.{ending}" for ending in ("key", "pem", "p12"))
    for command in (["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-days", "2", "-subj", "/CN=own", "-addext",
                     "subjectAltName=IP:127.0.0.1,DNS:localhost", "-addext", "basicConstraints=critical,CA:FALSE", "-keyout", key, "-out", certificate],
                    ["pkcs12", "-export", "-in", certificate, "-inkey", key, "-out", store, "-passout", "pass:of-the-store"]):
        subprocess.run(["openssl", *command], check=True, capture_output=True, timeout=60)
    keys = [f"security.ssl.rest.{key}" for key in ("enabled=true", f"keystore={store}", "keystore-password=of-the-store", f"truststore={certificate}")]
    own = Host(host.binary, f"{host.directory}/tls", keys, job_managers=1, task_managers=1, slots=4)
    verified = f"{own.url('jm0')}?sslmode=verify-full&sslrootcert={certificate}"

    def answers(_):
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", own.ports["jm0"])):
            return True
    own.answers = answers
    try:
        own.start_all()
        create(own, "jm0", count=2)
        with drivers.connect(verified) as connection:
            expect("with TLS", (connection.pgconn.ssl_in_use, drivers.outcome(connection, SALES)), (True, drivers.COUNTS))
        with Wire(own.ports["jm0"]) as wire:
            expect("without TLS", wire.log_in, has("Refused", "28000"))
    finally:
        own.stop_all()


def line_of(read):
    return f"failed: {read}" if isinstance(read, Exception) else ",".join(f"{country}={n}" for country, n in read)


def psql_reads(host, *names):
    while True:
        said = host.psql("-At", "-F=", "-c", SALES, url=host.url(*names))
        # What psql says of a connection that is lost in the middle of a query has no code and no prefix.
        yield ",".join(said.split()) if re.fullmatch(r"(\w+=\d+\n)*", said) else f"failed: {said}"


def while_the_leader_dies(host, there):
    """Each client reads again and again, at the leader as long as that lives; one more reads at the standby. Then a row changes."""
    both, stop = ("jm0", "jm1"), threading.Event()
    readers = {"psycopg": map(line_of, drivers.psycopg_reads(host, *both)), "psycopg at the standby": map(line_of, drivers.psycopg_reads(host, "jm1")),
               "asyncpg": map(line_of, drivers.asyncpg_reads(host, *both)), "SQLAlchemy": map(line_of, drivers.sqlalchemy_reads(host, *both)),
               "psql": psql_reads(host, *both)}
    readers = {client: reads for client, reads in readers.items() if there.get(client, True)}
    programs = {client: subprocess.Popen(command(host, "read", *both), stdout=subprocess.PIPE, text=True, env=ENVIRONMENT)
                for client, command in (("pgjdbc", java), ("node-postgres", node)) if there[client]}
    readers |= {client: map(str.strip, program.stdout) for client, program in programs.items()}
    seen = {client: [] for client in readers}

    def follow(client):
        for read in readers[client]:
            seen[client].append(read)
            if stop.wait(0 if client in programs else 0.05):
                return
    threads = [threading.Thread(target=follow, args=[client], daemon=True) for client in readers]
    try:
        for thread in threads:
            thread.start()
        with part("reads while the leader dies"):
            host.until("all clients read", lambda: all(BEFORE in reads for reads in seen.values()), 120)
            host.kill("jm0")
            host.add_file("orders", "second", [{"id": 5, "country": "FR", "amount": 1, "t": "2024-01-03 00:00:00"}])
            host.until("all clients read the new row", lambda: all(AFTER in reads for reads in seen.values()), 120)
    finally:
        stop.set()
        for program in programs.values():
            program.kill()
            program.wait()
        for thread in threads:
            thread.join(60)
    for client, reads in seen.items():
        errors = [read for read in reads if read.startswith("failed: ")]
        expect(f"{client} fails at most once", errors if len(errors) > 1 else [], [])
        expect(f"{client} reads the old rows and then the new", [rows for rows, _ in itertools.groupby(it for it in reads if it not in errors)],
               [BEFORE, AFTER])
    host.start("jm0")
    host.until("the JobManager is back", lambda: host.answers("jm0"))
    expect("at the JobManager that came back", line_of(next(drivers.psycopg_reads(host, "jm0"))), AFTER)


def clients():
    """Installs them, goes on in the Python that has the drivers, and tells which are there."""
    python = f"{FOREIGN}/venv/bin/python"
    if "POSTGRES_CLIENTS_INSTALLED" not in os.environ:
        subprocess.run([f"{HERE}/postgres_setup.sh"], check=False, timeout=1200)
        if os.path.exists(python):
            os.execve(python, [python, *sys.argv], {**os.environ, "POSTGRES_CLIENTS_INSTALLED": "1"})
    there = {client: importlib.util.find_spec(client.lower()) for client in ("psycopg", "asyncpg", "SQLAlchemy")}
    there |= {"psql": shutil.which("psql"), "pgjdbc": os.path.exists(JAR) and shutil.which("java"), "openssl": shutil.which("openssl"),
              "node-postgres": os.path.exists(f"{FOREIGN}/postgres/node_modules/pg") and shutil.which("node")}
    for client, is_there in there.items():
        if not is_there:
            print(f"NOT CHECKED: {client} cannot be had on this machine")
    return there


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("binary")
    parser.add_argument("--only", nargs="*")
    parser.add_argument("--large", action="store_true")
    args = parser.parse_args()
    there = clients()
    if not there["psycopg"]:
        print("NOT CHECKED: PostgreSQL's protocol, since psycopg makes the tables")
        return
    needs = {by_jdbc: "pgjdbc", drivers.by_psycopg: "psycopg", drivers.by_asyncpg: "asyncpg", drivers.by_sqlalchemy: "SQLAlchemy", by_psql: "psql",
             by_node: "node-postgres", drivers.as_grafana: "psycopg", drivers.bad_days: "psycopg", frames: "psycopg", tls: "openssl"}
    began, directory = time.monotonic(), tempfile.mkdtemp(prefix="postgres-")
    host = Host(args.binary, f"{directory}/cluster", task_managers=2, slots=8)

    def run(check, *more):
        if args.only is None or check.__name__ in args.only:
            with part(check.__name__):
                check(host, *more)
    try:
        host.start_all()
        create(host, "jm1")
        with concurrent.futures.ThreadPoolExecutor(3) as pool:
            list(pool.map(run, [check for check, client in needs.items() if there[client]]))
        run(while_the_leader_dies, there)
        if args.large:
            with part("large"):
                large(host)
        expect("no process has ended", host.died(), {})
    finally:
        host.stop_all()
    if failed:
        sys.exit(f"{len(failed)} checks of PostgreSQL's protocol failed, and {len(passed)} passed; logs are in {directory}")
    print(f"{len(passed)} checks of PostgreSQL's protocol passed: {time.monotonic() - began:.0f} s")
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
