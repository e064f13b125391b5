"""Runs a bounded script with `streamkeeper sql`."""

import subprocess

from harness.checks import check


def run_sql(binary: str, script: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [binary, "sql", "--quiet", "--format", "csv", *arguments, "-e", script]
    return subprocess.run(command, check=False, capture_output=True, text=True, timeout=300)


def sql_rows(binary: str, script: str, *arguments: str) -> list[str]:
    """The sorted rows of the script's query, without quotes."""
    done = run_sql(binary, script, *arguments)
    check(done.returncode == 0, f"{script}\n{done.stderr}")
    return sorted(done.stdout.replace('"', "").splitlines()[1:])


def sql_error(binary: str, script: str, *arguments: str) -> str:
    done = run_sql(binary, script, *arguments)
    check(done.returncode != 0, f"the script has succeeded: {script}")
    return done.stderr
