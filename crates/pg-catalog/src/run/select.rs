//! Evaluates queries. Each stage of a `SELECT` produces a list of frames, where a frame holds one row per
//! [register](crate::plan).

use std::cmp::Ordering;
use std::collections::{HashMap, HashSet};
use std::rc::Rc;

use sqlparser::ast::SetOperator;

use super::{Executor, MAX_DEPTH};
use crate::plan::{Aggregate, Direction, Expr, JoinStep, Query, QueryBody, Row, Rows, Select, Source};
use crate::store::Store;
use crate::{Activity, Result, Value, error};

/// Hash index over the rows of a join step that pass its filters.
pub(super) type Index = HashMap<Vec<Value>, Vec<Row>>;

/// One row per join step, followed by the aggregate and window results computed so far.
type Frame = Vec<Row>;

/// Bytes that an allocation costs in addition to its contents, including the pointer to it.
const ALLOCATION_OVERHEAD_BYTES: usize = 48;

fn compare<'a>(keys: impl Iterator<Item = (&'a Value, &'a Value, Direction)>) -> Ordering {
    let mut orders = keys.map(|(a, b, direction)| {
        let is_reversed =
            if a.is_null() || b.is_null() { direction.nulls_first } else { direction.is_descending };
        if is_reversed { b.cmp(a) } else { a.cmp(b) }
    });
    orders.find(|order| order.is_ne()).unwrap_or(Ordering::Equal)
}

fn sort<T>(items: &mut [(Vec<Value>, T)], order: &[(Expr, Direction)]) {
    items.sort_by(|a, b| compare(a.0.iter().zip(&b.0).zip(order).map(|((a, b), by)| (a, b, by.1))));
}

