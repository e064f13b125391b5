//! Adds [`Node::ExactRetractions`] where a consumer could not otherwise match retractions to their rows.
//!
//! The node is placed directly after the cause of the mismatch, where the columns that identify a row still
//! exist, and before any filter that could drop a retraction.
//!
//! Invariant: a rewritten plan has the same columns, and a plan with exact retractions is left as it is.

use std::collections::BTreeSet;
use std::sync::Arc;

use streamkeeper_sql_expr::expr::{ScalarExpr, and_all, conjuncts, literal_boolean};
use streamkeeper_sql_expr::spec::JoinKind;

use super::{
    Multiplicity, RetractionAnalysis, Retractions, RowIdentity, assigns_windows_by_change_time, is_repeatable,
};
use crate::plan::changelog::is_changelog;
use crate::plan::dag::Rewrites;
use crate::plan::describe::describe;
use crate::plan::join::is_append_join;
use crate::plan::keys::{Keys, has_one_match, partition_columns};
use crate::plan::{Column, Node, Plan, PlanRef, Schema, Table, all_columns, column};

/// What a node needs to process the retractions of one input.
#[derive(PartialEq)]
enum Requirement {
    /// The retractions are already exact enough.
    Met,
    /// The node must match retractions by row identity.
    Identity,
    /// The retractions must be made exact first.
    Exactness,
}

impl RetractionAnalysis {
    /// Rewrites the plan so that each of its operators can match retractions. Returns the retractions of the
    /// plan's output.
    pub fn protect_operators(self, plan: &mut Plan) -> Retractions {
        self.ensure_exact_retractions(plan, &mut Rewrites::default())
    }

    fn ensure_exact_retractions(
        self,
        plan: &mut Plan,
        rewrites: &mut Rewrites<(PlanRef, Retractions)>,
    ) -> Retractions {
        let mut inputs = Vec::new();
        for side in 0..retracting_inputs(plan) {
            let slot = plan.node.operand_refs_mut().swap_remove(side);
            let input = std::mem::replace(slot, PlanRef::new(Plan::placeholder()));
            let (protected, mut retractions) = rewrites.of(input, |mut input, rewrites| {
                let retractions = self.ensure_exact_retractions(&mut input, rewrites);
                (PlanRef::new(input), retractions)
            });
            *slot = protected;

            if requirement(plan, side, &retractions) == Requirement::Exactness {
                plan.node.operand_refs_mut().swap_remove(side).replace(|input| self.make_exact(input));
                retractions = Retractions::exact(retractions.columns.len());
            }
            inputs.push(retractions);
        }
        self.of_node(plan, inputs)
    }

    /// Collects the operators that would retain stale rows when matching retractions by whole rows, as older
    /// plans do.
    pub fn find_exposed_operators(self, plan: &Plan, exposed: &mut Vec<String>) -> Retractions {
        let mut inputs = Vec::new();
        for (side, input) in plan.inputs().into_iter().enumerate().take(retracting_inputs(plan)) {
            let retractions = self.find_exposed_operators(input, exposed);
            if requirement(plan, side, &retractions) != Requirement::Met {
                exposed.push(describe(plan));
            }
            inputs.push(retractions);
        }
        self.of_node(plan, inputs)
    }

    /// Rewrites the plan to produce the same relation with exact retractions.
    pub fn make_exact(self, mut plan: Plan) -> Plan {
        if self.of(&plan).is_exact() {
            return plan;
        }
        let input_count = retracting_inputs(&plan);
        for input in plan.node.operands_mut().into_iter().take(input_count) {
            input.replace(|input| self.make_exact(input));
        }
        if self.of(&plan).is_exact() {
            return plan;
        }

        let Plan { node, schema } = plan;
        match node {
            Node::Scan { table, columns } => exact_scan(table, &columns, schema),
            Node::Calc { input, filter, projection } => {
                exact_calc(input.into_plan(), filter.as_ref(), projection, schema)
            }
            Node::LookupJoin { input, table, kind, condition, .. } => {
                exact_lookup(input.into_plan(), table.into_plan(), kind, condition, schema)
            }
            node => {
                let identity = identity_of(node.operands()[0], Multiplicity::Group);
                with_exact_retractions(Plan { node, schema }, identity)
            }
        }
    }
}

/// The number of inputs whose retractions must match their rows. A versioned table is excluded, because its
/// retractions are versions with their own time.
fn retracting_inputs(plan: &Plan) -> usize {
    if matches!(plan.node, Node::TemporalJoin { .. }) { 1 } else { plan.inputs().len() }
}

fn requirement(plan: &Plan, side: usize, input: &Retractions) -> Requirement {
    if input.is_exact() || assigns_windows_by_change_time(plan, input) {
        return Requirement::Met;
    }

    let is_met = match &plan.node {
        Node::Calc { .. } | Node::Union { .. } | Node::WindowTvf { .. } | Node::ChangeCodes { .. } => true,
        Node::LookupJoin { stored_by, .. } => stored_by.is_empty() || input.is_exact_in(stored_by),
        Node::Unnest { collection, .. } => input.is_exact_in(&collection.columns()),
        Node::TemporalJoin { left, condition, left_time, .. } => {
            let mut read: Vec<usize> = condition.iter().flat_map(ScalarExpr::columns).collect();
            read.retain(|column| *column < left.schema.len());
            read.push(*left_time);
            input.is_exact_in(&read)
        }
        Node::Join { .. }
            if !is_append_join(plan)
                && input.identity(plan.inputs()[side], &partition_columns(plan)[side]).is_some() =>
        {
            return Requirement::Identity;
        }
        _ => false,
    };
    if is_met { Requirement::Met } else { Requirement::Exactness }
}

