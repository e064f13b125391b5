"""Operates a job with the documented commands. Like a user, it repeats a command only if a kill has interrupted it."""

import contextlib
import json
import re
import subprocess
import uuid
from collections import Counter
from collections.abc import Callable, Iterator

from harness.job_histories.chains import VIEW
from harness.job_histories.cluster import Cluster
from harness.job_histories.history import HistoryError

ENDED_STATES = ("FINISHED", "CANCELED", "FAILED")
USAGE_EXIT_CODE = 2
# After a kill, the leader takes this long to cancel a refresh job that its table no longer references.
UNREFERENCED_JOB_GRACE_S = 180


class Rejected(HistoryError):
    def __init__(self, reason: str) -> None:
        super().__init__("command rejected", reason)


def error_of(result: subprocess.CompletedProcess[str]) -> str:
    return " ".join(line for line in result.stderr.splitlines() if not line.lstrip().startswith("WARN"))


def output_of(result: subprocess.CompletedProcess[str]) -> dict:
    if result.returncode == USAGE_EXIT_CODE:
        raise Rejected(f"`{result.args[0]}`: {error_of(result)}")
    if result.returncode:
        raise HistoryError(f"`{result.args[0]}` failed", error_of(result))
    return json.loads(result.stdout.splitlines()[-1]) if result.stdout else {}


def is_awaiting_confirmation(details: dict) -> bool:
    return (details.get("backfill") or {}).get("phase") == "WAITING"


def sink_actions(response: dict) -> dict[str, str]:
    return {sink["sink"].rpartition(".")[2].strip("`"): sink["action"] for sink in response.get("sinks", [])}


