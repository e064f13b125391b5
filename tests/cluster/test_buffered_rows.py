"""Operators that buffer rows continue their stored files after failures and rescales, and emit each row once."""

import collections
import contextlib
import json
import subprocess
from collections.abc import Iterable
from pathlib import Path

import pytest

from harness.checks import until
from harness.jobs.large_state import text_of
from processes import Cluster

pytestmark = pytest.mark.nightly

TABLES = """SET 'execution.checkpointing.interval' = '{interval}';
CREATE TEMPORARY TABLE input (k INT, v STRING, ms BIGINT, t AS TO_TIMESTAMP_LTZ(ms, 3), WATERMARK FOR t AS t - INTERVAL '1' HOUR)
  WITH ('connector' = 'filesystem', 'path' = '{root}/in', 'format' = 'csv', {option});
CREATE TEMPORARY TABLE output (name STRING, k INT, v STRING) WITH ('connector' = 'filesystem', 'path' = '{root}/out', 'format' = 'csv');
"""
WINDOW_QUERIES = """CREATE TEMPORARY VIEW windows AS SELECT * FROM TABLE(TUMBLE(TABLE input, DESCRIPTOR(t), INTERVAL '1' MINUTE));
CREATE TEMPORARY TABLE sorted WITH ('path' = '{root}/out-sorted') LIKE output;
EXECUTE STATEMENT SET BEGIN
INSERT INTO sorted SELECT 'sort', k, v FROM input ORDER BY t;
INSERT INTO output SELECT 'read', k, v FROM input WHERE MOD(k, 1000) >= 960
UNION ALL SELECT 'join', a.k, b.v FROM windows a JOIN windows b ON a.k = b.k AND a.window_start = b.window_start AND a.window_end = b.window_end
UNION ALL SELECT 'top', k, v FROM (SELECT *, ROW_NUMBER() OVER (PARTITION BY window_start, window_end, k ORDER BY v) AS n FROM windows) WHERE n <= 2;
END;"""
BATCH_QUERIES = """SET 'execution.runtime-mode' = 'batch';
INSERT INTO output SELECT /*+ SHUFFLE_HASH(b) */ 'join', a.k, b.v FROM input a FULL JOIN input b ON a.k = b.k
UNION ALL SELECT /*+ BROADCAST(d) */ 'broadcast', c.k, d.v FROM input c JOIN input d ON c.ms = d.ms
UNION ALL SELECT 'over', k, MAX(v) OVER (PARTITION BY k) FROM input
UNION ALL SELECT 'sort', k, v FROM (SELECT * FROM input ORDER BY v LIMIT 1000000);"""
TIMEOUT_S = 180
FILE_COUNT = 40
HOUR_MS = 3_600_000
MINUTE_MS = 60_000


def add_rows(root: Path, times_by_key: dict[int, int]) -> None:
    hidden = root / "in/.next"
    hidden.parent.mkdir(exist_ok=True)
    hidden.write_text("".join(f"{key},{text_of(key)},{ms}\n" for key, ms in times_by_key.items()))
    hidden.rename(hidden.with_name(f"{min(times_by_key)}.csv"))


def output(root: Path, name: str) -> list[int]:
    rows = [line.replace('"', "").split(",") for path in root.glob("out*/part-*") for line in path.read_text().split() if line.startswith(name)]
    assert all(text == text_of(int(key)) for _, key, text in rows)
    return sorted(int(key) for _, key, _ in rows)


def stored_rows(root: Path) -> collections.Counter[str]:
    """The number of rows of each state in the latest checkpoint."""
    while True:
        counts: collections.Counter[str] = collections.Counter()
        manifests = sorted(root.glob("checkpoints/*/chk-*/_metadata"), key=lambda path: int(path.parent.name.removeprefix("chk-")))
        with contextlib.suppress(FileNotFoundError):
            for state in json.loads(manifests[-1].read_text().splitlines()[0])["states"] if manifests else []:
                counts[state["name"]] += state.get("rows", 0)
            return counts


def assert_same_bases(before: collections.Counter[str], after: collections.Counter[str]) -> None:
    """A new base would include the logged rows. The counts of rescaled files are rounded."""
    assert sum(name.endswith("#log") for name in after) >= 4, after
    assert all(abs(after[name] - before[name]) < 500 for name in after if name.endswith("#base")), (before, after)