/// Builds a scan with exact retractions. It also reads the columns that identify a row: the primary key, or
/// else all physical columns.
fn exact_scan(table: Arc<Table>, columns: &[usize], schema: Schema) -> Plan {
    let (identifying, multiplicity) = match table.scanned_key() {
        Some(key) => (key, Multiplicity::One),
        None => ((0..table.physical.len()).collect(), Multiplicity::Many),
    };
    let read: BTreeSet<usize> = columns.iter().chain(&identifying).copied().collect();
    let position = |scanned: &usize| read.range(..*scanned).count();

    let fields = table.scanned().enumerate().filter(|(scanned, _)| read.contains(scanned));
    let scan_schema: Schema =
        fields.map(|(_, field)| Column::new(&field.name, field.data_type.clone())).collect();
    let projection = columns.iter().map(|scanned| column(&scan_schema, position(scanned))).collect();
    let scan =
        Plan { node: Node::Scan { table, columns: read.iter().copied().collect() }, schema: scan_schema };

    let identity = RowIdentity { columns: identifying.iter().map(position).collect(), multiplicity };
    calc(with_exact_retractions(scan, identity), None, projection, schema)
}

/// Appends the non-deterministic values to the input's columns, stores them, and then filters and projects.
fn exact_calc(
    input: Plan,
    filter: Option<&ScalarExpr>,
    mut projection: Vec<ScalarExpr>,
    schema: Schema,
) -> Plan {
    // Split the filter at its first non-deterministic condition. This preserves the evaluation order, since a
    // condition may guard the later conditions and the projection.
    let mut leading = filter.map(conjuncts).unwrap_or_default();
    let trailing = leading.split_off(leading.iter().take_while(|condition| is_repeatable(condition)).count());
    let mut filter = (!trailing.is_empty()).then(|| and_all(trailing));

    let mut plan = store_values(input.filter(leading), filter.iter_mut());
    plan = plan.filter(Vec::from_iter(filter));
    plan = store_values(plan, projection.iter_mut());
    calc(plan, None, projection, schema)
}

/// Stores the values of the non-deterministic `expressions` with each row, and replaces them by those
/// columns.
fn store_values<'a>(input: Plan, expressions: impl Iterator<Item = &'a mut ScalarExpr>) -> Plan {
    let mut projection = all_columns(&input.schema);
    let mut schema = input.schema.clone();
    for expr in expressions.filter(|expr| !is_repeatable(expr)) {
        let position = schema.len();
        schema.push(Column::new(format!("$f{position}"), expr.data_type().clone()));
        projection.push(std::mem::replace(expr, column(&schema, position)));
    }
    if schema.len() == input.schema.len() {
        return input;
    }

    let identity = identity_of(&input, Multiplicity::One);
    with_exact_retractions(calc(input, None, projection, schema), identity)
}

/// Builds a lookup join with exact retractions. It uses a left join, so that a retraction arrives even if its
/// match is gone. For an inner join, the stored rows without a match are dropped afterwards.
fn exact_lookup(
    input: Plan,
    table: Plan,
    kind: JoinKind,
    condition: Vec<ScalarExpr>,
    schema: Schema,
) -> Plan {
    debug_assert!(is_changelog(&input));
    let is_unique = has_one_match(&Keys::of(&table), &condition, input.schema.len());
    let identity = identity_of(&input, if is_unique { Multiplicity::One } else { Multiplicity::Group });

    let (table, _) = table.with_columns(&[literal_boolean(true)]);
    let padded = |column: &Column| Column::new(&column.name, column.data_type.clone().with_nullable(true));
    let joined_schema: Schema = input.schema.iter().cloned().chain(table.schema.iter().map(padded)).collect();
    let mut projection = all_columns(&joined_schema);
    let has_match = projection.pop();

    let node = Node::LookupJoin {
        input: PlanRef::new(input),
        table: PlanRef::new(table),
        kind: JoinKind::Left,
        condition,
        stored_by: Vec::new(),
    };
    let filter = if kind == JoinKind::Left { None } else { has_match };
    calc(with_exact_retractions(Plan { node, schema: joined_schema }, identity), filter, projection, schema)
}

/// The row identity for rows that are computed from `input`. It is the input's upsert key, or all input
/// columns if there is no such key. `input` must have exact retractions.
fn identity_of(input: &Plan, rows_per_key: Multiplicity) -> RowIdentity {
    match Keys::of(input).upsert().first() {
        Some(key) => RowIdentity { columns: key.iter().copied().collect(), multiplicity: rows_per_key },
        None => RowIdentity { columns: (0..input.schema.len()).collect(), multiplicity: Multiplicity::Many },
    }
}

fn with_exact_retractions(input: Plan, identity: RowIdentity) -> Plan {
    let schema = input.schema.clone();
    Plan { node: Node::ExactRetractions { input: PlanRef::new(input), identity }, schema }
}

/// Builds a Calc node. Unlike [`Plan::calc`], it copies a processing time instead of reading the clock again.
fn calc(input: Plan, filter: Option<ScalarExpr>, projection: Vec<ScalarExpr>, schema: Schema) -> Plan {
    Plan { node: Node::Calc { input: PlanRef::new(input), filter, projection }, schema }
}