class InsertJob:
    def __init__(self, cluster: Cluster, parallelism: int, may_need_confirmation: Callable[[], bool] = lambda: False) -> None:
        self.cluster = cluster
        self.parallelism = parallelism
        # Whether the history explains why a backfill waits.
        self.may_need_confirmation = may_need_confirmation
        self.counts: Counter[str] = Counter()
        self.id = ""
        self.savepoint: str | None = None

    def details(self) -> dict:
        return self.cluster.get(f"/v1/streamkeeper/jobs/{self.id}")

    def live_details(self) -> dict:
        details = self.details()
        if details["state"] in ENDED_STATES:
            raise HistoryError("job ended", f"{details['state']}: {details['error']}")
        return details

    def has_ended(self) -> bool:
        return self.details()["state"] in ENDED_STATES

    def other_live_jobs(self) -> dict[str, str]:
        """Returns their names by id."""
        jobs = self.cluster.get("/v1/streamkeeper/jobs")["jobs"]
        return {job["jobid"]: job["name"] for job in jobs if job["jobid"] != self.id and job["state"] not in ENDED_STATES}

    def has_checkpoint(self) -> bool:
        details = self.details()
        return details["state"] not in ENDED_STATES and bool(details["checkpoints"]["retained"])

    def await_checkpoint(self) -> None:
        """Triggers a checkpoint. A short interval would instead cost the more, the slower the machine is."""
        required_counts = []

        def has_completed() -> bool:
            details = self.live_details()
            checkpoints = details["checkpoints"]
            # A checkpoint that has already begun may not cover the latest input.
            required_counts.append(checkpoints["completed"] + 1 + bool(checkpoints["in_progress"]))
            if checkpoints["completed"] >= min(required_counts):
                return True
            if details["state"] == "RUNNING" and not checkpoints["in_progress"]:
                self.cluster.try_request(f"/jobs/{self.id}/checkpoints", "POST")
            return False

        self.cluster.wait("a checkpoint", has_completed)

    def attempt(self, *arguments: str, has_succeeded: Callable[[], bool] = lambda: False) -> subprocess.CompletedProcess[str]:
        self.cluster.await_leader()
        kill_count = self.cluster.kill_count
        result = self.cluster.run(*arguments)
        if not result.returncode or self.cluster.kill_count == kill_count:
            return result

        self.cluster.await_leader()
        # `has_succeeded` may follow a successor, so it must not be called again after it has returned true.
        if not has_succeeded():
            result = self.cluster.run(*arguments)
            if not result.returncode or not has_succeeded():
                return result
        return subprocess.CompletedProcess(arguments, 0, "", "")

    def follow_successor(self) -> bool:
        """Finds the job that an interrupted command has started in place of this ended one."""
        if not self.has_ended():
            return False

        successors = [job for job, name in self.other_live_jobs().items() if not name.endswith("(backfill)")]
        if successors:
            self.id = successors[0]
        return bool(successors)

    def start(self, script: str, *options: str) -> None:
        job_id = uuid.uuid4().hex
        output_of(self.attempt("run", "-d", "-f", script, "--job-id", job_id, "-p", str(self.parallelism), *options))
        self.id = job_id

    def take_savepoint(self) -> str:
        return output_of(self.attempt("savepoint", self.id))["location"]

    def situation(self) -> tuple | None:
        """What the verdict of an upgrade may depend on, apart from its script. None while that can change at any moment."""
        details = self.details()
        upgrade = details["upgrade"] or {}
        if upgrade.get("state") == "IN_PROGRESS":
            return None
        return self.cluster.kill_count, details["state"] in ENDED_STATES, bool(details["checkpoints"]["retained"]), upgrade.get("id")

    def request_upgrade(self, script: str, *options: str) -> dict:
        """A dry run precedes the command, and must agree with it."""
        arguments = ("upgrade", self.id, "-f", script)
        self.cluster.await_leader()
        situation = self.situation()
        dry_run = self.cluster.run(*arguments, "--dry-run", *(option for option in options if option != "-d"))
        # A dry run creates no external table, so it rejects a script that needs one.
        is_comparable = situation is not None and situation == self.situation() and not self.lacks_catalog_table(script)
        kill_count = self.cluster.kill_count

        result = self.attempt(*arguments, *options, has_succeeded=self.follow_successor)
        if result.returncode and "-d" not in options and self.awaits_confirmation():
            # No dry run can predict this.
            result = subprocess.CompletedProcess(arguments, 0, "", "")
        if is_comparable and self.cluster.kill_count == kill_count:
            self.compare_dry_run(dry_run, result, is_detached="-d" in options)

        response = output_of(result)
        self.id = response.get("jobid", self.id)
        return response

    def lacks_catalog_table(self, script: str) -> bool:
        directory = self.cluster.context.directory
        tables = re.findall(r"CREATE TABLE IF NOT EXISTS lake\.db\.(\w+)", (directory / script).read_text())
        return not all((directory / "lake/db" / table).exists() for table in tables)

    def compare_dry_run(self, dry_run: subprocess.CompletedProcess[str], result: subprocess.CompletedProcess[str], is_detached: bool) -> None:
        self.counts["dry runs compared"] += 1
        # An attached command also reports that the accepted version has failed.
        is_accepted = not result.returncode or (not is_detached and result.returncode != USAGE_EXIT_CODE)
        if dry_run.returncode != (0 if is_accepted else result.returncode):
            raise HistoryError("dry run differs", f"exit code {dry_run.returncode} instead of {result.returncode}: {error_of(dry_run) or error_of(result)}")

        if is_detached and is_accepted:
            predicted, actual = sink_actions(output_of(dry_run)), sink_actions(output_of(result))
            if predicted != actual:
                raise HistoryError("dry run differs", f"{predicted} instead of {actual}")

    def awaits_confirmation(self) -> bool:
        return is_awaiting_confirmation(self.details())

    def end_wait(self, decision: str) -> None:
        output_of(self.attempt("upgrade", self.id, decision, has_succeeded=lambda: not self.awaits_confirmation()))

    def confirm(self, details: dict) -> None:
        if not self.may_need_confirmation():
            raise HistoryError("needless wait for a confirmation", details["backfill"])
        self.counts["confirmations"] += 1
        self.end_wait("--confirm")

    def await_upgrade(self, confirms: bool = True) -> dict:
        """Returns the final status of the latest upgrade. Without `confirms`, it also returns if the backfill waits."""
        def outcome() -> dict | None:
            details = self.details()
            status = details["upgrade"] or {"state": "NONE"}
            if is_awaiting_confirmation(details):
                if not confirms:
                    return status
                self.confirm(details)
                return None
            if status["state"] != "IN_PROGRESS" and details.get("backfill"):
                # The backfill of an ended job continues as a new job.
                self.id = details["backfill"]["jobid"]
            return None if status["state"] == "IN_PROGRESS" else status

        status = self.cluster.wait("an upgrade", outcome)
        self.cluster.note(f"  {status}")
        return status

    def upgrade(self, script: str, *options: str) -> list[str]:
        """Returns the sinks that were backfilled."""
        old_id = self.id
        response = self.request_upgrade(script, *options)
        if self.id == old_id and ("-d" in options or self.awaits_confirmation()):
            status = self.await_upgrade()
            if status["state"] != "COMPLETED" and not response.get("already"):
                raise HistoryError("upgrade failed", status)
        return [sink for sink, action in sink_actions(response).items() if action == "BACKFILL"]

    def change(self, script: str, *options: str) -> list[str]:
        """Upgrades to a query that may have other columns."""
        return self.upgrade(script, *options)

    def rescale(self, parallelism: int) -> None:
        self.parallelism = parallelism
        output_of(self.attempt("rescale", self.id, "-d", "-p", str(parallelism)))
        self.cluster.wait("a rescale", lambda: self.live_details()["parallelism"] == parallelism)

    def cancel(self) -> None:
        output_of(self.attempt("cancel", self.id, has_succeeded=self.has_ended))

    def rerun(self, *flags: str) -> None:
        result = self.attempt("rerun", self.id, *flags, has_succeeded=self.follow_successor)
        self.id = output_of(result).get("jobid", self.id)

    def stop(self) -> None:
        self.savepoint = output_of(self.attempt("stop", self.id, has_succeeded=self.has_ended)).get("location")
        self.cluster.wait("the job's end", self.has_ended)
        if not self.savepoint and self.details()["state"] == "FINISHED":
            # The kill has cut off the command's output.
            savepoints = self.cluster.context.directory.glob(f"**/savepoint-{self.id[:6]}-*/_metadata*")
            self.savepoint = str(max(savepoints, key=lambda path: path.stat().st_mtime).parent)

    def resume(self, script: str) -> None:
        """Continues after `stop`, which leaves no savepoint if the job never had a checkpoint."""
        if self.savepoint:
            self.start(script, "--from-savepoint", self.savepoint)
        else:
            self.upgrade(script)


