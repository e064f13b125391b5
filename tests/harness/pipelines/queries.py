"""Draws a query as a chain of common table expressions, one per operator, in SQL that Flink and PostgreSQL share.

Invariants: numbers are never negative, and the result does not depend on how ties are broken. A *tag* is a string column from
metadata, `NOW()` or `UUID()`, whose value differs between a row and its retraction. Tags are passed on, but never compared.
"""

import random
from dataclasses import dataclass, replace

VOLATILE_EXPRESSIONS = ["UUID()", "CAST(NOW() AS STRING)"]
MAX_VALUE_COLUMNS = 4
MAX_TAGS = 2


@dataclass(frozen=True)
class Column:
    sql: str
    is_nullable: bool = True


@dataclass(frozen=True)
class Relation:
    name: str
    columns: list[Column]
    # Columns that are unique together, whether or not the planner can derive that. None if there may be duplicates.
    key: list[Column] | None
    tags: list[str]

    def aliased(self, alias: str, is_null_padded: bool = False) -> Relation:
        """The relation as an item of a FROM clause."""
        def qualified(columns: list[Column]) -> list[Column]:
            return [Column(f"{alias}.{column.sql}", column.is_nullable or is_null_padded) for column in columns]

        return Relation(f"{self.name} {alias}", qualified(self.columns), self.key and qualified(self.key), [f"{alias}.{tag}" for tag in self.tags])


def listed(columns: list[Column]) -> str:
    return ", ".join(column.sql for column in columns)


def unique(columns: list[Column]) -> list[Column]:
    return list(dict.fromkeys(columns))


