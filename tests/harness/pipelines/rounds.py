"""Runs the pipelines of a range of seeds into one kind of sink, and reports those whose final rows are wrong."""

import contextlib
import random
import shutil
import time
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from harness.checks import check
from harness.pipelines.context import Context
from harness.pipelines.jobs import Job, JobError
from harness.pipelines.oracle import Row, difference, expected_rows, normalized
from harness.pipelines.pipeline import MAX_OPERATORS, Pipeline, draw_pipeline
from harness.pipelines.sinks import KafkaSink, Sink
from harness.pipelines.sources import Source, create_source
from harness.servers.postgres import Postgres

psycopg = pytest.importorskip("psycopg")

# A pipeline mostly waits. Each can use three replication slots and WAL senders.
CONCURRENT_PIPELINES = 6
# A query with fewer result rows is drawn again, a few times.
MIN_RESULT_ROWS = 2
MAX_DRAWS = 3
# A running job's sink is wrong once it has differed for both this many checkpoints and this long.
CONVERGENCE_CHECKPOINTS = 30
CONVERGENCE_TIMEOUT_S = 30


def follow_schedule(pipeline: Pipeline, sources: list[Source], job: Job) -> None:
    for source in sources:
        source.advance(pipeline.pauses[0])
    job.start(pipeline.parallelism)

    restore_parallelism = None
    for step in pipeline.schedule:
        for source in sources:
            source.advance(step.progress)
        if restore_parallelism:
            job.restore(restore_parallelism)

        if step.awaits_checkpoint:
            job.await_checkpoint()
        time.sleep(step.pause_s)

        restore_parallelism = step.restore_parallelism
        if restore_parallelism:
            job.kill()


def final_difference(sink: Sink, expected: Counter[Row]) -> str | None:
    """Compares the sink once its job has finished. A running job's sink must be right at two consecutive checkpoints."""
    def compare() -> str | None:
        return difference(expected, normalized(sink.rows()), sink.key_width, sink.allows_duplicate_keys)

    if sink.job.is_finished():
        return compare()

    sink.job.await_checkpoint()
    deadline = time.monotonic() + CONVERGENCE_TIMEOUT_S
    matches = mismatches = 0
    while matches < 2:
        sink.job.await_checkpoint()
        if problem := compare():
            matches = 0
            mismatches += 1
            if mismatches >= CONVERGENCE_CHECKPOINTS and time.monotonic() > deadline:
                return problem
        else:
            matches += 1
    return None


@dataclass(frozen=True)
class Round:
    binary: str
    directory: str
    postgres: Postgres
    sink_type: type[Sink]
    server: Any = None
    max_operators: int = MAX_OPERATORS
    settings: dict[str, str] = field(default_factory=dict)

    def check(self, seeds: str) -> None:
        """Fails unless all pipelines of the seeds `FIRST..END` are right."""
        numbers = range(*map(int, seeds.split("..")))
        with ThreadPoolExecutor(CONCURRENT_PIPELINES) as pool:
            failed = [seed for seed, problem in zip(numbers, pool.map(self.run, numbers), strict=True) if problem]
        check(not failed, f"{len(failed)} of {len(numbers)} pipelines failed, with the seeds {failed}")

    def draw(self, seed: int, database: Any) -> tuple[Pipeline, Counter[Row]]:
        def drawn(attempt: int, max_operators: int) -> tuple[Pipeline, Counter[Row]]:
            pipeline = draw_pipeline(seed, attempt, self.sink_type.unbounded_share, self.sink_type is KafkaSink, max_operators)
            return pipeline, expected_rows(database, pipeline)

        for attempt in range(MAX_DRAWS):
            pipeline, expected = drawn(attempt, MAX_OPERATORS)
            if len(expected) >= MIN_RESULT_ROWS:
                break
        if self.max_operators < MAX_OPERATORS:
            return drawn(attempt, self.max_operators)
        return pipeline, expected

    def run(self, seed: int) -> str | None:
        """Returns what is wrong with the seed's pipeline. In that case it prints a reproduction, and retains the files."""
        name = f"seed{seed}_{uuid.uuid4().hex[:6]}"
        directory = Path(self.directory, name)
        directory.mkdir()

        with contextlib.ExitStack() as cleanup:
            database = psycopg.connect(host="127.0.0.1", port=self.postgres.port, user="postgres", autocommit=True,
                                       client_encoding="UTF8", options="-c jit=off")
            cleanup.enter_context(database)
            pipeline, expected = self.draw(seed, database)
            context = Context(pipeline, name, random.Random(f"options {seed}"), self.binary, directory, cleanup, self.postgres, database, self.server)
            sources = [create_source(context, table) for table in pipeline.tables]
            sink = self.sink_type(context)
            sink.create()

            settings = [f"SET '{key}' = '{value}'" for key, value in (pipeline.settings | self.settings).items()]
            script = ";\n".join([*settings, *(source.declaration() for source in sources), *sink.declarations(), sink.insert()]) + ";\n"
            sink.job.script.write_text(script)
            try:
                follow_schedule(pipeline, sources, sink.job)
                problem = final_difference(sink, expected)
            except JobError as error:
                problem = str(error)

        if not problem:
            shutil.rmtree(directory)
            return None
        print(f"\nseed {seed}: {problem}\n"
              f"pytest {sink.test_file} -k {sink.label} --param seeds={seed}..{seed + 1}\n"
              f"{sink.job.script}, at parallelism {pipeline.parallelism}, with {pipeline.schedule or 'bounded input'}:\n{script}", flush=True)
        return problem