class TableJob(InsertJob):
    """The job of the materialized table `sink`."""

    definition: tuple[str, ...] = ()
    switch_check: Callable[[], None] | None = None

    def other_live_jobs(self) -> dict[str, str]:
        """Omits the jobs of the dependent tables, and the shared reader."""
        table_jobs = self.table_jobs().values()
        return {job: name for job, name in super().other_live_jobs().items()
                if job not in table_jobs and (not name.startswith("shared reader") or name.endswith("(backfill)"))}

    def table_jobs(self) -> dict[str, str]:
        return {table["name"]: table["jobid"] for table in self.cluster.get("/v1/streamkeeper/tables")["tables"]}

    def execute(self, *arguments: str) -> None:
        command = ("run", "-d", "-p", str(self.parallelism), *arguments)
        kill_count = self.cluster.kill_count
        result = self.attempt(*command)
        if result.returncode and self.cluster.kill_count != kill_count and "was modified concurrently" in result.stderr:
            # The interrupted attempt has taken effect, and its takeover has met the repetition.
            result = self.attempt(*command)
        output_of(result)

        def is_only_job() -> bool:
            self.id = self.table_jobs()["sink"]
            if is_awaiting_confirmation(details := self.details()):
                self.confirm(details)
            if self.switch_check:
                self.switch_check()
            return not self.other_live_jobs() and self.id == self.table_jobs()["sink"]

        self.cluster.wait("the table's new job", is_only_job, grace_s=UNREFERENCED_JOB_GRACE_S)

    @contextlib.contextmanager
    def watching_switch(self, check: Callable[[], None]) -> Iterator[None]:
        """Repeats the check while the enclosed commands replace the job."""
        self.switch_check = check
        yield
        self.switch_check = None

    def await_checkpoint(self) -> None:
        # An idle materialized table takes no checkpoints.
        self.cluster.wait("the job's start", lambda: self.live_details()["state"] == "RUNNING")
        self.cluster.pause(1)

    def start(self, script: str, *options: str) -> None:
        self.change(script)

    def change(self, script: str, *options: str) -> list[str]:
        statements = (self.cluster.context.directory / script).read_text().split(";\n")
        definition = tuple(statement for statement in statements if re.match(rf"CREATE [A-Z ]+ (sink|{VIEW}) ", statement))
        if definition == self.definition:
            # Unlike an unchanged CREATE, this applies the new options of the sources.
            declarations = statements[:statements.index(definition[-1])]
            self.execute("-e", ";\n".join([*declarations, "ALTER MATERIALIZED TABLE sink RESUME"]))
        else:
            self.execute("-f", script, *(option for option in options if option == "--reread"))
        self.definition = definition
        return []

    def upgrade(self, script: str, *options: str) -> list[str]:
        return self.change(script, *options)

    def rerun(self, *flags: str) -> None:
        assert not flags, "RESUME has no flags"
        self.execute("-e", "ALTER MATERIALIZED TABLE sink RESUME")

    def stop(self) -> None:
        self.execute("-e", "ALTER MATERIALIZED TABLE sink SUSPEND")

    def resume(self, script: str) -> None:
        self.change(script)
