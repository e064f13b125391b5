"""Measures Streamkeeper beside Flink, dbsp and DuckDB, and writes the results into the manual and the README.

    . target/foreign/venv/bin/activate                                  # created by tests/setup.sh
    python -m benches.suite                                             # everything, with the binary of dist/build
    python -m benches.suite BINARY --parts live --only 'q18/immediate' --runs 1
    python -m benches.suite BINARY --parts nexmark --only 'q[45]$' --scale 0.1
    python -m benches.suite --publish FILE                              # only writes the pages

Each part's results are printed, and saved to --output. They are also published, which updates benches/suite/results.json,
benches/README.md, its summary, the chart and the README, unless the run was partial or scaled down, the machine was busy, Streamkeeper
failed, or two engines' results differed. The README states only the parts that measured the same binary as `production`. The exit code is 1
if results differed. Only on Linux.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
from pathlib import Path

from . import everyday, live, markdown, production, publish, results
from .machine import Observer
from .results import Comparison, Part
from .settings import ROOT, Settings

MAX_OTHER_LOAD_PERCENT = 10
PUBLISHED_RUNS = 3
PACKAGED_BINARY = ROOT / "target/dist/streamkeeper"
RUNS_HELP = """beside Flink, report the median of this many runs (default: %(default)s). `live` measures this many checkpoint intervals.
With 1, `production` tries only Flink's likely fastest configuration"""


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benches.suite", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    source = parser.add_mutually_exclusive_group()
    source.add_argument("binary", nargs="?", type=Path, help="an optimized build (default: target/dist/streamkeeper, from dist/build)")
    source.add_argument("--publish", type=Path, metavar="FILE", help="publish the results in this file, without measuring")
    parser.add_argument("--parts", default=",".join(publish.PARTS), help="default: %(default)s")
    parser.add_argument("--scale", type=float, default=1.0, help="a factor for the size of all measured input")
    parser.add_argument("--runs", type=int, default=PUBLISHED_RUNS, help=RUNS_HELP)
    parser.add_argument("--only", default="", metavar="REGEX", help="run only the queries whose names match")
    parser.add_argument("--flink-everyday", default=everyday.FLINK_QUERIES, metavar="REGEX", help="the everyday variants that Flink runs too")
    parser.add_argument("--commit", default="", help="the commit that the binary was built from, if it does not know")
    parser.add_argument("--output", type=Path, default=ROOT / "target/benchmark.json", help="default: target/benchmark.json")
    arguments = parser.parse_args()
    if unknown := set(arguments.parts.split(",")) - set(publish.PARTS):
        parser.error(f"unknown parts {', '.join(sorted(unknown))}; the parts are {', '.join(publish.PARTS)}")
    if not (arguments.publish or arguments.binary or PACKAGED_BINARY.is_file()):
        parser.error(f"{PACKAGED_BINARY} does not exist: run `dist/build archive`, or name another binary")
    arguments.binary = arguments.binary or PACKAGED_BINARY
    if not (path := arguments.publish or arguments.binary).is_file():
        parser.error(f"{path} is not a file")
    if not (arguments.scale > 0 and arguments.runs > 0):
        parser.error("--scale and --runs must be positive")
    return arguments


def measure(name: str, settings: Settings, commit: str) -> Part:
    comparisons = []

    def report(row: Comparison) -> None:
        comparisons.append(row)
        if name in ("live", "live-cdc"):
            figures = f"cores {live.cores(row.ours)} and {live.cores(row.theirs)}, ratio {markdown.ratio(row)} {row.ours.error}"
        elif name == "prepared-reads":
            figures = f"CPU µs {markdown.cpu(row.ours)} and {markdown.cpu(row.theirs)}"
        elif row.ours.checkpoint_s:
            figures = f"checkpoint s {row.ours.checkpoint_s} and {row.theirs and row.theirs.checkpoint_s}"
        elif row.theirs and row.theirs.p99_latency_s:
            figures = f"p99 latency s {row.ours.p99_latency_s} and {row.theirs.p99_latency_s}"
        elif row.ours.latency_s:
            figures = f"latency s {row.ours.latency_s} and {row.theirs and row.theirs.latency_s}"
        elif row.ours.wall_s:
            figures = f"s {row.ours.wall_s} and {row.theirs and row.theirs.wall_s}"
        else:
            figures = f"CPU s {markdown.cpu(row.ours)} and {markdown.cpu(row.theirs)}, ratio {markdown.ratio(row)}"
        print(f"{name} {row.query}: {figures} {row.check}", file=sys.stderr)

    observer = Observer(settings.binary, commit)
    other_engine = publish.PARTS[name].measure(settings, report)
    return Part(observer.finish(settings.runs), other_engine, comparisons)


def has_differences(part: Part) -> bool:
    return any(row.check == results.DIFFERENT for row in part.comparisons)


def reason_not_to_publish(settings: Settings, part: Part) -> str | None:
    if has_differences(part):
        return "the engines' results differ"
    if failed := [row for row in part.comparisons if row.ours.error]:
        return f"Streamkeeper failed in {failed[0].query}: {failed[0].ours.error}"
    if lagging := [row for row in part.comparisons if row.check == results.LAGGING]:
        return f"Flink or the producer has not kept up in {lagging[0].query}"
    if production.checkpoint_mismatches(part):
        return "a run has ended before its checkpoints"
    if settings.only or settings.scale < 1 or settings.runs < PUBLISHED_RUNS:
        return "the run was partial or scaled down"
    if part.environment.other_load_percent > MAX_OTHER_LOAD_PERCENT:
        return f"other processes used {part.environment.other_load_percent:.0f} % of the CPU"
    return None


def write_pages(new_parts: dict[str, Part]) -> None:
    parts = results.load(publish.RESULTS) | new_parts
    for path, text in publish.pages(parts).items():
        path.write_text(text, encoding="utf-8")
    results.save(publish.RESULTS, parts)
    print(f"Published: {', '.join(new_parts)}", file=sys.stderr)
    if omitted := [name for name in publish.README_PARTS if name in parts and name not in publish.readme_parts(parts)]:
        print(f"Not in the README: {', '.join(omitted)}, because `production` measured another build", file=sys.stderr)


def main() -> int:
    arguments = parse_arguments()
    if arguments.publish:
        write_pages(results.load(arguments.publish))
        return 0
    flink_home = Path(os.environ["FLINK_HOME"]).resolve() if os.environ.get("FLINK_HOME") else None
    parts: dict[str, Part] = {}
    with tempfile.TemporaryDirectory(prefix="streamkeeper-benchmark-") as directory:
        settings = Settings(arguments.binary.resolve(), Path(directory), arguments.scale, arguments.only, flink_home, arguments.flink_everyday, runs=arguments.runs)
        for name in dict.fromkeys(arguments.parts.split(",")):
            part = measure(name, settings, arguments.commit)
            if not part.comparisons:
                print(f"No query of {name} matches --only", file=sys.stderr)
                continue
            parts[name] = part
            results.save(arguments.output, parts)
            print(f"## {name}\n\n{publish.section(name, part)}\n", flush=True)
            if reason := reason_not_to_publish(settings, part):
                print(f"Not published: {name}, because {reason}. The results are in {arguments.output}", file=sys.stderr)
            else:
                write_pages({name: part})
    return int(any(map(has_differences, parts.values())))


if __name__ == "__main__":
    sys.exit(main())
