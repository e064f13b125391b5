"""The materialized tables that derive from the materialized table `sink`, and the view that it may read."""

from dataclasses import dataclass

VIEW = "drawn_query"
# Each reads its predecessor, and preserves the number of the sink's rows and the sum of a column.
DEPENDENTS = {
    "totals": "SELECT MOD(k0, 3) AS bucket, COUNT(*) AS n, SUM(CAST(v0 AS BIGINT)) AS total FROM sink GROUP BY MOD(k0, 3)",
    "summary": "SELECT SUM(n) AS n, SUM(total) AS total FROM totals",
}


@dataclass(frozen=True)
class Chain:
    dependents: list[str]
    # The query is in a view, so that a change leaves the text of the table as it is.
    has_view: bool
    # Otherwise only the first script defines the dependents.
    repeats_dependents: bool

    def statements(self, definition: str, is_first: bool) -> list[str]:
        """`definition` is the statement that creates `sink`."""
        statements = [definition]
        if self.has_view:
            head, query = definition.split("\n", 1)
            statements = [f"CREATE TEMPORARY VIEW {VIEW} AS\n{query}", f"{head} SELECT * FROM {VIEW}"]
        if is_first or self.repeats_dependents:
            statements += [f"CREATE OR ALTER MATERIALIZED TABLE {name} AS {DEPENDENTS[name]}" for name in self.dependents]
        return statements

    def balance_query(self) -> str:
        """Returns a row for each table. They are equal, because one query sees consistent versions of the tables."""
        selects = [f"SELECT COALESCE(SUM(n), 0), COALESCE(SUM(total), 0) FROM {name}" for name in self.dependents]
        return " UNION ALL ".join(["SELECT COUNT(*), COALESCE(SUM(v0), 0) FROM sink", *selects])
