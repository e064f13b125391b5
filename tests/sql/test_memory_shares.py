"""Operators share the memory budget by need, so idle ones do not slow down a neighbour that spills."""

import re
import subprocess
from pathlib import Path

import pytest

KEYS = 400_000
JOB = """CREATE TABLE quiet (k BIGINT) WITH ('connector' = 'filesystem', 'path' = 'empty', 'format' = 'csv', 'source.monitor-interval' = '1 h');
CREATE TABLE busy (k BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '100000000',
  'fields.k.kind' = 'sequence', 'fields.k.start' = '1', 'fields.k.end' = '{keys}');
CREATE TABLE ignored (k BIGINT, n BIGINT) WITH ('connector' = 'blackhole');
CREATE TABLE last_key (k BIGINT, n BIGINT) WITH ('connector' = 'print');
EXECUTE STATEMENT SET BEGIN
INSERT INTO last_key SELECT k, COUNT(*) FROM busy GROUP BY k HAVING k + COUNT(*) > {keys};
{neighbours}
END;"""


def bytes_read(binary, directory, neighbour_count):
    neighbours = "".join(f"INSERT INTO ignored SELECT k + {n}, COUNT(*) FROM quiet GROUP BY k + {n};" for n in range(neighbour_count))
    command = [binary, "sql", "-p", "1", "-e", JOB.format(keys=KEYS, neighbours=neighbours)]
    command += ["--set", "taskmanager.memory.managed.size=5m", "--set", f"io.tmp.dirs={directory}"]
    with subprocess.Popen(command, cwd=directory, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as job:
        try:
            assert f"[{KEYS}, 1]" in job.stdout.readline()
            return int(re.search(r"rchar: (\d+)", Path(f"/proc/{job.pid}/io").read_text())[1])
        finally:
            job.kill()


@pytest.mark.nightly
def test_idle_aggregations_do_not_multiply_the_reads_of_one_that_spills(binary, tmp_path):
    (tmp_path / "empty").mkdir()
    assert bytes_read(binary, tmp_path, 100) < 3 * bytes_read(binary, tmp_path, 1)
