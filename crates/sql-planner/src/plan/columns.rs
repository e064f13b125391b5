//! Column metadata of plan nodes: which columns a node reads, forwards or can drop, and which input rows each
//! output row depends on.
//!
//! Column pruning, filter pushdown, event-time analysis and partitioning all use this module, so they need no
//! changes for a new kind of node.
//!
//! Invariant: input positions index the concatenated columns of all inputs, as in a join condition.

use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::pattern::Condition;
use streamkeeper_sql_expr::spec::{AggregateCall, JoinKind, SortKey, WindowKind};

use super::{Node, Plan, WindowSource};

/// A node's reference to input columns.
pub(crate) enum ColumnUse<'a> {
    /// An operand's index, and a column position within that operand.
    Column(usize, &'a mut usize),
    /// An expression over the concatenated columns of all operands.
    Expression(&'a mut ScalarExpr),
    /// An implicit use of all input columns.
    All,
}

/// The input rows that an output row depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RowDependency<'a> {
    /// Every input row is emitted unchanged.
    Itself,
    /// A single input row.
    Row,
    /// The input rows that are equal in these columns.
    Group(&'a [usize]),
    /// Arbitrary input rows, such as those that match a join condition.
    Any,
}

impl Plan {
    /// For each output column, the input positions that it copies: none for a computed column, and several
    /// for a union. A copy of a time attribute has the same properties as the original.
    pub fn origins(&self) -> Vec<Vec<usize>> {
        let width = self.schema.len();
        let mut origins: Vec<Vec<usize>> = match &self.node {
            Node::Scan { .. } | Node::Values { .. } | Node::ChangeCodes { .. } => Vec::new(),
            Node::Calc { projection, .. } => {
                let copied = |expr: &ScalarExpr| match expr {
                    ScalarExpr::Column { index, .. } => vec![*index],
                    _ => Vec::new(),
                };
                projection.iter().map(copied).collect()
            }
            Node::Aggregate { keys, .. }
            | Node::WindowAggregate { keys, .. }
            | Node::Match { partition: keys, .. } => keys.iter().map(|key| vec![*key]).collect(),
            Node::Union { inputs } => {
                (0..width).map(|at| (0..inputs.len()).map(|input| input * width + at).collect()).collect()
            }
            Node::MultiJoin { inputs, key, references, .. } => {
                let mut end = inputs[0].schema.len();
                let mut copied = Vec::from_iter(0..end);
                for (input, reference) in inputs[1..].iter().zip(references) {
                    let first_added = end + key.len() + reference.len();
                    end += input.schema.len();
                    copied.extend(first_added..end);
                }
                copied.into_iter().map(|at| vec![at]).collect()
            }
            // These nodes emit their inputs' columns first. A semi join emits none of its right input.
            Node::WindowTvf { .. }
            | Node::RowNumber { .. }
            | Node::Over { .. }
            | Node::Rank { .. }
            | Node::WindowRank { .. }
            | Node::Join { .. }
            | Node::TemporalJoin { .. }
            | Node::LookupJoin { .. }
            | Node::Deduplicate { .. }
            | Node::TemporalFilter { .. }
            | Node::Unnest { .. }
            | Node::Predict { .. }
            | Node::Shared { .. }
            | Node::ExactRetractions { .. }
            | Node::Sort { .. } => {
                let forwarded = self.node.operands().iter().map(|operand| operand.schema.len()).sum();
                (0..forwarded).map(|at| vec![at]).collect()
            }
        };
        origins.resize(width, Vec::new());
        origins
    }

    /// The operand that an output column is copied from, and the column's position there. For a union,
    /// returns the first operand.
    pub fn origin(&self, column: usize) -> Option<(usize, usize)> {
        let mut position = *self.origins()[column].first()?;
        for (index, operand) in self.node.operands().into_iter().enumerate() {
            if position < operand.schema.len() {
                return Some((index, position));
            }
            position -= operand.schema.len();
        }
        None
    }

    /// The input whose rows a stateful node emits once each, with further columns appended. A consumer that reads
    /// none of these can read that input instead.
    pub(crate) fn extended_input(&self) -> Option<&Plan> {
        match &self.node {
            Node::Over { input, .. }
            | Node::RowNumber { input, .. }
            | Node::TemporalJoin { left: input, kind: JoinKind::Left, .. } => Some(input),
            Node::WindowTvf { input, window, .. } if matches!(window.kind, WindowKind::Session { .. }) => {
                Some(input)
            }
            _ => None,
        }
    }

    /// Stops computing the columns that are not in `needed`, where the node allows it. `needed` must be
    /// ascending. Returns the old positions of the remaining columns.
    pub(crate) fn prune_outputs(&mut self, needed: &[usize]) -> Vec<usize> {
        let mut retained = vec![true; self.schema.len()];
        // `producers` has one element for each output column from `first` on.
        fn retain<T>(producers: &mut Vec<T>, first: usize, needed: &[usize], retained: &mut [bool]) {
            let mut at = first;
            producers.retain(|_| {
                retained[at] = needed.binary_search(&at).is_ok();
                at += 1;
                retained[at - 1]
            });
        }

        // A batch needs at least one column, so an aggregation without keys retains one aggregate.
        let needed_or_first = |keys: usize, calls: usize| match needed.first() {
            Some(first) if keys > 0 || *first < calls => needed,
            _ => &[0],
        };
        match &mut self.node {
            Node::Scan { columns, .. } => retain(columns, 0, needed, &mut retained),
            Node::Values { rows } => {
                retained.iter_mut().enumerate().for_each(|(at, retained)| *retained = needed.contains(&at));
                rows.iter_mut().for_each(|row| retain(row, 0, needed, &mut retained));
            }
            Node::Calc { projection, .. } => retain(projection, 0, needed, &mut retained),
            Node::Aggregate { keys, calls, .. } => {
                let needed = needed_or_first(keys.len(), calls.len());
                retain(calls, keys.len(), needed, &mut retained);
            }
            Node::WindowAggregate { keys, calls, properties, .. } => {
                retain(properties, keys.len() + calls.len(), needed, &mut retained);
                let needed = needed_or_first(keys.len(), calls.len());
                retain(calls, keys.len(), needed, &mut retained);
            }
            // Unused measures can be dropped, because they do not affect which rows match.
            Node::Match { partition, pattern, .. } => {
                retain(&mut pattern.measures, partition.len(), needed, &mut retained);
            }
            Node::Over { input, calls, .. } => retain(calls, input.schema.len(), needed, &mut retained),
            Node::Rank { input, output_rank, .. } | Node::WindowRank { input, output_rank, .. } => {
                *output_rank = needed.contains(&input.schema.len());
                retained[input.schema.len()..].fill(*output_rank);
            }
            _ => {}
        }
        let retained: Vec<usize> = (0..retained.len()).filter(|at| retained[*at]).collect();
        self.schema = retained.iter().map(|at| self.schema[*at].clone()).collect();
        retained
    }
}

impl Node {
    /// All references of the node to the columns of its operands.
    pub(crate) fn column_uses(&mut self) -> Vec<ColumnUse<'_>> {
        fn sort_columns(order: &mut [SortKey]) -> impl Iterator<Item = &mut usize> {
            order.iter_mut().map(|key| &mut key.column)
        }
        fn call_columns(calls: &mut [AggregateCall]) -> impl Iterator<Item = &mut usize> {
            calls.iter_mut().flat_map(|call| call.args.iter_mut().chain(&mut call.filter))
        }
        fn input_column_uses<'a>(columns: impl Iterator<Item = &'a mut usize>) -> Vec<ColumnUse<'a>> {
            columns.map(|column| ColumnUse::Column(0, column)).collect()
        }

        match self {
            Self::Scan { .. } | Self::Union { .. } => Vec::new(),
            Self::Values { rows } => rows.iter_mut().flatten().map(ColumnUse::Expression).collect(),
            Self::Calc { filter, projection, .. } => {
                projection.iter_mut().chain(filter).map(ColumnUse::Expression).collect()
            }
            Self::WindowTvf { time, keys, .. } | Self::Deduplicate { time, keys, .. } => {
                input_column_uses(keys.iter_mut().chain([time]))
            }
            Self::Aggregate { keys, calls, .. } => {
                input_column_uses(keys.iter_mut().chain(call_columns(calls)))
            }
            Self::WindowAggregate { keys, calls, source, .. } => {
                let window = match source {
                    WindowSource::Attached { start, end } => vec![start, end],
                    WindowSource::Time { column } => vec![column],
                };
                input_column_uses(keys.iter_mut().chain(call_columns(calls)).chain(window))
            }
            Self::RowNumber { partition, order, .. } | Self::Rank { partition, order, .. } => {
                input_column_uses(partition.iter_mut().chain(sort_columns(order)))
            }
            Self::Over { partition, order, calls, .. } => {
                input_column_uses(partition.iter_mut().chain(sort_columns(order)).chain(call_columns(calls)))
            }
            Self::WindowRank { partition, start, end, order, .. } => {
                input_column_uses(partition.iter_mut().chain(sort_columns(order)).chain([start, end]))
            }
            Self::Match { partition, order, pattern, .. } => input_column_uses(
                partition.iter_mut().chain(sort_columns(order)).chain(pattern.columns_mut()),
            ),
            Self::Join { condition, .. } => condition.iter_mut().map(ColumnUse::Expression).collect(),
            Self::LookupJoin { condition, stored_by, .. } => condition
                .iter_mut()
                .map(ColumnUse::Expression)
                .chain(input_column_uses(stored_by.iter_mut()))
                .collect(),
            Self::TemporalJoin { condition, left_time, right_time, key, .. } => {
                let right_uses =
                    key.iter_mut().chain([right_time]).map(|column| ColumnUse::Column(1, column));
                let condition_uses = condition.iter_mut().map(ColumnUse::Expression);
                condition_uses.chain([ColumnUse::Column(0, left_time)]).chain(right_uses).collect()
            }
            Self::TemporalFilter { condition, .. } => vec![ColumnUse::Column(0, &mut condition.column)],
            Self::Unnest { collection, .. } => vec![ColumnUse::Expression(collection)],
            Self::Predict { text, .. } => vec![ColumnUse::Column(0, text)],
            Self::ChangeCodes { .. } | Self::Shared { .. } | Self::MultiJoin { .. } => vec![ColumnUse::All],
            Self::ExactRetractions { identity, .. } => input_column_uses(identity.columns.iter_mut()),
            Self::Sort { order, .. } => input_column_uses(sort_columns(order)),
        }
    }

    /// The expressions among the node's [column uses](Self::column_uses), for a caller that only reads them.
    pub(crate) fn expressions(&self) -> Vec<&ScalarExpr> {
        match self {
            Self::Values { rows } => rows.iter().flatten().collect(),
            Self::Calc { filter, projection, .. } => projection.iter().chain(filter).collect(),
            Self::Join { condition, .. }
            | Self::LookupJoin { condition, .. }
            | Self::TemporalJoin { condition, .. } => condition.iter().collect(),
            Self::Unnest { collection, .. } => vec![collection],
            Self::Scan { .. }
            | Self::WindowTvf { .. }
            | Self::Aggregate { .. }
            | Self::WindowAggregate { .. }
            | Self::RowNumber { .. }
            | Self::Over { .. }
            | Self::Rank { .. }
            | Self::WindowRank { .. }
            | Self::Match { .. }
            | Self::Deduplicate { .. }
            | Self::TemporalFilter { .. }
            | Self::Predict { .. }
            | Self::ChangeCodes { .. }
            | Self::Shared { .. }
            | Self::ExactRetractions { .. }
            | Self::MultiJoin { .. }
            | Self::Union { .. }
            | Self::Sort { .. } => Vec::new(),
        }
    }

    /// The expressions that the node evaluates for rows, including those of a pattern.
    pub fn all_expressions(&self) -> Vec<&ScalarExpr> {
        let Self::Match { pattern, .. } = self else { return self.expressions() };
        let conditions = pattern.conditions.iter().flatten().filter_map(|condition| match condition {
            Condition::Of(condition) => Some(condition),
            Condition::Column(_) => None,
        });
        conditions.chain(&pattern.measures).map(|expression| &expression.expr).collect()
    }

    /// The input rows that each output row depends on.
    pub fn reach(&self) -> RowDependency<'_> {
        match self {
            Self::Union { .. } | Self::Sort { offset: 0, fetch: None, .. } => RowDependency::Itself,
            Self::WindowTvf { window, keys, .. } => match window.kind {
                WindowKind::Session { .. } => RowDependency::Group(keys),
                _ => RowDependency::Row,
            },
            Self::Scan { .. }
            | Self::Values { .. }
            | Self::Calc { .. }
            | Self::LookupJoin { .. }
            | Self::TemporalFilter { .. }
            | Self::Unnest { .. }
            | Self::Predict { .. }
            | Self::Shared { .. }
            | Self::ChangeCodes { .. } => RowDependency::Row,
            Self::Aggregate { keys, .. }
            | Self::WindowAggregate { keys, .. }
            | Self::Deduplicate { keys, .. }
            | Self::RowNumber { partition: keys, .. }
            | Self::Over { partition: keys, .. }
            | Self::Rank { partition: keys, .. }
            | Self::WindowRank { partition: keys, .. }
            | Self::Match { partition: keys, .. } => RowDependency::Group(keys),
            Self::ExactRetractions { identity, .. } => RowDependency::Group(&identity.columns),
            Self::Join { .. } | Self::MultiJoin { .. } | Self::TemporalJoin { .. } | Self::Sort { .. } => {
                RowDependency::Any
            }
        }
    }

    /// The column of the first input whose watermark the node waits for, if any. That column must remain an
    /// event-time attribute.
    pub fn waits_for(&self) -> Option<usize> {
        match self {
            Self::WindowTvf { time, .. }
            | Self::Deduplicate { time, .. }
            | Self::WindowAggregate { source: WindowSource::Time { column: time }, .. }
            | Self::TemporalJoin { left_time: time, .. } => Some(*time),
            _ => None,
        }
    }
}
