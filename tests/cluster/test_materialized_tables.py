"""A materialized table stays consistent while its job is killed, rescaled, suspended, upgraded and refreshed.

Each input row moves money between two accounts, so the balances always sum to 0 and the entry count never falls. A reader
checks both continuously over the PostgreSQL protocol. The state exceeds the memory budget, and internal traffic uses TLS.
"""

import collections
import glob
import json
import os
import random
import subprocess
import threading
import time

import pytest

from harness.checks import expect, until
from harness.clusters.postgres_cluster import PostgresCluster, has
from harness.clusters.secured_cluster import PASSWORD
from harness.peers.postgres_drivers import connect, outcome

BALANCES = """MATERIALIZED TABLE balances (PRIMARY KEY (account) NOT ENFORCED) FRESHNESS = INTERVAL '1' SECOND AS
    SELECT account, SUM(amount) AS balance, COUNT(*) AS entries
    FROM (SELECT payer AS account, -amount AS amount FROM transfers UNION ALL SELECT payee, amount FROM transfers) GROUP BY account"""


class Bank:
    """The cluster, and what its table must come to."""

    def __init__(self, host, seed, accounts):
        self.accounts = accounts
        self.host, self.random, self.files = host, random.Random(seed), 0
        self.balances, self.entries = collections.Counter(), collections.Counter()

    def transfers(self, count):
        rows = [{"payer": self.random.randrange(self.accounts), "payee": self.random.randrange(self.accounts), "amount": self.random.randrange(1000)}
                for _ in range(count)]
        for row in rows:
            self.balances[row["payer"]] -= row["amount"]
            self.balances[row["payee"]] += row["amount"]
            self.entries.update([row["payer"], row["payee"]])
        return rows

    def pay(self):
        self.files += 1
        self.host.add_file("transfers", f"file-{self.files}", self.transfers(self.accounts // 10))

    def sql(self, statement, **who):
        with connect(self.host.url("jm1", "jm0", **who)) as connection:
            return outcome(connection, statement)

    def command(self, *words):
        done = self.host.command("jm1", "operate", *words)
        return done.stdout + done.stderr

    def status(self, table="balances"):
        code, text = self.host.send("jm1", "GET", "/v1/streamkeeper/tables", "see")
        return next((one for one in json.loads(text)["tables"] if one["name"] == table), {}) if code == 200 else {}

    def rows(self):
        return sorted((account, self.balances[account], entries) for account, entries in self.entries.items())

    def becomes(self, what, query, wanted):
        self.host.until(what, lambda: time.sleep(0.2) or self.sql(query) == wanted, seconds=120)

    def catches_up(self, what):
        self.becomes(what, "SELECT sum(entries) FROM balances", [(self.entries.total(),)])


class Reader(threading.Thread):
    def __init__(self, bank):
        super().__init__(daemon=True)
        self.bank, self.is_over, self.reads, self.wrong, self.errors = bank, threading.Event(), 0, [], []

    def run(self):
        before = 0
        # Each read scans the table, so the reader slows down once it has enough of them.
        while not self.is_over.wait(0.1 if self.reads <= 20 else 0.5):
            found = self.bank.sql("SELECT coalesce(sum(balance), 0), coalesce(sum(entries), 0) FROM balances", user="see")
            if isinstance(found, str):
                self.errors.append(found)
            elif found[0][0] != 0 or found[0][1] < before:
                self.wrong.append((before, found))
            else:
                before, self.reads = found[0][1], self.reads + 1


def tls(directory):
    subprocess.run(["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-subj", "/CN=localhost", "-keyout", "own.key",
                    "-out", "own.pem", "-addext", "basicConstraints=CA:FALSE", "-addext", "subjectAltName=DNS:localhost,IP:127.0.0.1"],
                   cwd=directory, check=True, capture_output=True)
    return [f"security.ssl.internal.{key}" for key in ("enabled=true", f"cert={directory}/own.pem", f"key={directory}/own.key", f"ca={directory}/own.pem")]


def create(bank):
    for statement in [
        bank.host.folder("transfers", "payer INT NOT NULL, payee INT NOT NULL, amount BIGINT", bank.transfers(bank.accounts * 3 // 2)),
        "SET 'parallelism.default' = '2'; CREATE " + BALANCES,
        # Without a key, and with equal rows.
        "CREATE MATERIALIZED TABLE debts AS SELECT balance / 100 AS hundreds FROM balances WHERE balance < 0",
    ]:
        expect("a definition", bank.sql(statement) in ("CREATE TABLE", "SET", "CREATE MATERIALIZED TABLE"), True)
    bank.catches_up("the first rows")
    expect("a table that is refused", bank.sql("CREATE MATERIALIZED TABLE balances AS SELECT 1 AS n"), "42P07")
    expect("its rows are not written by others", bank.sql("INSERT INTO balances VALUES (1, 1, 1)").startswith("INSERT"), False)
    expect("list", bank.command("list"), has("default_database.balances RUNNING", f"{len(bank.entries):,}"))


def disturb(bank, kills):
    host, job = bank.host, bank.status()["jobid"]
    for victim in [*(f"tm{at % 2}" for at in range(kills)), "jm0"]:
        bank.pay()
        time.sleep(bank.random.random() * 2)
        host.kill(victim)
        host.start(victim)
        bank.catches_up(f"after {victim} was killed")
    for parallelism in ("3", "2"):
        bank.pay()
        expect("rescale", bank.command("rescale", job, "-p", parallelism), has(f"parallelism {parallelism}"))
        bank.catches_up(f"at parallelism {parallelism}")
    expect("suspend", bank.sql("ALTER MATERIALIZED TABLE balances SUSPEND"), "ALTER MATERIALIZED TABLE")
    before = bank.entries.total()
    bank.pay()
    host.kill("tm0")
    host.start("tm0")
    time.sleep(4)
    expect("a suspended table stays, also after a restart", (bank.sql("SELECT sum(entries) FROM balances"), bank.status()["state"]), ([(before,)], "SUSPENDED"))
    expect("resume", bank.sql("ALTER MATERIALIZED TABLE balances RESUME"), "ALTER MATERIALIZED TABLE")
    bank.catches_up("after RESUME")


def alter(bank):
    job = bank.status()["jobid"]
    bank.command("cancel", job)
    expect("a cancelled table says what to do", bank.host.psql("-c", "TABLE balances"), has("55000", "was cancelled", "RESUME"))
    expect("doctor", bank.command("doctor"), has("balances cannot be read"))
    bank.pay()
    os.remove(f"{bank.host.directory}/transfers/first.json")
    expect("resume after the end", bank.sql("ALTER MATERIALIZED TABLE balances RESUME"), "ALTER MATERIALIZED TABLE")
    bank.catches_up("from the checkpoint, without the files that were read")
    job = bank.status()["jobid"]
    upgraded = bank.command("upgrade", job, "--savepoint-dir", "savepoints", "-e", "CREATE OR ALTER " + BALANCES.replace("'1'", "'2'"))
    expect("upgrade", (upgraded, bank.status()["jobid"] == job), has("runs the new version", "True"))
    expect("no other upgrade", bank.command("upgrade", job, "--savepoint-dir", "savepoints", "-e", "CREATE MATERIALIZED TABLE other AS SELECT 1 AS n"),
           has("materialized table default_database.balances"))
    expect("all rows", bank.sql("SELECT * FROM balances ORDER BY 1") == bank.rows(), True)
    debts = collections.Counter(-(-balance // 100) for balance in bank.balances.values() if balance < 0)
    bank.becomes("a table that has followed it all the time", "SELECT hundreds, count(*) FROM debts GROUP BY 1 ORDER BY 1", sorted(debts.items()))


def read_otherwise(bank):
    some = bank.rows()[::997]
    with connect(bank.host.url(user="see")) as connection:
        expect("lookups", [row for account, *_ in some for row in outcome(connection, "SELECT * FROM balances WHERE account = %s", account)], some)
        expect("a key without a row", outcome(connection, "SELECT * FROM balances WHERE account = %s", 2**40), [])
        expect("several keys", outcome(connection, "SELECT * FROM balances WHERE account = ANY (%s) ORDER BY 1", [row[0] for row in some]), some)
    account, balance, _ = some[1]
    joined = (f"SELECT b.balance FROM (SELECT n, PROCTIME() AS now FROM (VALUES ({account}), (-1)) v (n)) AS v "
              "JOIN balances FOR SYSTEM_TIME AS OF v.now AS b ON b.account = v.n")
    expect("a lookup join", bank.command("sql", "--format", "csv", "-e", joined).split(), ["balance", str(balance)])
    login = {**os.environ, "STREAMKEEPER_CONF": "/dev/null", "STREAMKEEPER_LOGIN": f"operate:{PASSWORD}"}
    shell = [bank.host.binary, "sql", "-m", f"127.0.0.1:{bank.host.rest['jm1']}", "-e", "SUBSCRIBE balances"]
    with subprocess.Popen(["timeout", "120", *shell], env=login, stdout=subprocess.PIPE, stdin=subprocess.DEVNULL, text=True) as following:
        first = [following.stdout.readline() for _ in bank.entries]
        expect("SUBSCRIBE gives the rows", sorted(first) == sorted(f"+I[{a}, {b}, {n}]\n" for a, b, n in bank.rows()), True)
        bank.host.add_file("transfers", "last", [{"payer": account, "payee": -1, "amount": 7}])
        changes = sorted(following.stdout.readline().split(", ")[:2] for _ in range(3))
        expect("and then the changes", changes, [["+I[-1", "7"], [f"+U[{account}", str(balance - 7)], [f"-U[{account}", str(balance)]])
        following.terminate()


def end(bank):
    def has_files(job):
        # Only completed checkpoints. A state file that is still being written when the job ends is left to the periodic sweep.
        return bool(glob.glob(f"{bank.host.directory}/checkpoints/{job}/chk-*/_metadata"))
    old = bank.status()["jobid"]
    for path in glob.glob(f"{bank.host.directory}/transfers/file-*"):
        os.remove(path)
    expect("refresh", (has_files(old), bank.sql("ALTER MATERIALIZED TABLE balances REFRESH")), (True, "ALTER MATERIALIZED TABLE"))
    until("the refresh, which deletes nearly all rows, waits", lambda: "waits for a confirmation" in bank.command("info", old))
    bank.command("upgrade", old, "--confirm")
    bank.becomes("computed anew", "SELECT balance FROM balances ORDER BY 1", [(-7,), (7,)])
    bank.becomes("who follows takes back what is gone", "TABLE debts", [(0,)])
    new = bank.status()["jobid"]
    expect("drop", [bank.sql("DROP MATERIALIZED TABLE balances"), bank.sql("TABLE balances")], ["DROP MATERIALIZED TABLE", "42P01"])
    bank.host.until("the checkpoints are gone", lambda: not has_files(old) and not has_files(new))


@pytest.mark.needs("psql")
def test_reads_are_consistent_through_the_lifecycle(parameters, directory):
    pytest.importorskip("psycopg")
    args = parameters(kills=(1, 20), accounts=(5_000, 20_000), memory=("256k", "1m"))
    host = PostgresCluster(args.binary, f"{directory}/cluster", keys=[f"taskmanager.memory.managed.size={args.memory}", *tls(directory)], task_managers=2, slots=4)
    bank = Bank(host, args.seed, args.accounts)
    reader = Reader(bank)
    try:
        host.start_all()
        create(bank)
        reader.start()
        disturb(bank, args.kills)
        reader.is_over.set()
        reader.join()
        expect("each read is of one moment, and none of an earlier one", (reader.wrong, reader.reads > 10), ([], True))
        expect("a read fails only since the table is away", set(reader.errors) - {"55000"}, set())
        alter(bank)
        read_otherwise(bank)
        end(bank)
        expect("no process has ended", host.died(), {})
    finally:
        reader.is_over.set()
        host.stop_all()
