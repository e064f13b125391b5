"""A cluster: its jobs, and queries that run there."""

from __future__ import annotations

import getpass
import json
import os
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from ._frames import Tables
from ._parameters import Parameters, Params, dialect_arguments, take_keyword
from ._process import Process, run
from ._result import Result

if TYPE_CHECKING:
    from collections.abc import Mapping


@dataclass(frozen=True)
class Job:
    """A job of a cluster, as it was when it was asked for."""

    id: str
    name: str
    state: str
    started: datetime | None
    _cluster: Cluster = field(repr=False, compare=False)

    def refresh(self) -> Job:
        """The job as it is now."""
        return self._cluster.job(self.id)

    def cancel(self) -> None:
        """Ends it, without a savepoint."""
        self._cluster.command("cancel", self.id)


class Cluster:
    """A cluster that somebody has logged in to. See `connect`."""

    def __init__(self, address: str, login: str | None, config: Mapping[str, str], directory: str | None) -> None:
        self.address = address
        # Not an argument of the command, where everybody on this machine could read it.
        self._environment = {} if login is None else {"STREAMKEEPER_LOGIN": login}
        self._settings = [part for key, value in config.items() for part in ("--set", f"{key}={value}")]
        self._directory = directory

    def __repr__(self) -> str:
        return f"Cluster({self.address!r})"

    def command(self, name: str, *arguments: str) -> str:
        """What a command of `streamkeeper` prints for this cluster: `c.command("info", job.id)`."""
        return run([name, *arguments, "-m", self.address, *self._settings], self._environment)

    def sql(self, text: str, params: Params | None = None, /, **tables: object) -> Result:
        """Runs statements on the cluster, and gives the rows of a query: iterate over it to follow one that never ends.

        Parameters, tables and the dialect are passed as in `sk.sql`. The cluster's hosts must be able to read the tables' files:
        see `directory` of `connect`.
        """
        parameters = Parameters(take_keyword(text, params, tables))
        dialect = dialect_arguments(tables)
        frames = Tables(tables, text, self._directory)
        arguments = ["sql", "-m", self.address, "--format", "arrow", "--end-with-stdin", *self._settings, *dialect]
        return Result(Process([*arguments, *frames.arguments, *parameters.arguments, "--execute", text], self._environment), frames, parameters)

    def run(self, script: str | os.PathLike[str], *, start_over: bool = False) -> list[Job]:
        """Submits the jobs of a script, which go on without this interpreter: a file, or statements.

        With `start_over`, a job starts without state although an ended job of its name can be resumed, and repeats that job's output.
        """
        is_file = isinstance(script, os.PathLike) or (";" not in script and os.path.exists(script))
        options = ["--detached", "--json", "--python-remedies", *(["--start-over"] if start_over else [])]
        told = self.command("run", *options, "--file" if is_file else "--execute", os.fspath(script))
        results = [json.loads(line) for line in told.splitlines() if line.startswith("{")]
        return [self.job(result["jobid"]) for result in results if "jobid" in result]

    def jobs(self) -> list[Job]:
        """All jobs that the cluster knows; those that run come first."""
        listed = json.loads(self.command("list", "--json"))["jobs"]
        return [self._job(job["jid"], job["name"], job["state"], job["start-time"]) for job in listed]

    def job(self, job: str) -> Job:
        """A job by its id, or by the first digits of it."""
        told = json.loads(self.command("info", job, "--json"))
        return self._job(told["jobid"], told["name"], told["state"], told["started_ms"])

    def _job(self, job: str, name: str, state: str, started_ms: int) -> Job:
        started = datetime.fromtimestamp(started_ms / 1000, UTC) if started_ms and started_ms > 0 else None
        return Job(job, name, state, started, self)


def connect(
    address: str = "localhost:8081",
    *,
    user: str | None = None,
    password: str | None = None,
    token: str | None = None,
    config: Mapping[str, str] | None = None,
    directory: str | None = None,
) -> Cluster:
    """The cluster whose JobManager is at `address`.

    A password that is not given is asked for. `config` has keys as in streamkeeper.yaml, such as those of TLS. Tables of this interpreter are
    written below `directory`, which all hosts have to see under the same path; that is not needed if the cluster is this machine.
    """
    login = token
    if user is not None:
        login = f"{user}:{getpass.getpass(f'Password of {user}: ') if password is None else password}"
    cluster = Cluster(address, login, config or {}, directory)
    cluster.jobs()  # A wrong address or password is told here.
    return cluster
