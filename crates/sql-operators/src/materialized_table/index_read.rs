//! Derives the ranges of an index that hold the rows which a query or a constraint needs. Performs no I/O.
//!
//! ```text
//! index (customer, placed)   WHERE customer = 7 AND placed < '2027-01-01' ORDER BY placed DESC LIMIT 20
//! read                       the index (customer, placed DESC), from (7, 2027-01-01) to the end of 7, 20 rows
//! ```
//!
//! Invariant: an index only narrows a scan. The query still filters, sorts and limits the rows.

use arrow::array::ArrayRef;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_queryable::index::{IndexColumn, IndexQuery};
use streamkeeper_sql_expr::shape::Shape;
use streamkeeper_sql_expr::spec::SortKey;
use streamkeeper_types::predicate::{Domain, Predicate};

use super::index_keys::{
    ByteRange, IndexKeys, disjoint, domain_ranges, is_indexable, listed_values, prefix_range,
};

/// Maximum number of ranges that a query derives from its lists of values.
const MAX_RANGES: usize = 4096;

/// Maximum size of the ranges of one read, which must fit in a message.
const MAX_RANGE_BYTES: usize = 512 << 10;

/// `ORDER BY order LIMIT count`. Without an order, any rows suffice.
#[derive(Debug, Clone)]
pub struct FirstRows {
    pub order: Vec<SortKey>,
    /// The number of rows, including those that `OFFSET` skips.
    pub count: u64,
}

/// How much an index narrows a read. Without statistics, the earlier fields are taken to matter more.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Narrowing {
    /// The number of leading columns that are restricted to listed values.
    pub equal_columns: usize,
    /// Whether the next column has a lower and an upper bound.
    has_both_bounds: bool,
    /// Whether the index has the order of an `ORDER BY … LIMIT`.
    has_order: bool,
    has_bound: bool,
}

/// A read of a table through one index.
#[derive(Debug, Clone)]
pub struct IndexRead {
    /// Its limit is the number of rows that must pass the query's filter.
    pub(super) query: IndexQuery,
    pub narrowing: Narrowing,
}

fn ascending(column: usize) -> SortKey {
    SortKey { column, descending: false, nulls_first: false }
}

/// The values that a column has in all rows that satisfy the predicate.
fn domain_of(predicate: &Predicate, column: usize) -> Option<&Domain> {
    match predicate {
        Predicate::Column(restricted, domain) => (*restricted == column).then_some(domain),
        Predicate::And(operands) => operands.iter().find_map(|operand| domain_of(operand, column)),
        Predicate::Or(_) => None,
    }
}

impl IndexRead {
    /// Plans a read of the index on `columns`. All columns are positions in `shape`. Returns `None` if the index
    /// does not narrow the read.
    pub fn plan(
        shape: &Shape,
        columns: &[usize],
        predicate: &Predicate,
        first: Option<&FirstRows>,
    ) -> Option<Self> {
        let type_of = |column: usize| &shape.columns[column].data_type;
        if !columns.iter().all(|column| is_indexable(type_of(*column))) {
            return None;
        }
        let mut order: Vec<SortKey> = columns.iter().copied().map(ascending).collect();
        let mut narrowing = Narrowing::default();

        // A column with only one value affects no order.
        let is_constant = |column: usize| {
            domain_of(predicate, column)
                .and_then(|domain| listed_values(domain, &ascending(column), type_of(column)))
                .is_some_and(|values| values.len() == 1)
        };
        let mut limit = None;
        if let Some(first) = first {
            let wanted = Vec::from_iter(first.order.iter().filter(|key| !is_constant(key.column)));
            let varying = &mut order[columns.iter().take_while(|column| is_constant(**column)).count()..];
            if wanted.iter().map(|key| key.column).eq(varying.iter().take(wanted.len()).map(|key| key.column))
            {
                for (key, wanted) in varying.iter_mut().zip(&wanted) {
                    key.descending = wanted.descending;
                    key.nulls_first = wanted.nulls_first && type_of(key.column).nullable;
                }
                narrowing.has_order = !wanted.is_empty();
                limit = usize::try_from(first.count.max(1)).ok();
            }
        }

        let ranges = ranges_of(shape, &order, predicate, &mut narrowing);
        if narrowing == Narrowing::default() {
            return None;
        }
        Some(Self { query: IndexQuery { limit, ..new_query(shape, &order, ranges)? }, narrowing })
    }

