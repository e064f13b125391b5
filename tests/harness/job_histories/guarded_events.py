"""Applies the events in which a command could destroy rows: unrelated changes, restores and second writers."""

import contextlib
import json
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from harness.job_histories.commands import InsertJob, Rejected
from harness.job_histories.events import Events
from harness.job_histories.history import HistoryError
from harness.job_histories.inputs import Input
from harness.job_histories.ledgers import LEDGER, REDECLARATIONS
from harness.job_histories.outputs import draw_spelling, second_writer_statements
from harness.job_histories.verdicts import Verdict, volatile_sinks
from harness.job_histories.versions import Version
from harness.job_histories.workload import deletes_most_rows
from harness.pipelines.histories import FOREIGN_KEYS, VALUES, SourceRow

# No query returns these keys.
FOREIGN_WRITER_KEYS = range(-10**12, -10**12 + 4)
FIRST_MISTAKEN_ID = 60
MISTAKEN_ROWS = 3


class GuardedEvents(Events):
    def relabel(self) -> None:
        """Changes a constant column of the ledger."""
        workload = self.workload
        ledger = workload.ledger
        workload.settle()
        previous = workload.version
        script = workload.script(replace(previous, label=previous.label + 1))

        remedies = ["no flag", "no flag", "--from-now"]
        if ledger.needs_flag:
            self.expect_rejection("a change of the ledger", lambda: self.job.upgrade(script, "-d"))
            remedies = ["--from-now", "--reread", "--reread"]

        remedy = self.rng.choice(remedies)
        self.count(f"relabel with {remedy}")
        with workload.preserving_rows(changed_sink=LEDGER):
            if remedy == "--from-now":
                self.job.upgrade(script, "--from-now", *self.upgrade_options())
                ledger.has_retained_rows = True
            elif remedy == "--reread" and deletes_most_rows(set(ledger.rows), set(ledger.recomputed_values())):
                self.purge_ledger(script, previous)
            else:
                ledger.record_backfill(workload.version.label)
                self.job.upgrade(script, *(["--reread", LEDGER] if remedy == "--reread" else []), *self.upgrade_options())

        self.release_changes()
        workload.extend_ledger()

    def purge_ledger(self, script: str, previous: Version) -> None:
        """Requests a backfill that must wait for a confirmation."""
        workload = self.workload
        with workload.preserving_rows():
            self.job.request_upgrade(script, "--reread", LEDGER, *self.upgrade_options())
            status = self.job.await_upgrade(confirms=False)
        if not self.job.awaits_confirmation():
            raise HistoryError("missing wait for a confirmation", status)

        decision = self.rng.choice(["--confirm", "--cancel"])
        self.count(f"wait ended by {decision}")
        if decision == "--confirm":
            workload.ledger.record_backfill(workload.version.label)
        else:
            workload.script(previous)
            # The old version keeps writing during the wait.
            workload.extend_ledger()
        self.job.end_wait(decision)
        status = self.job.await_upgrade()
        if (status["state"] == "COMPLETED") != (decision == "--confirm"):
            raise HistoryError(f"{decision} was ignored", status)

    def redeclare(self) -> None:
        """Declares the ledger's sources differently."""
        workload = self.workload
        workload.settle()
        edits = self.rng.sample(REDECLARATIONS, self.rng.randint(1, 2))
        for edit in edits:
            self.count(f"redeclare with a {edit}")

        with workload.preserving_rows():
            script = workload.script(replace(workload.version, redeclarations=workload.version.redeclarations.symmetric_difference(edits)))
            self.needless_backfills += [f"{name} in {script}" for name in self.job.upgrade(script, *self.upgrade_options())]
        self.release_changes()
        workload.extend_ledger()

    def second_writer(self) -> None:
        """While another job writes one of the tables, only the other sinks can be backfilled."""
        workload = self.workload
        name = LEDGER if workload.ledger and self.rng.random() < 0.5 else self.rng.choice(list(workload.version.queries))
        workload.verify()
        writer = self.start_second_writer(name)
        workload.settle()

        previous = workload.version
        changed = replace(previous, label=previous.label + 1) if name == LEDGER else previous.incremented(name)
        script = workload.script(changed)
        options = self.rng.choice([[], [], ["--reread", name]])
        self.expect_rejection("a backfill beside a second writer", lambda: self.job.upgrade(script, "-d", *options))
        workload.script(previous)

        other_sinks = [other for other in previous.queries if other != name]
        if other_sinks and self.rng.random() < 0.5:
            self.apply_change("expression", previous.incremented(self.rng.choice(other_sinks)), protected_sink=name)
            workload.verify()

        writer.cancel()
        if name == LEDGER:
            self.relabel()
        else:
            self.release_changes()
            workload.foreign_rows.clear()
            self.apply_change("expression", workload.version.incremented(name))

    def start_second_writer(self, name: str) -> InsertJob:
        workload = self.workload
        sink = workload.written_sinks()[name]
        spelling, options = draw_spelling(self.rng, sink.options)
        self.count(f"second writer with {spelling}")

        directory = workload.context.directory / f"writer{self.number}"
        directory.mkdir()
        (directory / "keys.json").write_text("".join(json.dumps({"n": key}) + "\n" for key in FOREIGN_WRITER_KEYS))
        script = directory.with_suffix(".sql")
        script.write_text(";\n".join(second_writer_statements(sink, options, directory)))

        writer = InsertJob(self.cluster, 1)
        writer.start(script.name)
        writer.await_checkpoint()
        workload.add_foreign_rows(name, FOREIGN_WRITER_KEYS)
        return writer

    def fresh_start(self) -> None:
        """Starts the script without state. Its snapshot would leave deleted rows in the sinks."""
        workload = self.workload
        version = workload.version
        expectations = workload.expectations(version, workload.tables())
        captured = [name for name, each in workload.inputs.items() if each.is_postgres]
        if not any(expectations[name].rows and not expectations[name].rejected_keys and any(map(query.reads, captured))
                   for name, query in version.queries.items()):
            self.cancel()
            return

        workload.settle()
        self.job.cancel()
        script = workload.script(version)
        self.expect_rejection("a start without state", lambda: self.job.start(script))

        self.release_changes()
        if not workload.ledger and all(each.is_postgres for each in workload.used_inputs(version)):
            self.count("--resnapshot")
            self.allow_rereading()
            self.job.start(script, "--resnapshot")
        else:
            self.job.rerun()

    def older_savepoint(self) -> None:
        situations = ["on its own line", "on its own line", "after an upgrade", "for the second time"]
        if not self.has_irreplaceable_ledger():
            # The ledger would need `--from-now`, with which the changed query would not get its result.
            situations += ["into a changed query"] * 2
        self.return_to_savepoint(self.rng.choice(situations))

    def lost_checkpoints(self) -> None:
        self.return_to_savepoint("without the checkpoint directory")

    def has_irreplaceable_ledger(self) -> bool:
        return bool(self.workload.ledger and self.workload.ledger.needs_flag)

    def return_to_savepoint(self, situation: str) -> None:
        workload = self.workload
        self.count(f"restore {situation}")
        saved = workload.version
        # An abandoned version must leave the sinks' definitions as they are.
        kind, changed = self.draw_version(self.change_kinds, excluded=["add_column", "add_insert", "remove_insert"])
        workload.verify()
        savepoint = self.job.take_savepoint()
        slots = workload.slot_positions()

        self.release_changes()
        workload.flush_changes()
        mistaken_input = self.write_mistaken_file()
        if workload.ledger:
            workload.extend_ledger()
        if situation == "after an upgrade":
            self.apply_change(kind, changed)

        if self.rng.random() < 0.3:
            workload.settle()
            live_script = workload.script(workload.version)
            self.expect_rejection("a restore beside the live job", lambda: self.job.start(live_script, "--from-savepoint", savepoint))
        workload.settle()

        restored = changed if situation == "into a changed query" else saved
        if situation == "for the second time":
            self.replace_job(saved, savepoint, slots, self.restore_verdict([saved], has_undo_log=True))
            workload.settle()

        loses_checkpoints = situation == "without the checkpoint directory"
        verdict = self.restore_verdict([saved, workload.version, restored], has_undo_log=not loses_checkpoints)
        self.replace_job(restored, savepoint, slots, verdict, mistaken_input, loses_checkpoints)

    def write_mistaken_file(self) -> Input | None:
        """Adds rows that the replay after the restore will not have."""
        candidates = [each for each in self.workload.used_inputs(self.workload.version) if each.is_file]
        if not candidates or self.rng.random() < 0.3:
            return None

        self.count("restore without a mistaken file")
        source = self.rng.choice(candidates)
        first_id = FIRST_MISTAKEN_ID + MISTAKEN_ROWS * self.number
        rows = [SourceRow(key, key, self.rng.choice(FOREIGN_KEYS), self.rng.choice(VALUES["v"]), 2) for key in range(first_id, first_id + MISTAKEN_ROWS)]
        source.write_mistaken_file(f"mistake{self.number}.json", rows)
        return source

    def restore_verdict(self, versions: list[Version], has_undo_log: bool) -> Verdict:
        if not self.has_irreplaceable_ledger() and not volatile_sinks(versions, self.workload.tables()):
            return Verdict.ACCEPT
        # Which sinks the undo log covers depends on the plan.
        return Verdict.EITHER if has_undo_log else Verdict.REJECT

    def replace_job(self, version: Version, savepoint: str, slots: dict[str, str], verdict: Verdict, mistaken_input: Input | None = None,
                    loses_checkpoints: bool = False) -> None:
        """Cancels the job, and restores the savepoint. `slots` has the positions of the replication slots at its time."""
        workload = self.workload
        previous = workload.version
        cancelled_id = self.job.id
        self.job.cancel()
        self.allow_rereading()

        with contextlib.ExitStack() as undo:
            if mistaken_input:
                mistaken_input.remove_mistaken_file()
                undo.callback(mistaken_input.recover_mistaken_file)
            if loses_checkpoints:
                undo.callback(self.lose_checkpoints())

            script = workload.script(version)
            is_changed = verdict is Verdict.ACCEPT and version != previous
            has_log_positions = slots.items() <= workload.slot_positions().items()
            try:
                self.restore(script, savepoint, verdict if has_log_positions else Verdict.EITHER, is_changed)
            except HistoryError as error:
                # A restored source cannot supply a column that it has not read before.
                reads_new_column = version != previous and "has values that the job has not read" in str(error)
                if (has_log_positions and not reads_new_column) or error.category not in ("command rejected", "`run` failed", "job ended"):
                    raise
            else:
                undo.pop_all()
                return

        # The failed restore must have left the sinks as the cancelled job knows them.
        self.count("restore whose log position is gone, or that reads a further column")
        script = workload.script(previous)
        self.job.id = cancelled_id
        try:
            self.job.rerun()
        except Rejected:
            if not self.has_irreplaceable_ledger():
                raise
            # The cluster cannot know that the failed run wrote nothing, and a backfill would lose rows.
            self.job.rerun("--from-now")
            self.job.await_checkpoint()
            self.allow_rereading()
            self.job.upgrade(script, "-d", *self.reread_options(previous))

    def lose_checkpoints(self) -> Callable[[], Path]:
        """Returns a function that recovers them."""
        directory = self.cluster.checkpoint_directory
        backup = directory.rename(self.workload.context.directory / f"lost{self.number}")
        directory.mkdir()
        self.cluster.note("the checkpoint directory is lost")
        return lambda: shutil.copytree(backup, directory, dirs_exist_ok=True)

    def restore(self, script: str, savepoint: str, verdict: Verdict, is_changed: bool) -> None:
        workload = self.workload

        def start(*flags: str) -> None:
            try:
                self.job.start(script, "--from-savepoint", savepoint, *flags)
            except Rejected:
                if not is_changed:
                    raise
                # The state may not fit a changed query. Dropping it must not spare the sink its backfill.
                self.job.start(script, "--from-savepoint", savepoint, "--allow-non-restored-state", *flags)
            self.job.await_checkpoint()
            self.job.await_upgrade()

        if verdict is Verdict.REJECT:
            self.expect_rejection("a restore", start)
        else:
            rows = workload.stored_rows()
            try:
                start()
                return
            except Rejected:
                if verdict is Verdict.ACCEPT:
                    raise
                self.count("rejected: a restore")
                workload.check_rows_are_preserved(rows)

        # If the ledger may have an undo log, `--reread` may or may not backfill it.
        if self.has_irreplaceable_ledger() and (verdict is Verdict.EITHER or self.rng.random() < 0.5):
            try:
                start("--from-now")
            except Rejected:
                # An operator of the changed query may need the earlier rows of its changelog.
                if not is_changed:
                    raise
            else:
                self.count("restore with --from-now")
                self.allow_rereading()
                self.job.upgrade(script, "-d", *self.reread_options(workload.version))
                return

        self.count("restore with --reread")
        if workload.ledger:
            workload.ledger.record_backfill(workload.version.label)
        start("--reread")
