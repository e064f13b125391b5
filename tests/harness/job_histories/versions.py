"""Draws the versions of a job's SQL, each by one change of its predecessor. Nothing here does I/O.

A change preserves the invariants of `pipelines.queries`, and the keys and NOT NULL columns of each relation that it retains.
"""

import random
import re
from dataclasses import dataclass, field, replace

from harness.job_histories.history import Hazard
from harness.pipelines.pipeline import Pipeline, SourceKind, Step, Table, draw_sink_key
from harness.pipelines.queries import VOLATILE_EXPRESSIONS, QueryGenerator, Relation

# Numbers from here on are bad values. No query reaches it from valid rows.
MIN_BAD_VALUE = 100_000
# The source table and the sink column that a hazard checks.
CHECKED_TABLE = "ta"
CHECKED_COLUMN = "v0"
MAX_OPERATORS = 3
MAX_KEY_COLUMNS = 6
SINK_NAMES = ["sink", "second", "third"]
UNBOUNDED = [Step(1, 0, False, None)]

# Each is a method of `VersionGenerator`.
CHANGE_WEIGHTS = {"add_filter": 4, "remove_filter": 4, "edit": 7, "expression": 3, "add_column": 2, "add_join": 3, "add_aggregate": 2,
                  "replace_operator": 2, "remove_operator": 2, "key": 2, "add_insert": 3, "remove_insert": 8, "respell": 3}
# Small edits that alter the result, although the plan keeps its shape.
EDITS = [(r"> 1\b", "> 4"), (r"< 7\b", "< 10"), (r"<> (\d)", r"= \1"), (r"\+ 2\b", "+ 5"), (r" <= (?!\d)", " < "), (r", 4\)", ", 3)"),
         (r"\bMIN\(", "MAX("), (r"\bMAX\(", "SUM("), (r"\bSUM\(", "MIN("), (r"COUNT\(DISTINCT ", "COUNT("), (r"(LEFT|RIGHT) JOIN", "INNER JOIN"),
         (r"FULL JOIN", "LEFT JOIN"), (r"NOT (EXISTS|IN)\b", r"\1"), (r"WHERE EXISTS", "WHERE NOT EXISTS"), (r"IS NOT DISTINCT FROM", "="),
         (r"\bON (x\.\w+) =", r"ON \1 + 1 ="), (r"rn <= \d", "rn <= 3"), (r"LIMIT [2-9]", "LIMIT 1"), (r" OFFSET 2", ""), (r"\bASC\b", "DESC"),
         (r"NULLS FIRST", "NULLS LAST"), (r"\bRANK\(", "DENSE_RANK("), (r"\d PRECEDING", "3 PRECEDING"), (r"\bLAG\(", "LEAD("),
         (r"INTERSECT", "EXCEPT")]
SPELLINGS = [(r"\bx\b", "lhs"), (r"\br(\d)\b", r"step\1"), (r"\bc(\d+)\b", r"column\1"), (r"INNER JOIN", "JOIN"), (r"<>", "!="),
             (r"(LEFT|RIGHT|FULL) JOIN", r"\1 OUTER JOIN"), (r"COUNT\(\*\)", "COUNT(1)"), (r"\bFROM\b", "/* reviewed */ from"),
             (r"([\w.]+) > 1\b", r"1 < \1"), (r"ON (x\.\w+) = (y\.\w+)", r"ON \2 = \1")]


