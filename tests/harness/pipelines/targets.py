"""JDBC sinks whose tables differ from their declarations: in column types, further unique keys and foreign keys."""

import itertools
from collections.abc import Iterable, Sequence
from dataclasses import replace
from decimal import Decimal

from harness.pipelines.oracle import Row, expected_rows
from harness.pipelines.sinks import Sink

NUMBER_TYPES = ["bigint", "decimal(30, 0)", "decimal(24, 2)", "varchar(24)", "char(24)", "double precision"]


class ConstrainedSink(Sink):
    test_file = "tests/connectors/test_jdbc_targets.py"
    label = "random_pipelines"
    unbounded_share = 0.5

    def create(self) -> None:
        context = self.context
        rng = context.rng
        numbers = self.pipeline.key + self.pipeline.values
        self.types = {column: rng.choice(NUMBER_TYPES) for column in numbers} | dict.fromkeys(self.pipeline.tags, "text")
        elements = [f"{column} {data_type}" for column, data_type in self.types.items()]
        key = ", ".join(rng.sample(self.pipeline.key, len(self.pipeline.key)))
        elements.append(rng.choice([f"PRIMARY KEY ({key})", f"surrogate serial PRIMARY KEY, UNIQUE ({key})"]))

        statements = [f"CREATE TABLE {context.name} ({', '.join(elements)})"]
        results = [self.result_at(progress) for progress in self.pipeline.pauses]
        statements += self.stale_rows(results) + self.draw_unique_keys(results) + self.draw_foreign_keys(results)
        (context.directory / "target.sql").write_text(";\n".join(statements))
        context.server.ask(";".join(statements))
        self.options = {"connector": "jdbc", "url": context.server.url, "table-name": context.name, "username": context.server.user,
                        "password": "secret", "sink.buffer-flush.max-rows": rng.choice([None, 1, 7])}

    def declarations(self) -> list[str]:
        # The job overwrites the table's stale rows.
        return ["SET 'execution.state-recovery.from-now' = 'true'", *super().declarations()]

    def result_at(self, progress: float) -> list[Row]:
        """The result at a pause of the input. It satisfies the constraints, whereas the results in between need not."""
        tables = [replace(table, history=table.history[:round(progress * len(table.history))]) for table in self.pipeline.tables]
        rows = expected_rows(self.context.database, replace(self.pipeline, tables=tables))
        return sorted({row[:len(self.pipeline.key + self.pipeline.values)] for row in rows}, key=repr)

    def stale_rows(self, results: list[list[Row]]) -> list[str]:
        """Gives each key that all results have the first values of another, so that the job must move these unique values."""
        width = len(self.pipeline.key)
        lasting_keys = set.intersection(*({row[:width] for row in rows} for rows in results))
        values = {row[:width]: row[width:] for row in results[0] if row[:width] in lasting_keys}
        if not values:
            return []

        keys = self.context.rng.sample(list(values), len(values))
        tuples = [", ".join("NULL" if cell is None else str(cell) for cell in key + value) for key, value in zip(keys, values.values(), strict=True)]
        return [f"INSERT INTO {self.context.name} ({', '.join(self.pipeline.key + self.pipeline.values)}) VALUES ({'), ('.join(tuples)})"]

    def cells(self, rows: list[Row], columns: Sequence[str]) -> list[Row]:
        projected = [tuple(row[self.pipeline.columns.index(column)] for column in columns) for row in rows]
        return [row for row in projected if None not in row]

    def draw_unique_keys(self, results: list[list[Row]]) -> list[str]:
        subsets = [columns for size in (1, 2, 3) for columns in itertools.combinations(self.pipeline.values, size)]
        unique = [columns for columns in subsets if all(len(set(cells := self.cells(rows, columns))) == len(cells) for rows in results)]
        return [f"ALTER TABLE {self.context.name} ADD UNIQUE ({', '.join(columns)})" for columns in self.context.rng.sample(unique, min(2, len(unique)))]

    def draw_foreign_keys(self, results: list[list[Row]]) -> list[str]:
        """The parent table has only the values of these results, so it rejects intermediate rows."""
        rows = list(itertools.chain(*results))
        name = self.context.name
        column = self.context.rng.choice(self.pipeline.key + self.pipeline.values)
        parents = ", ".join(f"({cell})" for cell, in {(0,), *self.cells(rows, [column])})
        return [f"CREATE TABLE {name}_parent (id {self.types[column]} PRIMARY KEY)", f"INSERT INTO {name}_parent VALUES {parents}",
                f"ALTER TABLE {name} ADD FOREIGN KEY ({column}) REFERENCES {name}_parent (id)"]

    def rows(self) -> Iterable[Sequence]:
        def parse(column: str, cell: str) -> object:
            if cell in ("", "NULL"):
                return None
            return cell if column in self.pipeline.tags else Decimal(cell)

        lines = self.context.server.ask(f"SELECT {', '.join(self.pipeline.columns)} FROM {self.context.name}")
        return [list(map(parse, self.pipeline.columns, line.split(","))) for line in lines]
