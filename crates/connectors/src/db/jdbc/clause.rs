//! Translates a pushed-down predicate into a WHERE clause for the database. Does no I/O.
//!
//! Invariant: the database returns every row that matches the predicate, under any collation. A collation may
//! treat different strings as equal and order them in any way, but equal strings are always equal. So strings
//! are only tested for equality and for a prefix. Such tests may match extra rows, so the clause never uses
//! NOT, which would then drop rows.

use std::fmt;

use arrow::datatypes::DataType as ArrowType;
use streamkeeper_types::comparison::Comparison;
use streamkeeper_types::filter::Filter;
use streamkeeper_types::predicate::{Domain, Predicate, Value};
use streamkeeper_types::schema::Field;
use xxhash_rust::xxh3::xxh3_64;

use super::condition::{Condition, Constant, SqlBounds};
use super::database::JdbcTable;

/// Maximum number of values and ranges that are pushed down for one column. Above this limit, only their
/// overall range is pushed down.
const MAX_RANGES: usize = 1_000;

/// Returns the SQL bounds for a column and a constant, or `None` if the database compares them differently
/// than the query does.
pub(super) type BoundsLookup<'a> = dyn Fn(&str, &Constant) -> Option<SqlBounds> + 'a;

/// A condition that is pushed down as far as the database's column types allow.
#[derive(Debug, Clone)]
pub(super) enum Clause {
    Compare(Condition),
    /// The column equals one of the constants.
    In(String, Vec<Constant>),
    /// The column starts with the text.
    Prefix(String, String),
    /// An `IS NULL` or `IS NOT NULL` test. `sample` is an arbitrary value of the column's declared type. It
    /// is used to check the column's database type.
    NullTest {
        column: String,
        sample: Constant,
        is_null: bool,
    },
    And(Vec<Clause>),
    Or(Vec<Clause>),
}

impl Clause {
    pub(super) const TRUE: Self = Self::And(Vec::new());

    /// Builds the conjunction of the `filters` that can be pushed down. Filters refer to `columns` by index.
    pub(super) fn from_filters(filters: &[Filter], columns: &[Field]) -> Self {
        Self::And(
            filters.iter().filter_map(|filter| Condition::of(filter, columns)).map(Self::Compare).collect(),
        )
    }

    /// Translates a predicate, which refers to `columns` by index, into a clause.
    pub(super) fn from_predicate(predicate: &Predicate, columns: &[Field], table: &JdbcTable) -> Self {
        let translate = |operands: &[Predicate]| {
            operands.iter().map(|operand| Self::from_predicate(operand, columns, table)).collect()
        };
        match predicate {
            Predicate::And(operands) => Self::And(translate(operands)),
            Predicate::Or(operands) => Self::Or(translate(operands)),
            Predicate::Column(column, domain) => {
                let clause = columns.get(*column).and_then(|column| Self::from_domain(column, domain, table));
                clause.unwrap_or(Self::TRUE)
            }
        }
    }

    fn from_domain(column: &Field, domain: &Domain, table: &JdbcTable) -> Option<Self> {
        let column = TypedColumn { name: &column.name, data_type: column.data_type.to_arrow() };
        let mut ranges: Vec<_> = domain.ranges().collect();
        if ranges.len() > MAX_RANGES {
            ranges = vec![(ranges[0].0, ranges[ranges.len() - 1].1)];
        }

        let mut points = Vec::new();
        let mut alternatives = Vec::new();
        for (start, end) in ranges {
            let point = start
                .filter(|start| Some(&start.successor()) == end)
                .and_then(|start| column.to_constant(start));
            match point {
                Some(point) => points.push(point),
                None => alternatives.push(column.range_clause(start, end)),
            }
        }
        if !points.is_empty() {
            alternatives.push(Some(Self::In(column.name.to_owned(), points)));
        }

        let mut alternatives = match alternatives.into_iter().collect::<Option<Vec<_>>>() {
            Some(alternatives) => alternatives,
            None => vec![column.null_test(false)?],
        };
        if domain.has_null() {
            if column.data_type.is_temporal() && table.reads_invalid_times_as_null() {
                return None;
            }
            alternatives.push(column.null_test(true)?);
        }
        Some(Self::Or(alternatives))
    }

    /// The SQL condition, or `None` if nothing can be pushed down.
    pub(super) fn sql(&self, table: &JdbcTable, bounds: &BoundsLookup<'_>) -> Option<String> {
        match self {
            Self::Compare(condition) => Some(condition.sql(bounds(&condition.column, &condition.constant)?)),
            Self::In(column, constants) => {
                let all: Option<Vec<SqlBounds>> =
                    constants.iter().map(|constant| bounds(column, constant)).collect();
                Some(in_list_sql(all?))
            }
            Self::Prefix(column, prefix) => {
                // Cut the prefix at its first backslash, which LIKE treats as an escape. `%` and `_` can
                // stay, because they also match themselves.
                let pattern = format!("{}%", prefix.split('\\').next().unwrap_or_default());
                let SqlBounds { column, low: pattern, .. } = bounds(column, &Constant::Text(pattern))?;
                Some(table.dialect.like_sql(&column, &pattern))
            }
            Self::NullTest { column, sample, is_null } => {
                let test = if *is_null { "IS NULL" } else { "IS NOT NULL" };
                Some(format!("{} {test}", bounds(column, sample)?.column))
            }
            Self::And(operands) => {
                let operands: Vec<String> =
                    operands.iter().filter_map(|operand| operand.sql(table, bounds)).collect();
                (!operands.is_empty()).then(|| operands.join(" AND "))
            }
            Self::Or(operands) => {
                let operands: Option<Vec<String>> =
                    operands.iter().map(|operand| operand.sql(table, bounds)).collect();
                Some(disjunction(operands?))
            }
        }
    }

