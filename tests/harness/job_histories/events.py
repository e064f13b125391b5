"""Applies the events of a history. Each ends with a job that runs the workload's latest version, or is about to."""

import math
import random
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import replace

from harness.job_histories.commands import Rejected
from harness.job_histories.history import Hazard, HistoryError
from harness.job_histories.inputs import UNDECODABLE, BadValue, Input
from harness.job_histories.ledgers import LEDGER
from harness.job_histories.verdicts import Verdict, change_verdict, volatile_sinks
from harness.job_histories.versions import CHANGE_WEIGHTS, CHECKED_TABLE, MIN_BAD_VALUE, Version, VersionGenerator
from harness.job_histories.workload import Workload
from harness.pipelines.histories import SourceRow
from harness.pipelines.pipeline import SourceKind

# The fractions of the source histories that are written before the job starts, and before the last event has ended.
INITIAL_PROGRESS = 0.25
FINAL_PROGRESS = 0.92
# A query with fewer rows, or a bad value that causes no error, is drawn again.
MIN_RESULT_ROWS = 2
MAX_DRAWS = 12
MAX_PARALLELISM = 3
FIRST_MALFORMED_ID = 50
# The rounds of a ledger that precede the first event, so that it has a past.
INITIAL_LEDGER_ROUNDS = 2