class QueryGenerator:
    def __init__(self, rng: random.Random, tables: list[Relation]) -> None:
        self.rng = rng
        self.tables = tables
        self.relations: list[Relation] = []
        self.definitions: list[str] = []
        self.volatile_probability = rng.choice([0, 0, 0.3])

    def draw(self, operator_count: int) -> Relation:
        """Appends the operators to `definitions`, and returns the last. A shorter query of a seed is a prefix of a longer one."""
        weights = {self.join: 9, self.semi_join: 3, self.scalar_subquery: 3, self.lateral: 1, self.aggregate: 4, self.distinct: 1, self.top_n: 4,
                   self.limit: 1, self.over: 3, self.set_operation: 2, self.disjoint_union: 2, self.filter: 2, self.project: 2, self.unnest: 1}
        relation = self.relations[-1] if self.relations else self.tables[0]
        for _ in range(operator_count):
            operator, = self.rng.choices(list(weights), list(weights.values()))
            relation = operator(relation)
        return relation

    def define(self, query: str, output: Relation) -> Relation:
        """Names a query whose columns are those of `output`, in the form of `select_list`."""
        columns = [replace(column, sql=f"c{index}") for index, column in enumerate(output.columns)]
        key = output.key and [columns[output.columns.index(column)] for column in output.key]
        relation = Relation(f"r{len(self.relations) + 1}", columns, key, [f"tag{index}" for index in range(len(output.tags))])
        self.relations.append(relation)
        self.definitions.append(f"{relation.name} AS ({query})")
        return relation

    @staticmethod
    def select_list(output: Relation) -> str:
        columns = [f"{column.sql} AS c{index}" for index, column in enumerate(output.columns)]
        return ", ".join(columns + [f"{tag} AS tag{index}" for index, tag in enumerate(output.tags)])

    def select(self, source: Relation, *computed: Column, clauses: str = "") -> Relation:
        """Selects the computed columns, some others, and usually the key."""
        key = source.key if self.rng.random() < 0.9 else None
        columns = unique([*(key or []), *computed, *self.some(source.columns, 2, MAX_VALUE_COLUMNS)])
        self.rng.shuffle(columns)

        tags = self.rng.sample(source.tags, min(len(source.tags), MAX_TAGS))
        if self.rng.random() < self.volatile_probability:
            tags.append(self.rng.choice(VOLATILE_EXPRESSIONS))

        output = Relation(source.name, columns, key, tags)
        return self.define(f"SELECT {self.select_list(output)} FROM {source.name} {clauses}".strip(), output)

    def some(self, columns: list[Column], minimum: int, maximum: int) -> list[Column]:
        return self.rng.sample(columns, min(len(columns), self.rng.randint(minimum, maximum)))

    def column(self, relation: Relation) -> str:
        return self.rng.choice(relation.columns).sql

    def grouping(self, relation: Relation) -> list[Column]:
        values = [column for column in relation.columns if [column] != relation.key]
        return self.some(values if values and self.rng.random() < 0.8 else relation.columns, 1, self.rng.choice([1, 1, 2]))

    def second_input(self) -> Relation:
        return self.rng.choice(self.relations if self.relations and self.rng.random() < 0.25 else self.tables)

    def predicate(self, relation: Relation) -> str:
        a, b = self.column(relation), self.column(relation)
        return self.rng.choice([f"{a} > 1", f"{a} < 7", f"MOD({a}, 3) <> 1", f"{a} <= {b} + 2", f"({a} IS NULL OR {b} > 2)"])

    def order(self, columns: list[Column], is_descending: bool = False) -> str:
        directions = ["DESC"] if is_descending else ["ASC", "DESC"]
        return ", ".join(f"{column.sql} {self.rng.choice(directions)} NULLS {self.rng.choice(['FIRST', 'LAST'])}" for column in columns)

    def total_order(self, relation: Relation) -> tuple[Relation, str]:
        """Returns a sort order, and the relation without the tags that would distinguish its ties."""
        if relation.key is None:
            relation = replace(relation, tags=[])
        columns = unique([self.rng.choice(relation.columns), *(relation.key or relation.columns)])
        # As in Flink, ranks and LAG are not the standard ones in ascending order of a single column.
        return relation, self.order(columns, is_descending=len(columns) == 1)

    def aggregate_call(self, relation: Relation) -> Column:
        a = self.column(relation)
        call = self.rng.choice(["COUNT(*)", f"COUNT(DISTINCT {a})", f"SUM({a})", f"MIN({a})", f"MAX({a})",
                                f"SUM({a}) FILTER (WHERE {self.predicate(relation)})"])
        return Column(call, is_nullable=not call.startswith("COUNT"))

    def key_lookup(self, outer: Relation, inner: Relation) -> str:
        """A condition that at most one row of `inner` satisfies."""
        return " AND ".join(f"{self.column(outer)} = {column.sql}" for column in inner.key) or "TRUE"

    def filter(self, relation: Relation) -> Relation:
        return self.select(relation, clauses=f"WHERE {self.predicate(relation)}")

    def project(self, relation: Relation) -> Relation:
        a, b = self.column(relation), self.column(relation)
        expressions = [f"{a} + {b}", f"MOD({a}, 4)", f"COALESCE({a}, {b})", f"NULLIF({a}, 2)", f"CAST({a} AS BIGINT)"]
        return self.select(relation, Column(self.rng.choice(expressions)))

    def unnest(self, relation: Relation) -> Relation:
        source = relation.aliased("x")
        array = f"ARRAY[CAST({self.column(source)} AS BIGINT), CAST({self.column(source)} AS BIGINT)]"
        return self.select(replace(source, key=None), Column("u.e"), clauses=f"CROSS JOIN UNNEST({array}) AS u (e)")

    def join(self, relation: Relation) -> Relation:
        kind = self.rng.choice(["INNER", "INNER", "LEFT", "LEFT", "RIGHT", "FULL"])
        inputs = [relation, self.second_input()]
        if self.rng.random() < 0.3:
            inputs.reverse()
        left = inputs[0].aliased("x", is_null_padded=kind in ("RIGHT", "FULL"))
        right = inputs[1].aliased("y", is_null_padded=kind in ("LEFT", "FULL"))

        key = None if left.key is None or right.key is None else unique(left.key + right.key)
        if kind == "FULL" and all(column.is_nullable for each in inputs for column in each.key or []):
            # An unmatched row of either side can have NULL in all key columns.
            key = None

        a, b = self.column(left), self.column(right)
        if right.key and len(right.key) == 1 and self.rng.random() < 0.6:
            condition = self.key_lookup(left, right)
            if kind in ("INNER", "LEFT"):
                key = left.key
        elif kind == "FULL" or self.rng.random() < 0.6:
            condition = self.rng.choice([f"{a} = {b}", f"{a} = {b}", f"{a} + 1 = {b}"])
        else:
            condition = self.rng.choice([f"{a} IS NOT DISTINCT FROM {b}", f"{a} BETWEEN {b} AND {b} + 1",
                                         f"({a} = {b} AND {self.predicate(left)} OR {b} = {a} AND {self.predicate(right)})"])

        joined = Relation(f"{left.name} {kind} JOIN {right.name}", left.columns + right.columns, key, left.tags + right.tags)
        if self.rng.random() < 0.25:
            condition += f" AND {self.predicate(joined)}"
        if kind == "INNER" and self.rng.random() < 0.2:
            return self.select(replace(joined, name=f"{left.name} CROSS JOIN {right.name}"), clauses=f"WHERE {condition}")
        return self.select(joined, clauses=f"ON {condition}")

    def semi_join(self, relation: Relation) -> Relation:
        outer, inner = relation.aliased("x"), self.second_input().aliased("y")
        a, b = self.column(outer), self.column(inner)
        rows = f"FROM {inner.name} WHERE {self.predicate(inner)}"
        negation = self.rng.choice(["", "NOT "])
        condition = self.rng.choice([
            f"{negation}EXISTS (SELECT 1 {rows} AND {a} = {b})",
            f"{negation}EXISTS (SELECT 1 {rows} AND {a} = {b} AND {self.column(outer)} < {self.column(inner)})",
            f"{a} {negation}IN (SELECT {b} {rows})",
            f"{a} {negation}IN (SELECT {b} {rows} AND {self.column(outer)} = {self.column(inner)})",
        ])
        if self.rng.random() < 0.15:
            condition += f" OR {self.predicate(outer)}"
        return self.select(outer, clauses=f"WHERE {condition}")

    def scalar_subquery(self, relation: Relation) -> Relation:
        outer, inner = relation.aliased("x"), self.second_input().aliased("y")
        correlated = f"(SELECT {self.aggregate_call(inner).sql} FROM {inner.name} WHERE {self.column(outer)} = {self.column(inner)})"
        subqueries = [correlated, correlated, f"(SELECT MAX({self.column(inner)}) FROM {inner.name})"]
        if inner.key:
            subqueries.append(f"(SELECT {self.column(inner)} FROM {inner.name} WHERE {self.key_lookup(outer, inner)})")

        subquery = self.rng.choice(subqueries)
        if self.rng.random() < 0.3:
            return self.select(outer, clauses=f"WHERE {self.column(outer)} <= {subquery}")
        return self.select(outer, Column(subquery))

    def lateral(self, relation: Relation) -> Relation:
        outer = relation.aliased("x")
        inner, order = self.total_order(self.second_input().aliased("y"))
        subquery = f"SELECT {self.column(inner)} AS e FROM {inner.name} WHERE {self.column(outer)} = {self.column(inner)} ORDER BY {order} LIMIT 1"
        return self.select(outer, Column("z.e"), clauses=f"{self.rng.choice(['INNER', 'LEFT'])} JOIN LATERAL ({subquery}) z ON TRUE")

    def aggregate(self, relation: Relation) -> Relation:
        source = relation.aliased("x")
        calls = [self.aggregate_call(source), self.aggregate_call(source)]
        groups = self.grouping(source)
        # A streaming aggregate of no rows has no result, unlike PostgreSQL's.
        non_empty = "HAVING COUNT(*) > 0"
        match self.rng.randrange(10):
            case 0:
                key, clauses = [], non_empty
            case 1:
                key = [*(Column(column.sql) for column in groups), Column(f"GROUPING({listed(groups)})", is_nullable=False)]
                clauses = f"GROUP BY ROLLUP ({listed(groups)}) {non_empty}"
            case 2 | 3:
                key, clauses = groups, f"GROUP BY {listed(groups)} HAVING COUNT(*) <> 2"
            case _:
                key, clauses = groups, f"GROUP BY {listed(groups)}"
        return self.select(Relation(source.name, key + calls, key, []), calls[0], clauses=clauses)

    def distinct(self, relation: Relation) -> Relation:
        columns = self.some(relation.columns, 2, 3)
        output = Relation(relation.name, columns, columns, [])
        return self.define(f"SELECT DISTINCT {self.select_list(output)} FROM {relation.name}", output)

    def partitioning(self, relation: Relation) -> tuple[list[Column], str]:
        if self.rng.random() < 0.2:
            return [], ""
        columns = self.grouping(relation)
        return columns, f"PARTITION BY {listed(columns)} "

    def top_n(self, relation: Relation) -> Relation:
        function = self.rng.choice(["ROW_NUMBER"] * 4 + ["RANK", "DENSE_RANK"])
        condition = self.rng.choice(["rn = 1", "rn <= 2", "rn <= 4", "rn BETWEEN 2 AND 4"])
        partition, partition_by = self.partitioning(relation)
        rank = Column("rn", is_nullable=False)

        key = relation.key
        if function == "ROW_NUMBER":
            relation, order = self.total_order(relation)
            if key is None or self.rng.random() < 0.5:
                key = partition if condition == "rn = 1" else [*partition, rank]
        else:
            order = self.order(self.some(relation.columns, 1, 2), is_descending=True)

        ranked = f"(SELECT *, {function}() OVER ({partition_by}ORDER BY {order}) AS rn FROM {relation.name}) x"
        return self.select(Relation(ranked, [*relation.columns, rank], key, relation.tags), clauses=f"WHERE {condition}")

    def limit(self, relation: Relation) -> Relation:
        source, order = self.total_order(relation.aliased("x"))
        return self.select(source, clauses=f"ORDER BY {order} LIMIT {self.rng.randint(1, 9)}{self.rng.choice(['', ' OFFSET 2'])}")

    def over(self, relation: Relation) -> Relation:
        source = relation.aliased("x")
        _, partition_by = self.partitioning(source)
        a = self.column(source)
        call = f"{self.rng.choice(['SUM', 'MIN', 'MAX', 'COUNT'])}({a})"
        if self.rng.random() < 0.5:
            order_by = f"ORDER BY {self.order(self.some(source.columns, 1, 1))}"
            window = self.rng.choice(["", order_by, f"{order_by} RANGE BETWEEN 1 PRECEDING AND CURRENT ROW"])
        else:
            source, order = self.total_order(source)
            window = f"ORDER BY {order}"
            if self.rng.random() < 0.5:
                call = self.rng.choice([f"LAG({a})", f"LEAD({a}, 2)", "ROW_NUMBER()"])
            else:
                window += f" ROWS BETWEEN {self.rng.choice(['2 PRECEDING AND 1 FOLLOWING', 'UNBOUNDED PRECEDING AND CURRENT ROW'])}"
        return self.select(source, Column(f"{call} OVER ({partition_by}{window})"))

    def set_operation(self, relation: Relation) -> Relation:
        operation = self.rng.choice(["UNION", "INTERSECT", "EXCEPT"]) + self.rng.choice(["", " ALL"])
        left = self.some(relation.columns, 1, 3)
        if self.rng.random() < 0.5:
            other, right = relation, left
        else:
            other = self.second_input()
            right = self.rng.choices(other.columns, k=len(left))

        columns = [Column(a.sql, a.is_nullable or b.is_nullable) for a, b in zip(left, right, strict=True)]
        output = Relation(relation.name, columns, None if operation.endswith("ALL") else columns, [])
        second = f"SELECT {self.select_list(replace(output, columns=right))} FROM {other.name} WHERE {self.predicate(other)}"
        return self.define(f"SELECT {self.select_list(output)} FROM {relation.name} {operation} {second}", output)

    def disjoint_union(self, relation: Relation) -> Relation:
        """A UNION ALL of two disjoint parts of the input, so that an update moves a key from one branch to the other."""
        condition = self.predicate(relation)
        first, second = (replace(relation, columns=[*relation.columns, Column(branch, is_nullable=False)]) for branch in "01")
        return self.define(f"SELECT {self.select_list(first)} FROM {relation.name} WHERE {condition} UNION ALL "
                           f"SELECT {self.select_list(second)} FROM {relation.name} WHERE ({condition}) IS NOT TRUE", first)
