//! The decorrelation rules for all operators except regular joins.
//!
//! A row-wise operator forwards its input's [`Link`]. An operator that combines rows adds the link's columns
//! to its keys, so that it never combines the rows of different outer rows.

use std::collections::BTreeMap;

use streamkeeper_sql_expr::expr::{ScalarExpr, and_all, call, conjuncts};
use streamkeeper_sql_expr::spec::{JoinKind, SortKey, WindowKind};
use streamkeeper_sql_parser::error::SqlError;

use super::empty_group::{EmptyGroup, empty_input_result};
use super::joins::join;
use super::references::{is_correlated, is_correlated_plan};
use super::{Decorrelator, Link, LinkedRows, equalities, invalid, is_null_literal, select, unsupported};
use crate::plan::columns::ColumnUse;
use crate::plan::describe::describe;
use crate::plan::volatile::is_volatile;
use crate::plan::{Column, Node, Plan, PlanRef, Schema, all_columns, column, is_same_expr};

/// Rows with key columns that identify their outer rows.
struct KeyedRows {
    plan: Plan,
    keys: Vec<usize>,
    /// The outer value that each key equals; `None` if the keys are the domain's columns.
    outer: Option<Vec<ScalarExpr>>,
}

/// Builds the [`Link`] for rows whose key columns are at the positions `keys` of `schema`.
fn link_for_keys(
    outer: Option<Vec<ScalarExpr>>,
    schema: &[Column],
    keys: &[usize],
) -> Result<Link, SqlError> {
    let Some(outer) = outer else { return Ok(Link::Domain) };
    let on = keys.iter().zip(outer).map(|(at, outer)| call("=", vec![column(schema, *at), outer]));
    Ok(Link::Conditions(on.collect::<Result<_, _>>().map_err(invalid)?))
}

