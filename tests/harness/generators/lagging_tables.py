"""Draws a history of three related tables, and delivers each table's changes with its own lag.

The history satisfies the foreign keys after each transaction, and includes the cascaded changes. It has so few keys that
it reuses them all the time. The expected rows come from a model, not from a database.

A foreign key refers to the key, or to a code that changes. The last table may be written through a view. A fourth table
has insert-only events, whose parents are deleted too, but return.
"""

import copy
import json
import random
import uuid
from pathlib import Path
from typing import Any

from harness.generators.constrained_mirror import jdbc_options
from harness.jobs.runner import with_clause
from harness.servers.postgres import Postgres

TABLES = range(3)
KEY_COUNTS = [6, 15, 40]
INITIAL_TRANSACTIONS = 150
COLUMNS = "(id INT, parent INT, code INT, PRIMARY KEY (id) NOT ENFORCED)"
TRANSACTIONS_PER_CODE = 20
EVENT_PARENTS = [0, 1, 2]
# For each table, the parent of each key.
State = list[dict[int, int | None]]


class History:
    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.parents = [rng.choice([None, None, None, *TABLES]), 0, 1]
        self.actions = rng.choices(["CASCADE", "SET NULL", "RESTRICT"], weights=[4, 1, 1], k=len(TABLES))
        self.states: list[State] = [[{} for _ in TABLES]]

    def draw_parent(self, state: State, table: int) -> int | None:
        parent = self.parents[table]
        if parent is None or not state[parent]:
            return None
        return self.rng.choice(list(state[parent]))

    def delete(self, state: State, table: int, key: int) -> None:
        """Moves most children to another parent, and applies the foreign key's action to the others."""
        state[table].pop(key, None)
        for child in (child for child in TABLES if self.parents[child] == table):
            for child_key in list(state[child]):
                if state[child].get(child_key) != key:
                    continue
                if self.rng.random() < 0.7:
                    state[child][child_key] = self.draw_parent(state, child)
                elif self.actions[child] == "SET NULL":
                    state[child][child_key] = None
                else:
                    self.delete(state, child, child_key)

    def extend(self, transactions: int) -> None:
        for _ in range(transactions):
            state = copy.deepcopy(self.states[-1])
            table = self.rng.choice(TABLES)
            key = self.rng.randrange(KEY_COUNTS[table])
            if key in state[table] and self.rng.random() < 0.6:
                self.delete(state, table, key)
            else:
                state[table][key] = self.draw_parent(state, table)
            self.states.append(state)

    def restore_event_parents(self) -> None:
        state = copy.deepcopy(self.states[-1])
        for key in EVENT_PARENTS:
            state[0].setdefault(key, None)
        self.states.append(state)


