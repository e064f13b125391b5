"""TPC-H's queries over changelogs with updates and deletes, beside Flink in a warm JVM."""

from __future__ import annotations

import functools
import re
from collections.abc import Callable

from . import changelog, markdown, tpch_inputs
from .engines import Engine, Streamkeeper, set_statements, start_flink
from .nexmark import WARM_UP_DIVISOR, steady_usage
from .results import Comparison, Part, Usage
from .settings import Settings
from .tpch_inputs import DELETED_PERCENT, ORDERS_AT_SCALE_1, UPDATED_PERCENT

ORDERS = ORDERS_AT_SCALE_1 // 10
# Without this, Flink would join some queries' tables as cross products, in the order in which they are written.
CONFIGURATION = {"table.optimizer.join-reorder-enabled": "true"}


def continuous_query(query: str) -> str:
    """Removes an ORDER BY without LIMIT, which Flink rejects in streaming mode."""
    query = tpch_inputs.in_flink_dialect(query)
    return query if re.search(r"\bLIMIT\b", query) else re.sub(r"\bORDER BY[^()]*$", "", query).strip()


def measure(settings: Settings, report: Callable[[Comparison], None]) -> str:
    orders, printed = settings.scaled(ORDERS), settings.directory / "printed"
    data = functools.cache(lambda size: tpch_inputs.generate(settings, size, is_changelog=True))

    def run(engine: Engine, query: str, size: int) -> Usage:
        statement = f"CREATE TABLE results WITH ({changelog.PRINT_SINK}) AS {continuous_query(query)};\n"
        return engine.run(set_statements(CONFIGURATION) + data(size).create_tables() + statement, printed)

    def usage_and_rows(engine: Engine, query: str) -> tuple[Usage, changelog.Rows | None]:
        usage = steady_usage(engine, functools.partial(run, engine, query), orders, settings.runs)
        return usage, None if usage.error or usage.timed_out else changelog.printed_rows(printed)

    queries = tpch_inputs.queries(settings)
    with start_flink(settings) as flink:
        for query in queries.values():
            run(flink, query, orders // WARM_UP_DIVISOR)

        for name, query in queries.items():
            ours, our_rows = usage_and_rows(Streamkeeper(settings), query)
            theirs, their_rows = usage_and_rows(flink, query)
            check = ""
            if our_rows is not None and their_rows is not None and (our_rows or their_rows):
                check = changelog.compare(name, our_rows, their_rows)
            report(Comparison(name, data(orders).rows_read_by(query), ours, theirs, check))
        return flink.version


def describe(part: Part) -> list[str]:
    return [
        markdown.paragraph(f"""The CPU ratio is the CPU time of {part.other_engine} divided by Streamkeeper's. {markdown.ratio_summary(part)}"""),
        markdown.flink_table(part),
        markdown.bullets(
            f"""**Input:** one `debezium-json` file for each table, which has its primary key. It inserts all rows, then updates
            {UPDATED_PERCENT} % of them in all other columns, and deletes {DELETED_PERCENT} %. `nation` and `region` do not change.""",
            """**Method:** that of Nexmark above, but without checkpoints, and both engines may reorder joins. They write to `print`, and the
            results of the measured run are compared after applying all changes.""",
            """**Differences from TPC-H:** `ORDER BY` is removed unless it has a `LIMIT`. With one, Flink emits each change of the first rows,
            while Streamkeeper emits only the final rows, because the input is bounded.""",
            *markdown.failures(part),
        ),
    ]