impl Decorrelator<'_> {
    /// Decorrelates a plan. With `emits_empty_group`, a plan that has an [`EmptyGroup`] row must emit it.
    pub(super) fn rewrite(&mut self, plan: Plan, emits_empty_group: bool) -> Result<LinkedRows, SqlError> {
        let is_rebuilt = matches!(
            plan.node,
            Node::Calc { .. }
                | Node::Aggregate { .. }
                | Node::Sort { .. }
                | Node::Join { kind: JoinKind::Inner, .. }
        );
        if (self.keeps_uncorrelated || !is_rebuilt) && !is_correlated_plan(&plan) {
            return Ok(LinkedRows::uncorrelated(plan));
        }

        let outer_setting = self.keeps_uncorrelated;
        self.keeps_uncorrelated |= !is_rebuilt;
        let rows = self.rewrite_node(plan, emits_empty_group);
        self.keeps_uncorrelated = outer_setting;
        rows
    }

    fn rewrite_node(&mut self, plan: Plan, emits_empty_group: bool) -> Result<LinkedRows, SqlError> {
        let Plan { node, schema } = plan;
        match node {
            Node::Calc { input, filter, projection } => {
                let input = self.rewrite(input.into_plan(), emits_empty_group)?;
                self.rewrite_calc(input, filter.iter().flat_map(conjuncts).collect(), projection, &schema)
            }
            Node::Sort { input, order, offset, fetch } => {
                self.rewrite_sort(input.into_plan(), order, offset, fetch)
            }
            Node::Join { left, right, kind, condition, ttl, .. } => {
                self.join(left.into_plan(), right.into_plan(), kind, &condition, ttl)
            }
            Node::Union { inputs } => {
                let inputs = inputs.into_iter().map(|input| self.rewrite_operand(input.into_plan(), &[], 0));
                let inputs = inputs.collect::<Result<_, _>>()?;
                self.rewrite_union(inputs, schema)
            }
            Node::Values { rows } => self.rewrite_values(&rows, schema),
            node @ (Node::Aggregate { .. } | Node::WindowAggregate { .. } | Node::Match { .. }) => {
                self.rewrite_grouping(Plan { node, schema }, emits_empty_group)
            }
            node @ Node::ChangeCodes { .. } => {
                Err(unsupported(&format!("below {}", describe(&Plan { node, schema }))))
            }
            node => self.rewrite_appending(Plan { node, schema }),
        }
    }

    /// Decorrelates an operand. Only its rows that satisfy `conditions` are needed. In these conditions, the
    /// operand's columns start at `offset`.
    pub(super) fn rewrite_operand(
        &mut self,
        plan: Plan,
        conditions: &[ScalarExpr],
        offset: usize,
    ) -> Result<LinkedRows, SqlError> {
        let affects_result =
            |group: EmptyGroup| group.may_exist(self.ctx) && group.may_match(conditions, offset, self.ctx);
        let emits_empty_group = EmptyGroup::of(&plan).is_some_and(affects_result);
        self.rewrite(plan, emits_empty_group)
    }

    /// Takes the first operand out of a node, and rewrites it.
    fn take_input(&mut self, plan: &mut Plan) -> Result<LinkedRows, SqlError> {
        let placeholder = Plan { node: Node::Values { rows: Vec::new() }, schema: Vec::new() };
        let input = replace_input(plan, placeholder);
        if plan.node.operands().into_iter().any(is_correlated_plan) {
            return Err(unsupported("in the right input of a temporal join"));
        }
        self.rewrite_operand(input, &[], 0)
    }

    /// Joins the rows with the domain, unless they have its columns already.
    pub(super) fn with_domain(&mut self, rows: LinkedRows) -> Result<LinkedRows, SqlError> {
        let LinkedRows { plan, width, link: Link::Conditions(on) } = rows else { return Ok(rows) };
        if let (Node::Values { rows }, true) = (&plan.node, on.is_empty())
            && rows.len() == 1
            && !is_volatile(&plan)
        {
            return self.rewrite_values(rows, plan.schema.clone());
        }
        let offset = plan.schema.len();
        let on = on.iter().map(|condition| self.domain.substitute(condition, offset)).collect();
        let plan = join(plan, self.domain.plan()?, JoinKind::Inner, on, [None; 2]);
        let order: Vec<usize> = (0..width).chain(offset..plan.schema.len()).collect();
        Ok(LinkedRows::reordered(plan, &order, width, Link::Domain))
    }

    /// Prepares the rows for grouping per outer row. Their link is converted to equalities if possible, and
    /// to a join with the domain otherwise.
    pub(super) fn make_groupable(&mut self, rows: LinkedRows) -> Result<LinkedRows, SqlError> {
        let rows = rows.factored();
        let is_groupable = matches!(&rows.link, Link::Conditions(on) if equalities(on).is_some());
        if is_groupable { Ok(rows) } else { self.with_domain(rows) }
    }

    fn with_outer_keys(&mut self, rows: LinkedRows) -> Result<KeyedRows, SqlError> {
        let LinkedRows { plan, width, link } = self.make_groupable(rows)?;
        let Link::Conditions(on) = link else {
            return Ok(KeyedRows { keys: (width..plan.schema.len()).collect(), plan, outer: None });
        };
        let (inner, outer) = equalities(&on).ok_or_else(|| unsupported("in this condition"))?;
        let (plan, keys) = plan.with_columns(&inner);
        Ok(KeyedRows { plan, keys, outer: Some(outer) })
    }

    fn rewrite_calc(
        &mut self,
        mut input: LinkedRows,
        filters: Vec<ScalarExpr>,
        mut projection: Vec<ScalarExpr>,
        schema: &[Column],
    ) -> Result<LinkedRows, SqlError> {
        if projection.iter().any(is_correlated) {
            input = self.with_domain(input)?;
        }

        let width = projection.len();
        let mut names: Vec<String> = schema.iter().map(|column| column.name.clone()).collect();
        let (uncorrelated, link) = match input.link {
            Link::Domain => {
                let substitute = |expr: &ScalarExpr| self.domain.substitute(expr, input.width);
                projection =
                    projection.iter().map(substitute).chain(self.domain.values(input.width)).collect();
                names.extend(self.domain.schema().into_iter().map(|column| column.name));
                (filters.iter().map(substitute).collect(), Link::Domain)
            }
            Link::Conditions(mut on) => {
                let (outer, uncorrelated): (Vec<_>, Vec<_>) = filters.into_iter().partition(is_correlated);
                on.extend(outer);
                let mut positions = BTreeMap::new();
                for needed in on.iter().flat_map(ScalarExpr::columns) {
                    positions.entry(needed).or_insert_with(|| {
                        projection.push(column(&input.plan.schema, needed));
                        names.push(format!("{}{}", super::OUTER_PREFIX, projection.len()));
                        projection.len() - 1
                    });
                }
                let on = on.iter().map(|condition| condition.remap_columns(&|at| positions[&at])).collect();
                (uncorrelated, Link::Conditions(on))
            }
        };

        let mut plan =
            input.plan.calc((!uncorrelated.is_empty()).then(|| and_all(uncorrelated)), projection, names);
        if self.keeps_uncorrelated {
            // Preserve the rowtime flags, because a scan's projection is what declares the time attribute.
            plan.schema.iter_mut().zip(schema).for_each(|(new, old)| new.rowtime |= old.rowtime);
        }
        Ok(LinkedRows { plan, width, link })
    }

    fn rewrite_sort(
        &mut self,
        input: Plan,
        order: Vec<SortKey>,
        offset: u64,
        fetch: Option<u64>,
    ) -> Result<LinkedRows, SqlError> {
        let input = self.rewrite_operand(input, &[], 0)?;
        let width = input.width;
        if input.is_uncorrelated() {
            let schema = input.plan.schema.clone();
            let node = Node::Sort { input: PlanRef::new(input.plan), order, offset, fetch };
            return Ok(LinkedRows::uncorrelated(Plan { node, schema }));
        }
        if offset == 0 && fetch.is_none() {
            return Ok(input);
        }

        // A correlated LIMIT applies per outer row, so it becomes a Top-N.
        let KeyedRows { plan, keys, outer } = self.with_outer_keys(input)?;
        let schema = plan.schema.clone();
        let link = link_for_keys(outer, &plan.schema, &keys)?;
        let node = Node::Rank {
            input: PlanRef::new(plan),
            partition: keys,
            order,
            newest_first: false,
            rank_start: offset.saturating_add(1),
            rank_end: fetch.map_or(u64::MAX, |fetch| offset.saturating_add(fetch)),
            output_rank: false,
        };
        Ok(LinkedRows { plan: Plan { node, schema }, width, link })
    }

    fn rewrite_union(&mut self, inputs: Vec<LinkedRows>, mut schema: Schema) -> Result<LinkedRows, SqlError> {
        let inputs = inputs.into_iter().map(|input| Ok(self.with_domain(input)?.plan));
        let inputs = inputs.collect::<Result<_, SqlError>>()?;
        let width = schema.len();
        schema.extend(self.domain.schema());
        Ok(LinkedRows { plan: Plan::union(inputs, schema), width, link: Link::Domain })
    }

    /// Decorrelates VALUES by computing each row from the domain.
    fn rewrite_values(&mut self, rows: &[Vec<ScalarExpr>], schema: Schema) -> Result<LinkedRows, SqlError> {
        let mut inputs = Vec::new();
        for row in rows {
            let domain = LinkedRows { plan: self.domain.plan()?, width: 0, link: Link::Domain };
            inputs.push(self.rewrite_calc(domain, Vec::new(), row.clone(), &schema)?);
        }
        match <[LinkedRows; 1]>::try_from(inputs) {
            Ok([only]) => Ok(only),
            Err(inputs) => self.rewrite_union(inputs, schema),
        }
    }

    /// Decorrelates an operator that emits its keys, followed by its results.
    fn rewrite_grouping(&mut self, mut plan: Plan, emits_empty_group: bool) -> Result<LinkedRows, SqlError> {
        let defaults = match &plan.node {
            Node::Aggregate { keys, calls, .. } if keys.is_empty() && emits_empty_group => {
                Some(calls.iter().map(empty_input_result).collect())
            }
            _ => None,
        };

        let input = self.take_input(&mut plan)?;
        let KeyedRows { plan: input, keys: added, outer } = self.with_outer_keys(input)?;

        let width = plan.schema.len();
        let first = add_keys(&mut plan.node, &added);
        let key = |at: &usize| Column { window: None, ..input.schema[*at].clone().materialized() };
        plan.schema.splice(first..first, added.iter().map(key));
        replace_input(&mut plan, input);

        if added.is_empty() {
            return Ok(LinkedRows::uncorrelated(plan));
        }

        let end = first + added.len();
        let order: Vec<usize> = (0..first).chain(end..plan.schema.len()).chain(first..end).collect();
        let plan = select(plan, &order);
        let link = link_for_keys(outer, &plan.schema, &(width..plan.schema.len()).collect::<Vec<_>>())?;
        let rows = LinkedRows { plan, width, link };
        match defaults {
            Some(defaults) => self.with_empty_groups(rows, defaults),
            None => Ok(rows),
        }
    }

    /// Adds a row with `defaults` for each value of the domain that has no group.
    fn with_empty_groups(
        &mut self,
        groups: LinkedRows,
        defaults: Vec<ScalarExpr>,
    ) -> Result<LinkedRows, SqlError> {
        let width = groups.width;
        let offset = self.domain.width();

        let on = match &groups.link {
            Link::Domain => vec![self.domain.matches(0, offset + width)],
            Link::Conditions(on) => {
                on.iter().map(|c| self.domain.substitute(&c.remap_columns(&|at| at + offset), 0)).collect()
            }
        };
        let plan = join(self.domain.plan()?, groups.plan, JoinKind::Left, on, [None; 2]);

        let results = all_columns(&plan.schema).into_iter().skip(offset).zip(defaults);
        let results = results.map(|(result, default)| match is_null_literal(&default) {
            true => Ok(result),
            false => call("COALESCE", vec![result, default]).map_err(invalid),
        });
        let mut projection = results.collect::<Result<Vec<_>, _>>()?;
        projection.extend(self.domain.values(0));

        let names =
            (offset..offset + width).chain(0..offset).map(|at| plan.schema[at].name.clone()).collect();
        Ok(LinkedRows { plan: plan.calc(None, projection, names), width, link: Link::Domain })
    }

    /// Decorrelates an operator that emits the columns of its first input, followed by its own.
    fn rewrite_appending(&mut self, mut plan: Plan) -> Result<LinkedRows, SqlError> {
        let mut input = self.take_input(&mut plan)?;
        if is_correlated_plan(&plan) {
            input = self.with_domain(input)?;
        }
        let width = plan.schema.len();
        let input_width = input.width;
        let (input, link) = if keys_mut(&mut plan.node).is_some() {
            let KeyedRows { plan: input, keys, outer } = self.with_outer_keys(input)?;
            add_keys(&mut plan.node, &keys);
            let link = link_for_keys(outer, &input.schema, &keys)?;
            (input, link)
        } else {
            (input.plan, input.link)
        };
        let end = input.schema.len();
        let new_position = |at: usize| if at < input_width { at } else { at - input_width + end };
        for column_use in plan.node.column_uses() {
            if let ColumnUse::Expression(expr) = column_use {
                *expr = self.domain.substitute(&expr.remap_columns(&new_position), input_width);
            }
        }

        let added =
            input.schema[input_width..].iter().map(|c| Column { window: None, ..c.clone().materialized() });
        plan.schema.splice(input_width..input_width, added);
        replace_input(&mut plan, input);
        let order: Vec<usize> =
            (0..input_width).chain(end..plan.schema.len()).chain(input_width..end).collect();
        Ok(LinkedRows::reordered(plan, &order, width, link))
    }
}

