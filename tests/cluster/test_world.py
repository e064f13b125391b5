"""Clusters in the simulator, where a seed determines the whole run. CONTRIBUTING.md describes it."""

import filecmp
from pathlib import Path

import pytest

from harness.checks import check
from harness.sampling import parse_seeds
from harness.world.launch import simulate

pytestmark = pytest.mark.needs("simulator")

CRASH_STORY = """
import subprocess, sys, time
def start():
    return subprocess.Popen([sys.argv[1], "standalone", "--data-dir", "/dev/shm/data"])
def sql(statement):
    subprocess.run([sys.argv[1], "sql", "-m", "127.0.0.1:8081", "-e", statement], check=True)

server = start()
time.sleep(1)
sql("CREATE TABLE t (n INT); INSERT INTO t VALUES (1), (2)")
server.kill()
server.wait()
server = start()
time.sleep(1)
sql("SELECT SUM(n) FROM t")
"""

PARTITION_STORY = """
import os, socket, time
def command(text):
    os.write(1_000_000_000, text.encode())

server = socket.create_server(("10.0.0.9", 80))
client = socket.create_connection(("10.0.0.9", 80))
accepted, _ = server.accept()
accepted.settimeout(600)
command("cut 10.0.0.1 10.0.0.9")
client.send(b"late")
started = time.time()
try:
    accepted.recv(4)
except TimeoutError:
    print("silence for", round(time.time() - started))
command("repair")
print(accepted.recv(4).decode())
"""

# The number of seeds, without and with --long. In a debug build, a short history takes three CPU seconds.
SEED_COUNTS = {"short_seed": (16, 2000), "full_seed": (2, 100)}


def pytest_generate_tests(metafunc):
    option = metafunc.config.option
    overrides = dict(each.split("=", 1) for each in option.param)
    for name in SEED_COUNTS.keys() & metafunc.fixturenames:
        count = SEED_COUNTS[name][option.long]
        metafunc.parametrize(name, parse_seeds(overrides.get("seeds", f"{option.seed * count}..{(option.seed + 1) * count}")))


def run_plan(binary, directory, kind, seed):
    done = simulate(seed, Path(directory), "-m", "harness.world", binary, kind, seed)
    check(done.returncode == 0, f"{done.stdout}\nrepeat it with: pytest tests/cluster/test_world.py -k {kind} --param seeds={seed}")


def run_twice(directory, *arguments):
    """Checks that two runs have the same thread switches, output and logs. Returns the output."""
    first, second = Path(directory, "first"), Path(directory, "second")
    for results in (first, second):
        done = simulate(1, results, *arguments)
        check(done.returncode == 0, done.stdout)
    names = [path.name for path in first.iterdir()]
    assert filecmp.cmpfiles(first, second, names, shallow=False)[0] == names
    return done.stdout


def test_cut_path_delays_packets_on_virtual_time(directory):
    assert simulate(1, Path(directory), "-c", PARTITION_STORY).stdout == "silence for 600\nlate\n"


def test_seed_repeats_a_crash_and_its_recovery(binary, directory):
    assert "+I[3]" in run_twice(directory, "-c", CRASH_STORY, binary)


@pytest.mark.nightly
@pytest.mark.needs("postgres")
def test_seed_repeats_a_leader_kill_a_backfill_and_a_restore(binary, directory):
    assert "restore exits with 0" in run_twice(directory, "-m", "harness.world", binary, "tour", 0)


def test_short_history(binary, directory, short_seed):
    run_plan(binary, directory, "short", short_seed)


@pytest.mark.nightly
@pytest.mark.needs("postgres")
def test_full_history(binary, directory, full_seed):
    run_plan(binary, directory, "full", full_seed)