    /// Plans a read of the rows that have the values of `keys` at `rows` in `columns`. Returns `None` if no index
    /// can find them.
    pub(super) fn of_keys(
        shape: &Shape,
        columns: &[usize],
        keys: &[ArrayRef],
        rows: impl Iterator<Item = usize>,
    ) -> OperatorResult<Option<Self>> {
        let mut types = columns.iter().map(|column| &shape.columns[*column].data_type);
        if types.any(|data_type| !is_indexable(data_type) || data_type.to_arrow().is_floating()) {
            return Ok(None);
        }

        let order: Vec<SortKey> = columns.iter().copied().map(ascending).collect();
        let keys = IndexKeys::new(&order, keys)?;
        let range = |row: usize| {
            let mut key = Vec::new();
            keys.write(row, &mut key);
            prefix_range(key)
        };
        let narrowing = Narrowing { equal_columns: columns.len(), ..Narrowing::default() };
        Ok(new_query(shape, &order, rows.map(range).collect()).map(|query| Self { query, narrowing }))
    }

    /// Marks the index as one that the user has not asked for.
    #[must_use]
    pub fn undeclared(mut self) -> Self {
        self.query.is_declared = false;
        self
    }

    /// The number of matching rows after which the read of a shard ends.
    pub fn limit(&self) -> Option<usize> {
        self.query.limit
    }
}

/// The key ranges of the rows that may satisfy the predicate: all combinations of the listed values of the leading
/// columns, each followed by the ranges of the next column.
fn ranges_of(
    shape: &Shape,
    order: &[SortKey],
    predicate: &Predicate,
    narrowing: &mut Narrowing,
) -> Vec<ByteRange> {
    let mut prefixes = vec![Vec::new()];
    for key in order {
        let Some(domain) = domain_of(predicate, key.column) else { break };
        if prefixes.len() * domain.ranges().count() > MAX_RANGES {
            break;
        }

        let data_type = &shape.columns[key.column].data_type;
        if let Some(values) = listed_values(domain, key, data_type) {
            let extend =
                |prefix: &Vec<u8>| Vec::from_iter(values.iter().map(|value| [&prefix[..], value].concat()));
            prefixes = prefixes.iter().flat_map(extend).collect();
            narrowing.equal_columns += 1;
            continue;
        }

        let has_lower_bound = domain.ranges().all(|(start, _)| start.is_some());
        let has_upper_bound = domain.ranges().all(|(_, end)| end.is_some());
        narrowing.has_both_bounds = has_lower_bound && has_upper_bound;
        narrowing.has_bound = has_lower_bound || has_upper_bound;

        let ranges = domain_ranges(domain, key, data_type);
        let extend = |prefix: &Vec<u8>| {
            let prefixed = |bound: &[u8]| [&prefix[..], bound].concat();
            Vec::from_iter(ranges.iter().map(|range| prefixed(&range.start)..prefixed(&range.end)))
        };
        return prefixes.iter().flat_map(extend).collect();
    }
    prefixes.into_iter().map(prefix_range).collect()
}

/// Returns `None` if the ranges are too large.
fn new_query(shape: &Shape, order: &[SortKey], ranges: Vec<ByteRange>) -> Option<IndexQuery> {
    let ranges = disjoint(ranges);
    if ranges.iter().map(|range| range.start.len() + range.end.len()).sum::<usize>() > MAX_RANGE_BYTES {
        return None;
    }

    let names = shape.wanted(&Vec::from_iter(order.iter().map(|key| key.column))).columns;
    let to_column = |(column, key): (String, &SortKey)| IndexColumn {
        column,
        descending: key.descending,
        nulls_first: key.nulls_first,
    };
    let columns = names.into_iter().zip(order).map(to_column).collect();
    Some(IndexQuery { columns, is_declared: true, ranges, limit: None })
}
