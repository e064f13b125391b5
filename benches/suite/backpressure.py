"""Checkpoint, rescale and drain times of jobs with a slow operator and a backlog, beside Flink."""

from __future__ import annotations

import subprocess
import tempfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import TYPE_CHECKING

from . import markdown
from .engines import Flink, start_flink
from .results import DIFFERENT, SAME, Comparison, Part, Usage
from .settings import HERE, Settings, require

if TYPE_CHECKING:
    from harness.jobs.slow_jobs import Workload

CHECKPOINTS = 9
# Stands for a step that did not finish within the harness's timeout of a minute.
TIMED_OUT = -1.0
FLINK_CONFIGURATION = {
    "execution.checkpointing.unaligned.enabled": "true",
    "execution.checkpointing.unaligned.interruptible-timers.enabled": "true",
    "taskmanager.network.memory.buffer-debloat.enabled": "true",
    "jobmanager.scheduler": "adaptive",
    "jobmanager.adaptive-scheduler.executing.cooldown-after-rescaling": "0 s",
    "taskmanager.numberOfTaskSlots": "4",
    "table.exec.sink.require-on-conflict": "false",
    "rest.bind-address": "127.0.0.1",
    "jobmanager.bind-host": "127.0.0.1",
    "taskmanager.bind-host": "127.0.0.1",
}


def timed(step: Callable[[], float]) -> float:
    try:
        return round(step(), 2)
    except TimeoutError:
        return TIMED_OUT


def run_streamkeeper(settings: Settings, workload: Workload) -> tuple[Usage, str]:
    from harness.jobs.slow_jobs import PARALLELISM, ROWS, run_on_cluster

    with run_on_cluster(str(settings.binary), workload) as job:
        usage = Usage(
            checkpoint_s=timed(lambda: job.median_checkpoint_s(CHECKPOINTS)),
            rescale_s=timed(lambda: job.rescale(PARALLELISM + 1)),
            drain_s=timed(job.drain),
        )
        return usage, SAME if job.final_rows() == list(range(ROWS)) else DIFFERENT


def run_flink(flink: Flink, workload: Workload) -> Usage:
    from harness.jobs.slow_jobs import PARALLELISM, UDF_MS, RestJob, seconds_until
    from server import free_port

    port = free_port()
    keys = FLINK_CONFIGURATION | {
        "rest.bind-port": str(port),
        "parallelism.default": str(PARALLELISM),
        "execution.checkpointing.dir": f"file://{workload.directory}/checkpoints",
        "pipeline.global-job-parameters": f"directory:{workload.directory},millis:{UDF_MS}",
    }
    script = "".join(f"SET '{key}' = '{value}';\n" for key, value in keys.items())
    script += f"CREATE TEMPORARY FUNCTION slow AS 'SlowFunction';\n{workload.script()}"
    with ThreadPoolExecutor() as executor:
        run = executor.submit(flink.run, script)
        seconds_until("Flink's first slow row", lambda: run.done() or workload.has_started(), 300)
        if run.done():
            return run.result()

        job = RestJob(port)
        try:
            checkpoint_s = timed(lambda: job.median_checkpoint_s(CHECKPOINTS))
            return Usage(checkpoint_s=checkpoint_s, rescale_s=timed(lambda: job.rescale(PARALLELISM + 1)))
        finally:
            workload.speed_up()
            job.request(method="PATCH")


def measure(settings: Settings, report: Callable[[Comparison], None]) -> str:
    require("postgres")
    require("jdbc-jar")
    driver = max(require("pgjdbc").glob("postgres/postgresql-*.jar"))
    from harness.jobs.slow_jobs import JOBS, ROWS, Workload
    from harness.peers.connector_jars import downloaded
    from harness.servers.postgres import Postgres

    directory = settings.directory / "backpressure"
    home = settings.flink_home or require("flink") / "flink/pyflink"
    subprocess.run(["javac", "-proc:none", "-cp", home / "lib/*", "-d", directory, HERE / "SlowFunction.java"], check=True)
    with ExitStack() as stack:
        # PostgreSQL may run as another user, who cannot enter the suite's directory.
        postgres = Postgres(stack.enter_context(tempfile.TemporaryDirectory()))
        stack.callback(postgres.stop)
        postgres.start()
        flink = stack.enter_context(start_flink(settings, directory, driver, *downloaded("jdbc")))
        for job in JOBS:
            if settings.selects(job.description):
                ours, check = run_streamkeeper(settings, Workload(job, directory / job.name, postgres))
                theirs = run_flink(flink, Workload(job, directory / f"flink-{job.name}", postgres))
                report(Comparison(job.description, ROWS, ours, theirs, check))
        return flink.version


def describe(part: Part) -> list[str]:
    def seconds(value: float) -> str:
        if value == TIMED_OUT:
            return "over 60"
        return f"{value:.2f}" if value else markdown.MISSING

    def cells(row: Comparison) -> list[str]:
        flink = row.theirs or Usage()
        times = [row.ours.checkpoint_s, row.ours.rescale_s, row.ours.drain_s, flink.checkpoint_s, flink.rescale_s]
        return [row.query, *map(seconds, times), "exact" if row.check == SAME else "wrong"]

    header = ["job", "checkpoint s", "rescale s", "drain s", "Flink: checkpoint s", "rescale s", "our rows"]
    return [
        markdown.table(header, map(cells, part.comparisons)),
        markdown.bullets(
            f"A checkpoint's duration is the median of {CHECKPOINTS}, or of those that complete within a minute. The interval is 1 s.",
            "A rescale goes from parallelism 2 to 3, and lasts until all tasks run.",
            """A drain lasts from a TaskManager's SIGTERM until it has exited and all tasks run elsewhere. Flink has no counterpart: it
               restarts the job.""",
            f"""Streamkeeper runs with its defaults, three TaskManagers and a Python UDF. {part.other_engine} runs in one JVM with a Java UDF,
                unaligned checkpoints, interruptible timers, buffer debloating and the adaptive scheduler.""",
            *markdown.failures(part),
        ),
    ]