class Events:
    def __init__(self, workload: Workload, change_kinds: list[str]) -> None:
        self.workload = workload
        self.history = workload.history
        self.cluster = workload.cluster
        self.job = workload.job
        self.is_materialized = workload.output.is_materialized
        self.change_kinds = [kind for kind in change_kinds if not (self.is_materialized and kind.endswith("_insert"))]
        self.rng = random.Random(f"first version {self.history.seed}")
        self.number = 0
        self.needless_backfills: list[str] = []
        self.counts: Counter[str] = self.job.counts

    def run(self) -> None:
        workload = self.workload
        workload.release_changes(INITIAL_PROGRESS)
        workload.flush_changes()
        workload.version = self.draw_version(["first"])[1]
        if not self.is_materialized and self.rng.random() < 0.15:
            workload.version = self.draw_version(["add_insert"])[1]
        self.start()

        for event in self.history.events:
            if event.is_verified_first:
                workload.verify()

            self.number += 1
            self.rng = random.Random(event.seed)
            self.count(f"event {event.kind}")
            self.counts["kills"] += bool(event.kill)
            self.cluster.schedule_kill(event.kill)
            getattr(self, event.kind)()

            # The next event draws from the same rows, however long this one has taken.
            workload.flush_changes()
            if self.cluster.pending_kill:
                self.cluster.pause(self.rng.random())
                self.cluster.kill_now()

        workload.release_changes(1)
        workload.verify_end()
        if self.needless_backfills:
            raise HistoryError("needless backfill", self.needless_backfills)

    def start(self) -> None:
        workload = self.workload
        if chain := self.history.chain:
            self.count(f"chain of {1 + len(chain.dependents)} materialized tables{' over a view' * chain.has_view}")
        if workload.ledger:
            self.count(f"ledger {self.history.ledger}")
            workload.ledger.advance(workload.version.label)
            if workload.ledger.needs_one_reader:
                self.job.parallelism = 1

        self.job.start(workload.script(workload.version))
        if workload.ledger:
            workload.settle()
            while workload.ledger.round < INITIAL_LEDGER_ROUNDS:
                workload.extend_ledger()

    def count(self, what: str) -> None:
        self.counts[what] += 1
        self.cluster.note(what)

    def release_changes(self) -> None:
        """Lets the sources change for the rest of the event. Draws that depend on their rows must precede this."""
        self.workload.release_changes(INITIAL_PROGRESS + (FINAL_PROGRESS - INITIAL_PROGRESS) * self.number / len(self.history.events))

    def idle(self, *durations_s: float) -> None:
        for _ in range(round(self.rng.choice(durations_s) / 0.25)):
            self.cluster.pause(0.25)

    def draw_version(self, kinds: list[str], excluded: Collection[str] = ()) -> tuple[str, Version]:
        """Returns a kind of change and its result, preferably one with several rows in each sink."""
        workload = self.workload
        kinds = [kind for kind in kinds if kind not in excluded] or ["expression"]
        drawn = ("respell", workload.version)
        for kind in self.rng.choices(kinds, [CHANGE_WEIGHTS.get(kind, 1) for kind in kinds], k=MAX_DRAWS):
            version = getattr(VersionGenerator(self.rng, self.history.tables, workload.version), kind)()
            if version != workload.version:
                drawn = (kind, version)
                if all(len(expected.rows) >= MIN_RESULT_ROWS for expected in workload.expectations(version, workload.tables()).values()):
                    break
        return drawn

    def upgrade_options(self) -> list[str]:
        # A waiting client polls, which costs more CPU time than the upgrade.
        options = ["-d"] if self.rng.random() < 0.9 else []
        if self.rng.random() < 0.1:
            options += ["-p", str(self.rng.randint(1, MAX_PARALLELISM))]
        return options

    def allow_rereading(self) -> None:
        for text in self.workload.malformed_records:
            self.workload.malformed_records[text] += 1

    def reread_options(self, version: Version, protected_sink: str | None = None) -> list[str]:
        """Backfills the sinks of the random queries, and not the ledger."""
        return [option for name in version.queries if name != protected_sink for option in ("--reread", name)]

    def verdict(self, version: Version) -> Verdict:
        """Whether the job must accept a change from the latest version to this one."""
        workload = self.workload
        tables = workload.tables()
        altered_sinks = []
        if volatile_sinks([workload.version, version], tables):
            old, new = (workload.expectations(each, tables) for each in (workload.version, version))
            altered_sinks = [name for name in old.keys() & new.keys() if workload.version.queries[name] != version.queries[name] and old[name] != new[name]]
        return change_verdict(workload.version, version, tables, altered_sinks)

    def expect_rejection(self, what: str, command: Callable[[], object]) -> None:
        """The command must fail, and alter neither a row nor a job. `Workload.settle` must precede this."""
        jobs = (self.job.id, self.job.other_live_jobs())
        with self.workload.preserving_rows():
            try:
                command()
                is_rejected = False
            except Rejected:
                is_rejected = True

        if not is_rejected:
            raise HistoryError("missing rejection", what)
        if jobs != (self.job.id, self.job.other_live_jobs()):
            raise HistoryError("rejected command had an effect", f"{what}: {self.job.other_live_jobs()}")
        self.count(f"rejected: {what}")

    def deploy(self, command: Callable[..., object], script: str, verdict: Verdict, *options: str, protected_sink: str | None = None) -> object:
        """Runs the command, and repeats it with `--reread` if it is rightly rejected. Returns the first result, if there is one."""
        has_state = self.job.has_checkpoint()
        try:
            result = command(script, *options)
        except Rejected:
            if verdict is Verdict.ACCEPT:
                raise
            self.count("changes that needed --reread")
            self.allow_rereading()
            command(script, *options, *self.reread_options(self.workload.version, protected_sink))
            return None

        if verdict is Verdict.REJECT and has_state:
            raise HistoryError("missing rejection", f"{script} changes an irreproducible query")
        return result

    def apply_change(self, kind: str, version: Version, protected_sink: str | None = None) -> None:
        previous = self.workload.version
        verdict = self.verdict(version)
        script = self.workload.script(version)
        self.count(f"change {kind}")
        self.counts["changes"] += 1
        self.allow_rereading()

        had_state = self.job.has_checkpoint()
        backfilled = self.deploy(self.job.change, script, verdict, *self.upgrade_options(), protected_sink=protected_sink) or []

        unaffected = [name for name in backfilled if kind == "respell" or version.queries.get(name) == previous.queries.get(name)]
        if unaffected and kind not in ("respell", "add_insert") and LEDGER not in unaffected:
            # The state that two INSERTs share changes its shape when one of them leaves.
            self.count("unchanged INSERTs backfilled with a changed one")
        elif had_state:
            self.needless_backfills += [f"{name} in {script}" for name in unaffected]

    def upgrade(self, **changes: object) -> None:
        """Upgrades to the same queries, with the current passwords."""
        version = replace(self.workload.version, **changes)
        verdict = self.verdict(version)
        self.deploy(self.job.upgrade, self.workload.script(version), verdict, *self.upgrade_options())

    def change(self) -> None:
        workload = self.workload
        kind, version = self.draw_version(self.change_kinds)
        if self.verdict(version) is Verdict.REJECT:
            self.change_irreproducible_query(version)
        elif self.history.chain and not self.cluster.pending_kill:
            workload.verify()
            self.release_changes()
            with self.job.watching_switch(workload.check_chain):
                self.apply_change(kind, version)
        else:
            self.release_changes()
            self.apply_change(kind, version)

    def change_irreproducible_query(self, version: Version) -> None:
        self.workload.settle()
        script = self.workload.script(version)
        self.expect_rejection("a change of an irreproducible query", lambda: self.job.change(script, "-d"))

        self.release_changes()
        self.allow_rereading()
        self.job.change(script, *self.upgrade_options(), *self.reread_options(version))

    def interrupted_change(self) -> None:
        """Issues another command during a backfill. That races with the takeover, so either version may result."""
        workload = self.workload
        previous = workload.version
        # An abandoned version must leave the sinks' definitions as they are.
        kind, version = self.draw_version(self.change_kinds, excluded=["add_column", "add_insert"])
        _, successor = self.draw_version(self.change_kinds)
        self.release_changes()

        self.cluster.note(f"change {kind}")
        self.allow_rereading()
        verdict = self.verdict(version)
        # The running version is unknown when the second command arrives.
        is_reproducible = verdict is self.verdict(successor) is Verdict.ACCEPT and not volatile_sinks([previous, version, successor], workload.tables())
        later_verdict = Verdict.ACCEPT if is_reproducible else Verdict.EITHER
        script = workload.script(version)
        request = self.deploy(self.job.request_upgrade, script, verdict, "-d") or {}
        self.idle(0, 0, 0.5, 1, 2)

        interruption = self.rng.choice(["upgrade --cancel", "upgrade", "revert", "rescale", "cancel"])
        self.count(f"interruption {interruption}")
        match interruption:
            case "upgrade --cancel":
                # The command fails if it is too late.
                self.job.attempt("upgrade", self.job.id, "--cancel")
                status = self.job.await_upgrade()
                if status["state"] != "COMPLETED" and not request.get("already"):
                    workload.script(previous)
            case "upgrade" | "revert":
                self.allow_rereading()
                script = workload.script(successor if interruption == "upgrade" else previous)
                try:
                    self.job.upgrade(script, "-d")
                except Rejected:
                    # A takeover cannot be superseded.
                    self.job.await_upgrade()
                    self.deploy(self.job.upgrade, script, later_verdict, "-d")
            case "rescale":
                self.rescale()
                self.job.await_upgrade()
            case "cancel":
                self.allow_rereading()
                self.job.cancel()
                self.deploy(self.job.upgrade, script, later_verdict, "-d")

    def rescale(self) -> None:
        self.release_changes()
        self.job.rescale(self.rng.choice([count for count in range(1, MAX_PARALLELISM + 1) if count != self.job.parallelism]))

    def stop(self) -> None:
        self.release_changes()
        self.job.stop()
        self.idle(0, 0.5)
        self.job.parallelism = self.rng.randint(1, MAX_PARALLELISM)
        self.job.resume(self.workload.script(self.workload.version))

    def cancel(self) -> None:
        self.release_changes()
        self.idle(0, 0.5)
        self.job.cancel()
        self.idle(0, 0.5)
        self.job.rerun()

    def password(self) -> None:
        workload = self.workload
        roles = ["writer"] if "password" in workload.sinks["sink"].options else []
        if any(each.is_postgres for each in workload.used_inputs(workload.version)):
            roles.append("reader")
        if not roles:
            self.change()
            return

        change = self.draw_version(self.change_kinds)
        self.release_changes()
        for role in self.rng.sample(roles, self.rng.randint(1, len(roles))):
            self.count(f"password of the {role}")
            workload.rotate_password(role)
        self.idle(0.5, 1, 3)

        job_id = self.job.id
        try:
            self.apply_password(change)
        except HistoryError:
            # A job fails if its password has never worked, and that can overtake the command.
            if self.job.id != job_id or "password authentication failed" not in (self.job.details()["error"] or ""):
                raise
            self.count("failures during a password change")
            self.upgrade()

    def apply_password(self, change: tuple[str, Version]) -> None:
        remedy = self.rng.choice(["upgrade", "upgrade", "change", "stop", "cancel"])
        if remedy == "change":
            self.apply_change(*change)
        elif remedy == "upgrade" or self.job.has_ended():
            self.upgrade()
        elif remedy == "stop":
            self.stop()
        else:
            self.job.cancel()
            self.upgrade()

    def outage(self) -> None:
        workload = self.workload
        kind, version = self.draw_version(self.change_kinds)
        verdict = self.verdict(version)
        self.release_changes()
        workload.proxy.begin_outage()
        self.idle(0.5, 2, 4)

        command = self.rng.choice(["none", "none", "stop", "cancel", "upgrade"])
        self.count(f"outage with command {command}")
        match command:
            case "stop":
                self.job.stop()
            case "cancel":
                self.job.cancel()
            case "upgrade":
                self.cluster.note(f"change {kind}")
                self.allow_rereading()
                self.deploy(self.job.request_upgrade, workload.script(version), verdict, "-d")
                self.idle(1, 3, 6)

        workload.proxy.end_outage()
        self.cluster.note("the outage has ended")
        match command:
            case "stop":
                self.job.resume(workload.script(workload.version))
            case "cancel":
                self.job.rerun()
            case "upgrade" if self.job.await_upgrade()["state"] != "COMPLETED":
                # A new version that cannot start is rolled back.
                self.allow_rereading()
                self.deploy(self.job.upgrade, workload.script(version), verdict, *self.upgrade_options())

    def await_failure(self) -> None:
        self.cluster.wait("the failure on a bad value", lambda: self.job.details()["state"] == "FAILED")
        self.cluster.note(f"the job has failed: {self.job.details()['error']}")

    def draw_bad_value(self) -> tuple[Input, BadValue] | None:
        """Returns a value that is certain to cause an error."""
        workload = self.workload
        candidates = [(each, BadValue(row_id, column, MIN_BAD_VALUE + 100 * self.number))
                      for each in workload.used_inputs(workload.version) if each.table.kind is not SourceKind.INSERT_ONLY
                      for row_id in each.valid_rows() for column in ("code", "fk", "v", "s")]
        self.rng.shuffle(candidates)
        for source, bad_value in candidates[:3 * MAX_DRAWS]:
            tables = [source.table_with(bad_value) if table is source.table else table for table in workload.tables()]
            if any(expected.bad_rows for expected in workload.expectations(workload.version, tables).values()):
                return source, bad_value
        return None

    def bad_value(self) -> None:
        workload = self.workload
        if self.history.hazard is Hazard.DECODING:
            self.undecodable_value()
            return

        for each in workload.inputs.values():
            each.correct_bad_value()
        change = self.draw_version(self.change_kinds)
        drawn = self.draw_bad_value()
        if not drawn:
            self.change()
            return

        source, bad_value = drawn
        has_dead_letters = workload.version.has_dead_letters
        self.count_bad_value(f"{bad_value} in {source.table.name}")
        source.write_bad_value(bad_value)
        if has_dead_letters:
            workload.verify()
            remedies = ["correction", "correction", "none", "change", "other policy"]
        else:
            self.await_failure()
            remedies = ["correction", "correction", "change"] + ([] if self.is_materialized else ["other policy"])
        if self.history.hazard.stage == "expression":
            remedies.append("TRY_CAST")

        self.release_changes()
        self.idle(0, 1)
        remedy = self.rng.choice(remedies)
        self.count(f"remedy {remedy}")
        match remedy:
            case "correction":
                source.correct_bad_value()
                if not has_dead_letters:
                    self.job.rerun()
            case "change":
                if not has_dead_letters:
                    source.correct_bad_value()
                self.apply_change(*change)
            case "other policy":
                if has_dead_letters:
                    source.correct_bad_value()
                self.upgrade(has_dead_letters=not has_dead_letters)
            case "TRY_CAST":
                self.upgrade(cast="TRY_CAST")

    def count_bad_value(self, description: str) -> None:
        self.count(f"bad value for {self.history.hazard.name}, {'dead letters' if self.workload.version.has_dead_letters else 'fail'}")
        self.cluster.note(description)
        self.workload.has_had_bad_value = True

    def undecodable_value(self) -> None:
        source = self.workload.inputs[CHECKED_TABLE]
        if source.is_postgres:
            self.undecodable_column(source)
        else:
            self.malformed_record(source)

    def undecodable_column(self, source: Input) -> None:
        workload = self.workload
        rows = source.valid_rows()

        def results(value: BadValue) -> object:
            return workload.expectations(workload.version, [source.table_with(value) if table is source.table else table for table in workload.tables()])

        # The source need not decode a column that does not affect the result.
        row_id = next((key for key, row in rows.items() if results(BadValue(key, "v", row.v)) != results(BadValue(key, "v", row.v + 5))), None)
        if row_id is None:
            self.change()
            return

        letter_count = len(workload.letters())
        self.count_bad_value(f"NaN in row {row_id}")
        source.write_bad_value(BadValue(row_id, "v", UNDECODABLE))
        if workload.version.has_dead_letters:
            self.cluster.wait("a dead letter", lambda: self.job.live_details() and len(workload.letters()) > letter_count)
            # Each further update of the row is another bad record.
            workload.malformed_records["NaN"] = math.inf
        else:
            self.await_failure()

        self.release_changes()
        self.idle(0, 1)
        source.correct_bad_value()
        if not workload.version.has_dead_letters:
            self.job.rerun()

    def malformed_record(self, source: Input) -> None:
        workload = self.workload
        row = SourceRow(FIRST_MALFORMED_ID + self.number, FIRST_MALFORMED_ID + self.number, 1, 5, 2)
        self.count_bad_value(f"malformed insert of {row}")
        source.write_malformed(row)
        self.release_changes()

        if not workload.version.has_dead_letters:
            self.await_failure()
            # A record in a topic cannot be corrected.
            if source.is_file and (self.is_materialized or self.rng.random() < 0.7):
                source.correct_file()
                self.job.rerun()
                return
            self.upgrade(has_dead_letters=True)

        text = f'"id": {row.id}'
        workload.malformed_records[text] = len(workload.version.queries)
        if not source.is_file:
            # An upsert that is corrected within the timeout of deferred errors never becomes a dead letter.
            self.cluster.wait("a dead letter", lambda: self.job.live_details() and any(text in letter["row_data"] for letter in workload.letters()))
        source.write(None, row)
