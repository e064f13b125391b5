"""Operates a job with the documented commands. Like a user, it repeats a command only if a kill has interrupted it."""

import json
import subprocess
import uuid
from collections.abc import Callable

from harness.job_histories.cluster import Cluster
from harness.job_histories.history import HistoryError

ENDED_STATES = ("FINISHED", "CANCELED", "FAILED")
USAGE_EXIT_CODE = 2
# After a kill, the leader takes this long to cancel a refresh job that its table no longer references.
UNREFERENCED_JOB_GRACE_S = 180


class UpgradeRejected(HistoryError):
    def __init__(self, reason: str) -> None:
        super().__init__("upgrade rejected", reason)


def error_of(result: subprocess.CompletedProcess[str]) -> str:
    return " ".join(line for line in result.stderr.splitlines() if not line.lstrip().startswith("WARN"))


def output_of(result: subprocess.CompletedProcess[str]) -> dict:
    if result.returncode:
        raise HistoryError(f"`{result.args[0]}` failed", error_of(result))
    return json.loads(result.stdout.splitlines()[-1]) if result.stdout else {}


class InsertJob:
    def __init__(self, cluster: Cluster, parallelism: int) -> None:
        self.cluster = cluster
        self.parallelism = parallelism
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
        counts = []

        def has_completed() -> bool:
            details = self.live_details()
            checkpoints = details["checkpoints"]
            counts.append(checkpoints["completed"])
            if counts[-1] > min(counts):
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
        self.id = uuid.uuid4().hex
        output_of(self.attempt("run", "-d", "-f", script, "--job-id", self.id, "-p", str(self.parallelism), *options))

    def request_upgrade(self, script: str, *options: str) -> dict:
        result = self.attempt("upgrade", self.id, "-f", script, *options, has_succeeded=self.follow_successor)
        if result.returncode == USAGE_EXIT_CODE:
            raise UpgradeRejected(error_of(result))

        response = output_of(result)
        self.id = response.get("jobid", self.id)
        return response

    def await_upgrade(self) -> dict:
        """Returns the final status of the latest upgrade."""
        def outcome() -> dict | None:
            details = self.details()
            status = details["upgrade"] or {"state": "NONE"}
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
        if "-d" in options and self.id == old_id:
            status = self.await_upgrade()
            if status["state"] != "COMPLETED" and not response.get("already"):
                raise HistoryError("upgrade failed", status)
        return [sink["sink"].rpartition(".")[2].strip("`") for sink in response.get("sinks", []) if sink["action"] == "BACKFILL"]

    def change(self, script: str, *options: str) -> list[str]:
        """Upgrades to a query that may have other columns."""
        return self.upgrade(script, *options)

    def rescale(self, parallelism: int) -> None:
        self.parallelism = parallelism
        output_of(self.attempt("rescale", self.id, "-d", "-p", str(parallelism)))
        self.cluster.wait("a rescale", lambda: self.live_details()["parallelism"] == parallelism)

    def cancel(self) -> None:
        output_of(self.attempt("cancel", self.id, has_succeeded=self.has_ended))

    def rerun(self) -> None:
        self.id = output_of(self.attempt("rerun", self.id, has_succeeded=self.follow_successor)).get("jobid", self.id)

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

    definition = ""

    def other_live_jobs(self) -> dict[str, str]:
        return {job: name for job, name in super().other_live_jobs().items() if not name.startswith("shared reader") or name.endswith("(backfill)")}

    def table(self) -> dict:
        return self.cluster.get("/v1/streamkeeper/tables")["tables"][0]

    def execute(self, *arguments: str) -> None:
        command = ("run", "-d", "-p", str(self.parallelism), *arguments)
        kill_count = self.cluster.kill_count
        result = self.attempt(*command)
        if result.returncode and self.cluster.kill_count != kill_count and "was modified concurrently" in result.stderr:
            # The interrupted attempt has taken effect, and its takeover has met the repetition.
            result = self.attempt(*command)
        output_of(result)

        def is_only_job() -> bool:
            self.id = self.table()["jobid"]
            return not self.other_live_jobs()

        self.cluster.wait("the table's new job", is_only_job, grace_s=UNREFERENCED_JOB_GRACE_S)

    def await_checkpoint(self) -> None:
        # An idle materialized table takes no checkpoints.
        self.cluster.wait("the job's start", lambda: self.live_details()["state"] == "RUNNING")
        self.cluster.pause(1)

    def start(self, script: str, *options: str) -> None:
        self.change(script)

    def change(self, script: str, *options: str) -> list[str]:
        text = (self.cluster.context.directory / script).read_text()
        declarations, definition = text.split("CREATE OR ALTER")
        if definition == self.definition:
            # Unlike an unchanged CREATE, this applies the new options of the sources.
            self.execute("-e", f"{declarations}ALTER MATERIALIZED TABLE sink RESUME")
        else:
            self.execute("-f", script)
        self.definition = definition
        return []

    def upgrade(self, script: str, *options: str) -> list[str]:
        return self.change(script)

    def rerun(self) -> None:
        self.execute("-e", "ALTER MATERIALIZED TABLE sink RESUME")

    def stop(self) -> None:
        self.execute("-e", "ALTER MATERIALIZED TABLE sink SUSPEND")

    def resume(self, script: str) -> None:
        self.change(script)