/// Replaces the first operand, and returns the previous one.
fn replace_input(plan: &mut Plan, mut input: Plan) -> Plan {
    if let Some(operand) = plan.node.operands_mut().into_iter().next() {
        std::mem::swap(operand, &mut input);
    }
    input
}

/// The keys by which a node combines rows; `None` if it processes each row alone.
fn keys_mut(node: &mut Node) -> Option<&mut Vec<usize>> {
    match node {
        Node::WindowTvf { window, keys, .. } if matches!(window.kind, WindowKind::Session { .. }) => {
            Some(keys)
        }
        Node::Aggregate { keys, .. }
        | Node::WindowAggregate { keys, .. }
        | Node::Deduplicate { keys, .. }
        | Node::RowNumber { partition: keys, .. }
        | Node::Over { partition: keys, .. }
        | Node::Rank { partition: keys, .. }
        | Node::WindowRank { partition: keys, .. }
        | Node::Match { partition: keys, .. } => Some(keys),
        _ => None,
    }
}

/// Appends keys to a node's keys, and returns the previous number of keys.
fn add_keys(node: &mut Node, added: &[usize]) -> usize {
    keys_mut(node).map_or(0, |keys| {
        keys.extend(added);
        keys.len() - added.len()
    })
}

/// The conjuncts of a condition, with `(a AND b) OR (a AND c)` written as `a AND (b OR c)`.
pub(crate) fn factor_conjuncts(condition: &ScalarExpr) -> Vec<ScalarExpr> {
    let ScalarExpr::Call { function: "OR", args, .. } = condition else { return vec![condition.clone()] };
    let arms: Vec<Vec<ScalarExpr>> =
        args.iter().map(|arm| conjuncts(arm).iter().flat_map(factor_conjuncts).collect()).collect();
    let contains = |arm: &[ScalarExpr], part: &ScalarExpr| arm.iter().any(|other| is_same_expr(other, part));
    let is_common =
        |part: &&ScalarExpr| part.is_deterministic() && arms.iter().all(|arm| contains(arm, part));
    let mut common: Vec<ScalarExpr> = arms.iter().take(1).flatten().filter(is_common).cloned().collect();
    let rest = |arm: &Vec<ScalarExpr>| {
        and_all(arm.iter().filter(|part| !contains(&common, part)).cloned().collect())
    };
    match call("OR", arms.iter().map(rest).collect()) {
        Ok(rest) if !common.is_empty() => {
            common.push(rest);
            common
        }
        _ => vec![condition.clone()],
    }
}