@dataclass(frozen=True)
class Query:
    definitions: list[str]
    relations: list[Relation]
    # The expressions of the sink's columns, over the last relation.
    key: list[str]
    values: list[str]
    tags: list[str]
    # Predicates, by the name of the table or relation that they filter.
    filters: dict[str, str] = field(default_factory=dict)
    spellings: tuple[tuple[str, str], ...] = ()

    def pipeline(self, tables: list[Table], hazard: Hazard | None = None, cast: str = "CAST") -> Pipeline:
        """Without a hazard, no value causes an error, and PostgreSQL can run the query."""
        def checked(number: str) -> str:
            return f"{cast}(CASE WHEN {number} >= {MIN_BAD_VALUE} THEN 'bad' ELSE CAST({number} AS STRING) END AS BIGINT)"

        filters = dict(self.filters)
        key = {f"k{index}": sql for index, sql in enumerate(self.key)}
        values = {f"v{index}": sql for index, sql in enumerate(self.values)}
        tags = {f"t{index}": sql for index, sql in enumerate(self.tags)}
        value = values[CHECKED_COLUMN]
        match hazard:
            case Hazard.INPUT_EXPRESSION:
                filters[CHECKED_TABLE] = f"{filters.get(CHECKED_TABLE, 'TRUE')} AND COALESCE({checked('code + fk + v')}, 0) >= 0"
            case Hazard.OUTPUT_EXPRESSION:
                values[CHECKED_COLUMN] = checked(value)
            case Hazard.NOT_NULL:
                values[CHECKED_COLUMN] = f"CASE WHEN {value} >= {MIN_BAD_VALUE} THEN NULL ELSE COALESCE({value}, 0) END"

        def rendered(sql: str) -> str:
            sql = re.sub(r"(?:(?<=FROM )|(?<=JOIN ))\w+", lambda name: f"{name[0]}_filtered" if name[0] in filters else name[0], sql)
            return respelled(sql)

        def respelled(sql: str) -> str:
            for pattern, replacement in self.spellings:
                sql = re.sub(pattern, replacement, sql)
            return sql

        def filtered(name: str) -> list[str]:
            return [respelled(f"{name}_filtered AS (SELECT * FROM {name} WHERE {filters[name]})")] if name in filters else []

        used_tables = [table for table in tables if self.reads(table.name)]
        definitions = [definition for table in used_tables for definition in filtered(table.name)]
        for definition, relation in zip(self.definitions, self.relations, strict=True):
            definitions += [rendered(definition), *filtered(relation.name)]

        items = ", ".join(f"{sql} AS {name}" for name, sql in (key | values | tags).items())
        select = rendered(f"SELECT {items} FROM {self.relations[-1].name}")
        return Pipeline(used_tables, definitions, select, list(key), list(values), list(tags), 1, {}, UNBOUNDED)

    def reads(self, table: str) -> bool:
        return bool(re.search(rf"\b{table}\b", " ".join(self.definitions)))

    def is_volatile(self, tables: list[Table]) -> bool:
        """Whether a column of the sink has the clock, a random value or a commit time, which no backfill can reproduce."""
        captured = [table.name for table in tables if table.kind in (SourceKind.POSTGRES_RETRACT, SourceKind.POSTGRES_UPSERT)]
        names = [relation.name for relation in self.relations]

        def is_volatile_tag(relation: str, tag: str) -> bool:
            if relation not in names:
                return relation in captured

            index = names.index(relation)
            definition = self.definitions[index]
            if any(f"{expression} AS {tag}" in definition for expression in VOLATILE_EXPRESSIONS):
                return True
            alias, column = re.search(rf"(?:(\w+)\.)?(\w+) AS {tag}\b", definition).groups()
            source = re.search(rf"(?:FROM|JOIN) (\w+) {alias}\b", definition)[1] if alias else [CHECKED_TABLE, *names][index]
            return is_volatile_tag(source, column)

        return any(is_volatile_tag(names[-1], tag) for tag in self.tags if tag in self.relations[-1].tags)


@dataclass(frozen=True)
class Version:
    # By the name of the sink table.
    queries: dict[str, Query]
    has_dead_letters: bool
    cast: str = "CAST"
    # The last queries of the sinks that are no longer written. Their stale rows remain until an INSERT is added again.
    removed: dict[str, Query] = field(default_factory=dict)
    # The ledger's constant column, and its `ledgers.REDECLARATIONS`.
    label: int = 0
    redeclarations: frozenset[str] = frozenset()

    def incremented(self, sink: str) -> Version:
        """Alters every row of the sink, and no operator before its last projection."""
        query = self.queries[sink]
        values = [*query.values[:-1], f"COALESCE({query.values[-1]}, 0) + 1"]
        return replace(self, queries=self.queries | {sink: replace(query, values=values)})