def test_windows_retain_their_files_until_most_rows_are_emitted(binary: str, directory: str, cleanup: contextlib.ExitStack) -> None:
    root = Path(directory)
    keys = [f"execution.checkpointing.dir=file://{root}/checkpoints", "taskmanager.memory.managed.size=4m"]
    cluster = Cluster(binary, f"keeper:{binary}", directory, job_managers=1, task_managers=1, slots=3, session_ms=10_000, keys=keys)
    cleanup.callback(cluster.stop_all)
    cluster.start_all()
    cluster.leading()
    (root / "in").mkdir()
    job = cluster.submit((TABLES + WINDOW_QUERIES).format(root=root, interval="1 h", option="'source.monitor-interval' = '100 ms'"), "-p", "2")
    times: dict[int, int] = {}

    def succeeds(*words: str) -> bool:
        return subprocess.run([binary, *words, *cluster.keys_of("tm0")], capture_output=True, timeout=120, check=False).returncode == 0

    def advance(new_times: Iterable[int]) -> None:
        rows = dict(enumerate(new_times, start=len(times)))
        times.update(rows)
        # Each reader needs a file to advance its watermark. The last row of each file is emitted at once.
        for first in range(FILE_COUNT):
            add_rows(root, dict(list(rows.items())[first::FILE_COUNT]))
        watermark = max(times.values()) - HOUR_MS
        due = [key for key, ms in times.items() if ms < watermark]
        until("the rows are read", lambda: succeeds("checkpoint", job) and len(output(root, "read")) == len(times) // 1000 * FILE_COUNT, TIMEOUT_S)
        until("the windows are emitted", lambda: succeeds("checkpoint", job) and min(len(output(root, name)) for name in ["join", "top", "sort"]) >= len(due), TIMEOUT_S)
        assert output(root, "join") == output(root, "top") == output(root, "sort") == due

    def rescale(parallelism: int) -> None:
        assert succeeds("rescale", job, "-p", str(parallelism))

    # Each of the first two windows has a tenth of the rows.
    advance([1] * 2_000 + [MINUTE_MS + 1] * 2_000 + [5 * MINUTE_MS + 1] * 16_000)
    before = stored_rows(root)
    rescale(3)
    advance([1] * 1_000)
    rescale(2)
    advance([HOUR_MS + MINUTE_MS] * 1_000)
    cluster.kill("tm0")
    cluster.start("tm0")
    advance([MINUTE_MS + 1] * 1_000)
    rescale(1)
    advance([HOUR_MS + 2 * MINUTE_MS] * 1_000)
    assert_same_bases(before, stored_rows(root))

    rescale(3)
    advance([3 * HOUR_MS] * 1_000)


def test_batch_operators_continue_their_logs_after_kills(binary: str, directory: str) -> None:
    root = Path(directory)
    row_count = 40_000
    add_rows(root, {key: key for key in range(row_count)})

    def start(parallelism: int, rate: int) -> subprocess.Popen[bytes]:
        (root / "job.sql").write_text(TABLES.format(root=root, interval="500 ms", option=f"'source.max-rows-per-second' = '{rate}'") + BATCH_QUERIES)
        options = [f"--set=execution.checkpointing.dir={root}/checkpoints", "--set=taskmanager.memory.managed.size=1m"]
        if (root / "checkpoints").exists():
            options += ["--from-checkpoint", f"{root}/checkpoints"]
        return subprocess.Popen([binary, "sql", "-f", root / "job.sql", "-p", str(parallelism), *options])

    def run_until_buffered(parallelism: int, count: int) -> None:
        with start(parallelism, 500) as job:
            try:
                until("the rows are buffered", lambda: sum(rows for name, rows in stored_rows(root).items() if name.startswith("sort#")) >= count, TIMEOUT_S)
            finally:
                job.kill()

    run_until_buffered(2, 3_000)
    before = stored_rows(root)
    run_until_buffered(3, 4_500)
    run_until_buffered(1, 6_000)
    assert_same_bases(before, stored_rows(root))

    assert start(2, 1_000_000).wait() == 0
    for name in ["join", "broadcast", "over", "sort"]:
        assert output(root, name) == list(range(row_count)), name
