"""How a script is run in one process, by Streamkeeper or by Flink."""

from __future__ import annotations

from pathlib import Path

NEXMARK = Path(__file__).parents[2] / "crates/streamkeeper/src/nexmark"
PACKAGES = ["lang", "util", "net", "io", "nio", "time", "util.concurrent", "util.concurrent.atomic"]


def command(binary: str, flink: str | None, script: Path, heap: str = "2g") -> list[str]:
    """With `flink`, the directory of a distribution, that runs it."""
    if not flink:
        return [binary, "sql", "--quiet", "-f", str(script)]
    opens = [f"--add-opens=java.base/java.{package}=ALL-UNNAMED" for package in PACKAGES]
    return ["java", f"-Xmx{heap}", *opens, "-cp", f"{flink}/lib/*", str(NEXMARK / "OnFlink.java"), str(script)]