class VersionGenerator:
    """A change returns an equal version if it does not apply."""

    def __init__(self, rng: random.Random, tables: list[Table], version: Version) -> None:
        self.rng = rng
        self.tables = [table.relation() for table in tables]
        self.version = version
        self.sink = rng.choice(list(version.queries) or SINK_NAMES[:1])

    @property
    def query(self) -> Query:
        return self.version.queries[self.sink]

    def with_query(self, query: Query, **changes: object) -> Version:
        return replace(self.version, queries=self.version.queries | {self.sink: replace(query, **changes)})

    def prefix(self, length: int) -> QueryGenerator:
        """Returns a generator that continues after the query's first operators."""
        generator = QueryGenerator(self.rng, self.tables)
        if length:
            generator.definitions = self.query.definitions[:length]
            generator.relations = self.query.relations[:length]
        return generator

    def sink_key(self, result: Relation, width: int | None) -> list[str]:
        """Pads or packs the key to the width of an existing sink's key."""
        key = [f"COALESCE({column.sql}, -1)" if column.is_nullable else column.sql for column in draw_sink_key(self.rng, result)[:MAX_KEY_COLUMNS]]
        width = width or len(key)
        while len(key) > width:
            last = key.pop()
            key[-1] = f"{key[-1]} + 31 * CAST({last} AS BIGINT)"
        return key + ["0"] * (width - len(key))

    def completed(self, generator: QueryGenerator, previous: Query | None) -> Version:
        """Selects the sink's columns from the last relation. They are those of `previous`, if the sink exists."""
        result = generator.relations[-1]
        key = self.sink_key(result, previous and len(previous.key))
        columns = sorted((column.sql for column in result.columns), key=lambda column: column in key)
        values = [columns[index % len(columns)] for index in range(len(previous.values) if previous else self.rng.randint(2, 3))]
        if not previous:
            return self.with_query(Query(generator.definitions, generator.relations, key, values, result.tags[:1]))

        tags = [*result.tags, "CAST(NULL AS VARCHAR(20))"][:len(previous.tags)]
        retained = {relation.name for relation in self.tables + [each for each in generator.relations if each in previous.relations]}
        filters = {name: predicate for name, predicate in previous.filters.items() if name in retained}
        return self.with_query(Query(generator.definitions, generator.relations, key, values, tags, filters, previous.spellings))

    def first(self) -> Version:
        generator = self.prefix(0)
        if operator_count := self.rng.choice([0, 1, 1, 1, 2, 2, MAX_OPERATORS]):
            generator.draw(operator_count)
        else:
            generator.select(self.tables[0])

        self.version = self.completed(generator, None)
        return self.add_filter() if self.rng.random() < 0.25 else self.version

    def add_filter(self) -> Version:
        relation = self.rng.choice([table for table in self.tables if self.query.reads(table.name)] + self.query.relations)
        return self.with_query(self.query, filters=self.query.filters | {relation.name: self.prefix(0).predicate(relation)})

    def remove_filter(self) -> Version:
        return self.with_query(self.query, filters=dict(list(self.query.filters.items())[1:]))

    def edit(self) -> Version:
        definitions = list(self.query.definitions)
        edits = [(index, re.sub(pattern, replacement, definition))
                 for index, definition in enumerate(definitions) for pattern, replacement in EDITS if re.search(pattern, definition)]
        if edits:
            index, definition = self.rng.choice(edits)
            definitions[index] = definition
        return self.with_query(self.query, definitions=definitions)

    def value(self) -> str:
        a, b = (column.sql for column in self.rng.choices(self.query.relations[-1].columns, k=2))
        return self.rng.choice([a, f"{a} + {b}", f"{a} * 2", f"NULLIF({a}, 3)", f"CASE WHEN {a} > 3 THEN {b} ELSE 0 END"])

    def expression(self) -> Version:
        values = list(self.query.values)
        values[self.rng.randrange(len(values))] = self.value()
        return self.with_query(self.query, values=values)

    def add_column(self) -> Version:
        return self.with_query(self.query, values=[*self.query.values, self.value()])

    def add_join(self) -> Version:
        generator = self.prefix(MAX_OPERATORS - 1)
        generator.join(generator.relations[-1])
        return self.completed(generator, self.query)

    def add_aggregate(self) -> Version:
        generator = self.prefix(MAX_OPERATORS - 1)
        generator.aggregate(generator.relations[-1])
        return self.completed(generator, self.query)

    def replace_operator(self) -> Version:
        generator = self.prefix(len(self.query.relations) - 1)
        generator.draw(1)
        return self.completed(generator, self.query)

    def remove_operator(self) -> Version:
        generator = self.prefix(len(self.query.relations) - 1)
        if not generator.relations:
            generator.select(self.tables[0])
        return self.completed(generator, self.query)

    def key(self) -> Version:
        """Draws a final aggregation again, with its grouping key, or else the sink's key."""
        if "GROUP BY" not in self.query.definitions[-1]:
            return self.with_query(self.query, key=self.sink_key(self.query.relations[-1], len(self.query.key)))

        generator = self.prefix(len(self.query.relations) - 1)
        generator.aggregate([self.tables[0], *generator.relations][-1])
        return self.completed(generator, self.query)

    def add_insert(self) -> Version:
        """The new query may share its first operators with an existing one."""
        unused = [name for name in SINK_NAMES if name not in self.version.queries]
        if not unused:
            return self.version

        generator = self.prefix(self.rng.randrange(MAX_OPERATORS))
        generator.draw(self.rng.randint(0 if generator.relations else 1, 1))
        self.sink = unused[0]
        previous = self.version.removed.get(self.sink)
        if previous and self.rng.random() < 0.5:
            return self.with_query(previous)
        return self.completed(generator, previous)

    def remove_insert(self) -> Version:
        queries = {name: query for name, query in self.version.queries.items() if name != self.sink}
        if not queries:
            return self.version
        return replace(self.version, queries=queries, removed=self.version.removed | {self.sink: self.query})

    def respell(self) -> Version:
        text = " ".join([*self.query.definitions, *self.query.filters.values()])
        spellings = [spelling for spelling in SPELLINGS if re.search(spelling[0], text) and self.rng.random() < 0.5]
        respelled = self.with_query(self.query, spellings=tuple(spellings))
        return replace(respelled, queries=dict(reversed(respelled.queries.items())))