impl Executor<'_> {
    pub(super) fn run_query(&mut self, query: &Query) -> Result<Rows> {
        if let Some(rows) = &self.cached_results[query.id] {
            return Ok(rows.clone());
        }
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err(error("54001", "stack depth limit exceeded"));
        }
        self.charge_steps(10)?;
        let rows = Rows::from(match &query.body {
            QueryBody::Select(select) => self.run_select(select, query.columns.len())?,
            QueryBody::Values(rows) => {
                rows.iter().map(|row| self.eval_retained(row).map(Row::from)).collect::<Result<_>>()?
            }
            QueryBody::Set { operator, is_all, left, right, work } => {
                self.run_set_operation(*operator, *is_all, left, right, *work)?
            }
        });
        self.depth -= 1;
        if query.outer_registers.is_empty() {
            self.cached_results[query.id] = Some(rows.clone());
        }
        Ok(rows)
    }

    /// Evaluates expressions whose values are retained, and charges their memory.
    fn eval_retained<'e>(&mut self, exprs: impl IntoIterator<Item = &'e Expr>) -> Result<Vec<Value>> {
        let values = self.eval_all(exprs)?;
        self.charge_bytes(ALLOCATION_OVERHEAD_BYTES + size_of_val(&*values))?;
        Ok(values)
    }

    fn run_set_operation(
        &mut self,
        operator: SetOperator,
        is_all: bool,
        left: &Query,
        right: &Query,
        working_table: Option<usize>,
    ) -> Result<Vec<Row>> {
        let mut seen = HashSet::new();
        let mut new_rows = |executor: &mut Self, query: &Query| -> Result<Vec<Row>> {
            let rows = executor.run_query(query)?;
            executor.charge_bytes(rows.len() * ALLOCATION_OVERHEAD_BYTES)?;
            if !is_all {
                rows.iter()
                    .flat_map(|row| row.iter())
                    .try_for_each(|value| executor.charge_comparison(value))?;
            }
            Ok(rows.iter().filter(|row| is_all || seen.insert(Row::clone(row))).cloned().collect())
        };

        let mut rows = new_rows(self, left)?;
        if let Some(working_table) = working_table {
            let mut processed = 0;
            while processed < rows.len() {
                self.cached_results[working_table] = Some(rows[processed..].into());
                processed = rows.len();
                rows.extend(new_rows(self, right)?);
            }
        } else if operator == SetOperator::Union {
            rows.extend(new_rows(self, right)?);
        } else {
            let right_rows = self.run_query(right)?;
            right_rows
                .iter()
                .flat_map(|row| row.iter())
                .try_for_each(|value| self.charge_comparison(value))?;
            let right_rows: HashSet<_> = right_rows.iter().collect();
            rows.retain(|row| right_rows.contains(row) == (operator == SetOperator::Intersect));
        }
        Ok(rows)
    }

    fn scan_source(&mut self, source: &Source) -> Result<Rows> {
        Ok(match source {
            Source::Store(Store::Settings) => self
                .settings()
                .into_iter()
                .map(|(name, value)| Row::from([name.into(), value.into()]))
                .collect(),
            Source::Store(Store::Activity) => {
                let rows: Rows = self.session.activity().into_iter().map(Activity::into_row).collect();
                self.charge_bytes(rows.iter().flat_map(|row| row.iter()).map(Value::bytes).sum())?;
                rows
            }
            Source::Store(store) => (self.catalog)().rows(*store),
            Source::Query(query) => self.run_query(query)?,
            Source::WorkingTable(id) => self.cached_results[*id].clone().unwrap_or_default(),
            Source::Elements(array) => {
                let array = self.eval(array)?;
                self.charge_bytes(array.items().len() * 2 * ALLOCATION_OVERHEAD_BYTES)?;
                let row = |(item, number): (&Value, i64)| match item {
                    Value::Record(fields) => fields.iter().cloned().chain([number.into()]).collect(),
                    _ => Row::from([item.clone(), number.into()]),
                };
                array.items().iter().zip(1..).map(row).collect()
            }
        })
    }

    /// Returns the hash index of an uncorrelated join step, and builds it on first use.
    fn join_index(&mut self, step: &JoinStep) -> Result<Rc<Index>> {
        if let Some(index) = &self.indexes[step.id] {
            return Ok(index.clone());
        }

        let mut index = Index::new();
        for row in self.scan_source(&step.source)?.iter() {
            self.registers[step.id] = row.clone();
            if self.all_true(&step.filters)? {
                let key = self.eval_retained(step.keys.iter().map(|key| &key.0))?;
                if !key.iter().any(Value::is_null) {
                    index.entry(key).or_default().push(row.clone());
                }
            }
        }
        Ok(self.indexes[step.id].insert(Rc::new(index)).clone())
    }

    /// Runs the nested-loop join from the step at `position` onward, and appends a frame for each joined row.
    fn join(&mut self, steps: &[JoinStep], position: usize, frames: &mut Vec<Frame>) -> Result<()> {
        let Some(step) = steps.get(position) else {
            self.charge_bytes(ALLOCATION_OVERHEAD_BYTES + steps.len() * size_of::<Row>())?;
            frames.push(steps.iter().map(|step| self.registers[step.id].clone()).collect());
            return Ok(());
        };

        let (index, scanned);
        let rows = if step.is_uncorrelated {
            index = self.join_index(step)?;
            index.get(&self.eval_all(step.keys.iter().map(|key| &key.1))?).map_or(&[][..], Vec::as_slice)
        } else {
            scanned = self.scan_source(&step.source)?;
            &scanned
        };
        self.charge_steps(1 + rows.len())?;

        self.depth += 1;
        let mut has_match = false;
        for row in rows {
            self.registers[step.id] = row.clone();
            if self.all_true(&step.conditions)? {
                has_match = true;
                if self.all_true(&step.post_join_conditions)? {
                    self.join(steps, position + 1, frames)?;
                }
            }
        }
        if step.is_outer && !has_match {
            self.registers[step.id] = Row::default();
            if self.all_true(&step.post_join_conditions)? {
                self.join(steps, position + 1, frames)?;
            }
        }
        self.depth -= 1;
        Ok(())
    }

    fn load_frame(&mut self, select: &Select, frame: &Frame) {
        for (id, row) in
            select.steps.iter().map(|step| step.id).chain(select.precomputed_calls.id..).zip(frame)
        {
            self.registers[id] = row.clone();
        }
    }

    fn run_select(&mut self, select: &Select, width: usize) -> Result<Vec<Row>> {
        let mut frames = Vec::new();
        // Skip the join if any inner-joined table is empty, to avoid combining the other tables in vain.
        let mut has_rows = self.all_true(&select.constant_conditions)?;
        for step in select.steps.iter().filter(|step| step.is_uncorrelated && !step.is_outer) {
            has_rows = has_rows && !self.join_index(step)?.is_empty();
        }
        if has_rows {
            self.join(&select.steps, 0, &mut frames)?;
        }

        if let Some(keys) = &select.group_by {
            frames = self.group(select, keys, frames)?;
        }
        if !select.precomputed_calls.windows.is_empty() {
            self.assign_row_numbers(select, &mut frames)?;
        }

        let mut rows = Vec::new();
        for frame in frames {
            self.load_frame(select, &frame);
            if select.precomputed_calls.set_returning_calls.is_empty() {
                rows.push(self.eval_retained(&select.outputs)?);
                continue;
            }
            let sets = self.eval_all(&select.precomputed_calls.set_returning_calls)?;
            for position in 0..sets.iter().map(|set| set.items().len()).max().unwrap_or(0) {
                self.registers[select.precomputed_calls.id + 2] =
                    sets.iter().map(|set| set.items().get(position).cloned().into()).collect();
                rows.push(self.eval_retained(&select.outputs)?);
            }
        }

        rows.sort_by(|a, b| {
            compare(select.order.iter().map(|&(position, direction)| (&a[position], &b[position], direction)))
        });
        if let Some(positions) = &select.distinct {
            let mut seen = HashSet::new();
            rows.retain(|row| {
                seen.insert(positions.iter().map(|position| row[*position].clone()).collect::<Vec<_>>())
            });
        }
        let offset = self.eval_row_count(&select.offset, "OFFSET", "2201X")?.unwrap_or(0);
        let limit = self.eval_row_count(&select.limit, "LIMIT", "2201W")?.unwrap_or(usize::MAX);
        Ok(rows
            .into_iter()
            .skip(offset)
            .take(limit)
            .map(|row| row.into_iter().take(width).collect())
            .collect())
    }

    fn eval_row_count(
        &mut self,
        expr: &Option<Expr>,
        clause: &str,
        code: &'static str,
    ) -> Result<Option<usize>> {
        let Some(Value::Int(count)) = expr.as_ref().map(|expr| self.eval(expr)).transpose()? else {
            return Ok(None);
        };
        usize::try_from(count).map(Some).map_err(|_| error(code, format!("{clause} must not be negative")))
    }

    /// Returns one frame per group: the group's first frame, extended with the aggregate results.
    fn group(&mut self, select: &Select, keys: &[Expr], frames: Vec<Frame>) -> Result<Vec<Frame>> {
        let mut groups: Vec<Vec<Frame>> = if keys.is_empty() { vec![Vec::new()] } else { Vec::new() };
        let mut positions = HashMap::new();
        for frame in frames {
            self.load_frame(select, &frame);
            let next = positions.len();
            let position = *positions.entry(self.eval_retained(keys)?).or_insert(next);
            groups.resize_with(groups.len().max(position + 1), Vec::new);
            groups[position].push(frame);
        }

        let mut frames = Vec::new();
        for group in groups {
            self.charge_bytes(select.precomputed_calls.aggregates.len() * size_of::<Value>())?;
            let aggregates = select
                .precomputed_calls
                .aggregates
                .iter()
                .map(|aggregate| self.aggregate(select, aggregate, &group));
            let aggregates = aggregates.collect::<Result<Row>>()?;
            let mut frame =
                group.into_iter().next().unwrap_or_else(|| vec![Row::default(); select.steps.len()]);
            frame.push(aggregates);
            self.load_frame(select, &frame);
            if self.all_true(&select.having)? {
                frames.push(frame);
            }
        }
        Ok(frames)
    }

    fn aggregate(&mut self, select: &Select, aggregate: &Aggregate, group: &[Frame]) -> Result<Value> {
        let name = aggregate.name.as_str();
        let mut inputs = Vec::new();
        for frame in group {
            self.load_frame(select, frame);
            if self.all_true(&aggregate.filter)? {
                inputs.push((
                    self.eval_retained(aggregate.order.iter().map(|by| &by.0))?,
                    self.eval_all(&aggregate.args)?,
                ));
            }
        }

        inputs.retain(|(_, args)| name == "array_agg" || !args[0].is_null());
        if aggregate.is_distinct {
            inputs.sort_by(|a, b| a.1.cmp(&b.1));
            inputs.dedup_by(|a, b| a.1 == b.1);
        }
        sort(&mut inputs, &aggregate.order);

        let values = inputs.iter().map(|(_, args)| &args[0]);
        Ok(match name {
            "count" => (inputs.len() as i64).into(),
            _ if inputs.is_empty() => Value::Null,
            "sum" => values.map(Value::int).sum::<i64>().into(),
            "min" | "bool_and" | "every" => values.min().cloned().into(),
            "max" | "bool_or" => values.max().cloned().into(),
            "array_agg" => Value::array(values.cloned()),
            _ => {
                let parts = || inputs.iter().flat_map(|(_, args)| args.iter().rev().map(Value::str)).skip(1);
                self.charge_bytes(parts().map(str::len).sum())?;
                parts().collect::<String>().into()
            }
        })
    }

    /// Adds the values of `row_number()` to each frame.
    fn assign_row_numbers(&mut self, select: &Select, frames: &mut [Frame]) -> Result<()> {
        let mut numbers = vec![Vec::new(); frames.len()];
        for (partition, order) in &select.precomputed_calls.windows {
            let mut keyed = Vec::new();
            for (position, frame) in frames.iter().enumerate() {
                self.load_frame(select, frame);
                keyed.push((
                    self.eval_retained(order.iter().map(|by| &by.0))?,
                    (self.eval_retained(partition)?, position),
                ));
            }
            sort(&mut keyed, order);
            let mut counts = HashMap::new();
            for (_, (partition, position)) in keyed {
                numbers[position]
                    .push(Value::Int(*counts.entry(partition).and_modify(|count| *count += 1).or_insert(1)));
            }
        }
        for (frame, numbers) in frames.iter_mut().zip(numbers) {
            frame.resize(select.steps.len() + 1, Row::default());
            frame.push(numbers.into());
        }
        Ok(())
    }
}
