"""The source tables of a history. They change a little at a time, and can hold bad values."""

import json
from dataclasses import dataclass, replace
from decimal import Decimal

from harness.pipelines.context import Context
from harness.pipelines.histories import EVENT_PREFIX, Change, SourceRow, final_rows
from harness.pipelines.pipeline import Table
from harness.pipelines.sources import FileSource, PostgresSource, create_source

# PostgreSQL's `numeric` can hold it, but no SQL type that the job declares.
UNDECODABLE = Decimal("NaN")


@dataclass(frozen=True)
class BadValue:
    """Until it is corrected, every version of the row with this id has the value."""

    id: int
    column: str
    value: int | Decimal

    def applied(self, row: SourceRow | None) -> SourceRow | None:
        return row._replace(**{self.column: self.value}) if row and row.id == self.id else row


class Input:
    def __init__(self, context: Context, table: Table) -> None:
        self.source = create_source(context, table)
        self.is_postgres = isinstance(self.source, PostgresSource)
        self.is_file = isinstance(self.source, FileSource)
        if self.is_file:
            self.source.options["source.monitor-interval"] = "300 ms"

        self.planned = table.history
        # The planned changes up to `position` are written, and those up to `limit` are due.
        self.position = 0
        self.limit = 0
        # Its history is what has been written, including bad values and their corrections.
        self.table = replace(table, history=[])
        self.bad_value: BadValue | None = None

    def record(self, before: SourceRow | None, after: SourceRow | None) -> Change:
        self.table.history.append(Change(before, after, f"{EVENT_PREFIX}{len(self.table.history)}"))
        return self.table.history[-1]

    def write(self, before: SourceRow | None, after: SourceRow | None) -> None:
        self.source.write([self.record(before, after)])
        self.source.written += 1

    def advance(self, count: int | None = None) -> None:
        """Writes so many of the due changes, or all."""
        for change in self.planned[self.position:self.limit][:count]:
            rows = (change.before, change.after)
            self.write(*(map(self.bad_value.applied, rows) if self.bad_value else rows))
            self.position += 1

    def valid_rows(self) -> dict[int, SourceRow]:
        return {row.id: row for row in final_rows(self.planned[:self.position])}

    def table_with(self, bad_value: BadValue) -> Table:
        row = self.valid_rows()[bad_value.id]
        return replace(self.table, history=[*self.table.history, Change(row, bad_value.applied(row), EVENT_PREFIX)])

    def write_bad_value(self, bad_value: BadValue) -> None:
        row = self.valid_rows()[bad_value.id]
        self.write(row, bad_value.applied(row))
        self.bad_value = bad_value

    def correct_bad_value(self) -> None:
        if self.bad_value and (row := self.valid_rows().get(self.bad_value.id)):
            self.write(self.bad_value.applied(row), row)
        self.bad_value = None

    def write_mistaken_file(self, name: str, rows: list[SourceRow]) -> None:
        """Inserts rows with unused ids, in a file of their own."""
        self.mistaken_file = self.source.path / name
        self.mistaken_rows = rows
        records = [record for row in rows for record in self.source.records(self.record(None, row))]
        self.mistaken_file.write_text("".join(json.dumps(record) + "\n" for record in records))

    def remove_mistaken_file(self) -> None:
        self.mistaken_file.rename(self.source.path / ".removed")
        for row in self.mistaken_rows:
            self.record(row, None)

    def recover_mistaken_file(self) -> None:
        (self.source.path / ".removed").rename(self.mistaken_file)
        del self.table.history[-len(self.mistaken_rows):]

    def write_malformed(self, row: SourceRow) -> None:
        """Writes an insert of the row that is not JSON, to a file or a topic."""
        if not self.is_file:
            self.source.producer.produce(self.source.name, f"?{json.dumps(row._asdict())}", key=json.dumps({"id": row.id}))
            self.source.producer.flush()
            return

        self.malformed = Change(None, row, f"{EVENT_PREFIX}0")
        self.malformed_file = self.source.file_of(self.source.written)
        with self.malformed_file.open("a") as file:
            self.malformed_offset = file.tell()
            file.write(f"?{json.dumps(self.source.records(self.malformed)[0])[1:]}\n")

    def correct_file(self) -> None:
        """Repairs the latest malformed record in place."""
        with self.malformed_file.open("r+b") as file:
            file.seek(self.malformed_offset)
            file.write(b"{")
        self.table.history.append(self.malformed)
