"""The checkpoints that each release took of many query shapes resume in this build, at another parallelism.

A release's `plans.tar.xz` holds, for each query of `plans.tsv`, a checkpoint after the first part of the input and the
changes printed until then. All changes must add up to SQLite's result after the second part.
"""

import shutil
import tarfile
from pathlib import Path

import pytest

from harness.checks import check, expect_that
from harness.jobs.resumable_jobs import NORMALIZE, PRINT_SINK, ResumableJob, source_tables, write_input
from harness.paths import ROOT
from harness.releases import LATEST_PLAN_VERSION

RELEASED = ROOT / "crates/streamkeeper/tests/released"
TTL = "SET 'table.exec.state.ttl' = '9000 d';"
NO_RULES = "SET 'table.optimizer.disabled-rules' = 'all';"


def queries(directory):
    return [line.split("\t") for line in (directory / "plans.tsv").read_text().splitlines()]


@pytest.mark.parametrize("archive", sorted(RELEASED.glob("*/plans.tar.xz")), ids=lambda path: path.parent.name)
def test_checkpoints_of_a_release_resume(parameters, directory, archive):
    args = parameters(stride=(11, 1))
    directory = Path(directory)
    shutil.unpack_archive(archive, directory)
    database = write_input(directory, parts=2)
    for name, query in queries(directory)[args.seed % args.stride :: args.stride]:
        job = ResumableJob(args.binary, directory, name)
        script = (directory / f"{name}.sql").read_text()
        check(job.run_to_rows(script, database.execute(query), "-p", "3"), f"{name}: {job.log.read_text()}")


@pytest.mark.nightly
@pytest.mark.parametrize(("release", "released_version"), [("85261683", 2), ("d1178fa1", 3), ("81e1a608", 4), ("80decfba", 5)])
def test_jobs_move_to_the_newest_plan_version(binary, directory, release, released_version):
    directory = Path(directory)
    shutil.unpack_archive(RELEASED / release / "plans.tar.xz", directory)
    database = write_input(directory, parts=2)
    for name, query in queries(directory):
        job = ResumableJob(binary, directory, name)
        script = f"SET 'table.plan.version' = '{LATEST_PLAN_VERSION}';" + (directory / f"{name}.sql").read_text()
        has_resumed = job.run_to_rows(script, database.execute(query), "-p", "2")
        # The optimizer's rules give some queries other joins, which must not start without their state.
        if released_version < 3 and not has_resumed and "state of operators that this job does not have: Join" in job.log.read_text():
            has_resumed = job.run_to_rows(NO_RULES + script, database.execute(query), "-p", "2")
        expect_that(f"{name}: {job.log.read_text()}", has_resumed)


@pytest.mark.manual
def test_write_the_checkpoints_of_a_release(parameters, directory):
    args = parameters(release="")
    if not args.release:
        pytest.skip("name the release with --param release=COMMIT")
    directory = Path(directory)
    shutil.copy(RELEASED / "plans.tsv", directory)
    database = write_input(directory, parts=1)
    for index, (name, query) in enumerate(queries(directory)):
        settings = TTL + NORMALIZE if index % 2 else ""
        script = f"{settings}\n{source_tables()}{PRINT_SINK}\nINSERT INTO sink {query};\n"
        (directory / f"{name}.sql").write_text(script)
        job = ResumableJob(args.binary, directory, name)
        check(job.run_to_rows(script, database.execute(query), "-p", "2"), f"{name}: {job.log.read_text()}")
        job.log.unlink()

    (RELEASED / args.release).mkdir(exist_ok=True)
    with tarfile.open(RELEASED / args.release / "plans.tar.xz", "w:xz") as archive:
        archive.add(directory, ".")