    /// An id for the clause, stored in a scan partition's checkpointed state. Clauses with the same id select
    /// the same rows.
    pub(super) fn id(&self) -> String {
        match self {
            Self::And(operands) if operands.iter().all(|operand| matches!(operand, Self::Compare(_))) => {
                operands.iter().map(|condition| format!("{condition};")).collect()
            }
            _ => format!("#{:016x}", xxh3_64(self.to_string().as_bytes())),
        }
    }
}

/// A hash of the formatted clause is stored in checkpoints, so the format must not change.
impl fmt::Display for Clause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Compare(condition) => write!(f, "{condition}"),
            Self::In(column, constants) => {
                write!(f, "{column} IN {}", serde_json::to_string(constants).map_err(|_| fmt::Error)?)
            }
            Self::Prefix(column, prefix) => write!(f, "{column} LIKE {prefix}%"),
            Self::NullTest { column, is_null, .. } => write!(f, "{column} NULL {is_null}"),
            Self::And(operands) | Self::Or(operands) => {
                f.write_str(if matches!(self, Self::And(_)) { "AND(" } else { "OR(" })?;
                operands.iter().try_for_each(|operand| write!(f, "{operand};"))?;
                f.write_str(")")
            }
        }
    }
}

struct TypedColumn<'a> {
    name: &'a str,
    data_type: ArrowType,
}

impl TypedColumn<'_> {
    fn to_constant(&self, value: &Value) -> Option<Constant> {
        Constant::of(&value.to_array(&self.data_type)?)
    }

    fn null_test(&self, is_null: bool) -> Option<Clause> {
        let sample =
            self.to_constant(&Value::Integer(0)).or_else(|| self.to_constant(&Value::Bytes(Vec::new())))?;
        Some(Clause::NullTest { column: self.name.to_owned(), sample, is_null })
    }

    /// The clause for the values from `start` up to, but excluding, `end`. `None` if neither bound can be
    /// pushed down.
    fn range_clause(&self, start: Option<&Value>, end: Option<&Value>) -> Option<Clause> {
        if let (Some(Value::Bytes(start)), Some(Value::Bytes(end))) = (start, end) {
            return self.prefix_clause(start, end);
        }
        // If a bound cannot be pushed down, try the adjacent value outside the range.
        let compare = |comparison, boundary: Option<&Value>, offsets: [i128; 2]| {
            let Value::Integer(boundary) = boundary? else { return None };
            let candidates = offsets.map(|offset| Value::Integer(boundary.saturating_add(offset)));
            let constant = candidates.iter().find_map(|value| self.to_constant(value))?;
            Some(Clause::Compare(Condition { column: self.name.to_owned(), comparison, constant }))
        };
        let bounds = [
            compare(Comparison::GreaterOrEqual, start, [0, -1]),
            compare(Comparison::LessOrEqual, end, [-1, 0]),
        ];
        let bounds: Vec<Clause> = bounds.into_iter().flatten().collect();
        (!bounds.is_empty()).then_some(Clause::And(bounds))
    }

    /// The prefix clause for a range of strings, if all strings in the range begin with `start`.
    fn prefix_clause(&self, start: &[u8], end: &[u8]) -> Option<Clause> {
        let (last, stem) = start.split_last()?;
        let after_prefix = [stem, &[last.checked_add(1)?]].concat();
        match self.to_constant(&Value::Bytes(start.to_vec()))? {
            Constant::Text(prefix) if end <= after_prefix.as_slice() => {
                Some(Clause::Prefix(self.name.to_owned(), prefix))
            }
            _ => None,
        }
    }
}

fn in_list_sql(values: Vec<SqlBounds>) -> String {
    let is_exact = |value: &SqlBounds| value.low == value.high && value.column == values[0].column;
    if values.len() > 1 && values.iter().all(is_exact) {
        let list: Vec<&str> = values.iter().map(|value| value.low.as_str()).collect();
        return format!("{} IN ({})", values[0].column, list.join(", "));
    }
    disjunction(values.into_iter().map(SqlBounds::equality_sql).collect())
}

fn disjunction(mut operands: Vec<String>) -> String {
    match operands.len() {
        0 => "FALSE".to_owned(),
        1 => operands.remove(0),
        _ => format!("({})", operands.join(" OR ")),
    }
}
