"""Gives a job an older plan version as a restore does: from a savepoint of that version, which has no state."""

from harness.paths import ROOT

RECOVERY_PATH = "execution.state-recovery.path"


def empty_savepoint(version: int) -> str:
    return str(ROOT / f"crates/sql/tests/data/empty-savepoints/plan-version-{version}")


def restore_option(version: int) -> str:
    """The command-line option for the job's first run."""
    return f"--set={RECOVERY_PATH}={empty_savepoint(version)}"


def restore_statement(version: int | None) -> str:
    """The statement for the job's first run. `None` leaves the job at the newest version."""
    return "" if version is None else f"SET '{RECOVERY_PATH}' = '{empty_savepoint(version)}';"