class LaggingTables:
    """A table comes from a file or through CDC. A requested snapshot gives its sink a parallelism of 1."""

    def __init__(self, seed: int, directory: str, source: Postgres, target: Any, kinds: list[str] | None = None, has_codes: bool = True) -> None:
        self.rng = rng = random.Random(seed)
        self.source = source
        self.target = target
        self.history = history = History(rng)
        self.kinds = kinds or rng.choices(["file", "cdc", "snapshot"], weights=[3, 1, 2], k=len(TABLES))
        self.positions = [0 for _ in TABLES]
        self.home = Path(directory, f"lag{seed}_{uuid.uuid4().hex[:4]}")
        self.names = [f"{self.home.name}_{table}" for table in TABLES]
        self.has_view = history.parents[0] != 2 and rng.random() < 0.4
        self.update_actions = [rng.choice([None, None, "CASCADE", "SET NULL"]) if has_codes else None for _ in TABLES]
        if self.has_view:
            self.update_actions[2] = None
        self.events = f"{self.home.name}_events"
        self.event_key = rng.choice(["", ", PRIMARY KEY (id)"])
        self.event_parents: list[int] = []
        print(f"--param seeds={seed}..{seed + 1}: {self.kinds}, parents {history.parents}, {history.actions}, "
              f"updates {self.update_actions}, view {self.has_view}, events{self.event_key}")

        for name in *self.names, self.events:
            (self.home / name).mkdir(parents=True)
        target.ask(";".join(self.target_ddl()))
        source.ask(";".join(f"CREATE TABLE {name} (id int PRIMARY KEY, parent int, code int); ALTER TABLE {name} REPLICA IDENTITY FULL" for name in self.names))

        history.extend(INITIAL_TRANSACTIONS)
        del history.states[1:-1]
        self.catch_up()

    def target_ddl(self) -> list[str]:
        statements = [f"CREATE TABLE {name}_copy (id int PRIMARY KEY, parent int, code int)" for name in self.names]
        for name, parent, on_delete, on_update in zip(self.names, self.history.parents, self.history.actions, self.update_actions, strict=True):
            if parent is None:
                continue
            reference = "(id)"
            if on_update:
                statements.append(f"ALTER TABLE {self.names[parent]}_copy ADD UNIQUE (code)")
                reference = f"(code) ON UPDATE {on_update}"
            statements.append(f"ALTER TABLE {name}_copy ADD FOREIGN KEY (parent) REFERENCES {self.names[parent]}_copy {reference} ON DELETE {on_delete}")

        statements.append(f"CREATE VIEW {self.names[2]}_view AS SELECT * FROM {self.names[2]}_copy")
        statements.append(f"""CREATE TABLE {self.events}_copy (id int, parent int{self.event_key},
            FOREIGN KEY (parent) REFERENCES {self.names[0]}_copy (id) ON DELETE {self.rng.choice(["CASCADE", "SET NULL"])})""")
        return statements

    def rows(self, table: int, position: int) -> dict[int, dict[str, int | None]]:
        """A table's rows in the state with the index `position`."""
        def code(key: int) -> int:
            return key + 100 * ((position + key) // TRANSACTIONS_PER_CODE)

        rows: dict[int, dict[str, int | None]] = {}
        for key, parent in self.history.states[position][table].items():
            reference = code(parent) if parent is not None and self.update_actions[table] else parent
            rows[key] = {"id": key, "parent": reference, "code": code(key) if self.has_referenced_code(table) else None}
        return rows

    def has_referenced_code(self, table: int) -> bool:
        return any(self.history.parents[child] == table and self.update_actions[child] for child in TABLES)

    def source_options(self, name: str, kind: str) -> dict[str, object]:
        if kind == "file":
            return {"connector": "filesystem", "path": self.home / name, "format": "debezium-json", "source.monitor-interval": "50 ms"}
        return {"connector": "postgres-cdc", "hostname": "127.0.0.1", "port": self.source.port, "username": "postgres", "password": "secret",
                "database-name": "postgres", "schema-name": "public", "table-name": name, "slot.name": name,
                "scan.snapshot.id": "1" if kind == "snapshot" else None}

    def script(self) -> str:
        statements = []
        for name, kind in zip(self.names, self.kinds, strict=True):
            written = f"{name}_view" if self.has_view and name == self.names[2] else f"{name}_copy"
            sink = jdbc_options(self.target, written) | {"sink.buffer-flush.max-rows": self.rng.choice([None, 1, 5])}
            statements.append(f"CREATE TEMPORARY TABLE {name} {COLUMNS} {with_clause(self.source_options(name, kind))};")
            statements.append(f"CREATE TEMPORARY TABLE {name}_copy {COLUMNS} {with_clause(sink)};")

        event_source = self.source_options(self.events, "file") | {"format": "json"}
        statements.append(f"CREATE TEMPORARY TABLE {self.events} (id INT, parent INT) {with_clause(event_source)};")
        statements.append(f"CREATE TEMPORARY TABLE {self.events}_copy {with_clause(jdbc_options(self.target, f'{self.events}_copy'))};")
        inserts = [f"INSERT INTO {name}_copy TABLE {name};" for name in self.rng.sample([*self.names, self.events], len(TABLES) + 1)]
        return "\n".join([*statements, "EXECUTE STATEMENT SET BEGIN", *inserts, "END;"])

    def deliver(self, table: int, end: int) -> None:
        """Writes a table's changes up to the state with the index `end`."""
        name = self.names[table]
        events = []
        statements = []
        for position in range(self.positions[table], end):
            old, new = self.rows(table, position), self.rows(table, position + 1)
            for key in sorted(key for key in old | new if old.get(key) != new.get(key)):
                before, after = old.get(key), new.get(key)
                events.append({"op": "u" if before and after else "d" if before else "c", "before": before, "after": after})
                values = ", ".join(map(json.dumps, new.get(key, {}).values()))
                upsert = f"INSERT INTO {name} VALUES ({values}) ON CONFLICT (id) DO UPDATE SET parent = excluded.parent, code = excluded.code"
                statements.append(upsert if after else f"DELETE FROM {name} WHERE id = {key}")
        self.positions[table] = end

        if self.kinds[table] == "file":
            with (self.home / name / "changes.json").open("a") as file:
                file.writelines(json.dumps(event) + "\n" for event in events)
        elif statements:
            self.source.ask(";".join(statements))

    def append_event(self) -> None:
        parent = self.rng.choice(EVENT_PARENTS)
        with (self.home / self.events / "events.json").open("a") as file:
            print(json.dumps({"id": len(self.event_parents), "parent": parent}), file=file)
        self.event_parents.append(parent)

    def diverge(self) -> None:
        """Extends the history. One table receives all of it, and the others little or nothing."""
        self.append_event()
        self.history.extend(self.rng.choice([5, 15, 40]))
        end = len(self.history.states) - 1
        leader = self.rng.choice([0, *TABLES])
        for table, position in enumerate(self.positions):
            self.deliver(table, end if table == leader else self.rng.choice([position, self.rng.randint(position, end)]))

    def catch_up(self) -> None:
        self.append_event()
        self.history.restore_event_parents()
        for table in self.rng.sample(TABLES, len(TABLES)):
            self.deliver(table, len(self.history.states) - 1)

    def difference(self) -> dict[str, list[str]]:
        rows = [(table, *row.values()) for table in TABLES for row in self.rows(table, len(self.history.states) - 1).values()]
        rows += [(len(TABLES), key, parent, None) for key, parent in enumerate(self.event_parents)]
        expected = {",".join(str(-1 if value is None else value) for value in row) for row in rows}

        selects = [f"SELECT {table}, id, COALESCE(parent, -1), COALESCE(code, -1) FROM {name}_copy" for table, name in enumerate(self.names)]
        selects.append(f"SELECT {len(TABLES)}, id, COALESCE(parent, -1), -1 FROM {self.events}_copy")
        found = self.target.ask(" UNION ALL ".join(selects))
        actual = set(found)
        assert len(found) == len(actual), "rows are duplicated"
        return {} if actual == expected else {"missing": sorted(expected - actual), "unexpected": sorted(actual - expected)}
