//! Plans projections and filters that read the live configuration on updating input, such as HAVING.
//!
//! A retraction must be evaluated under the same configuration revision as the row that it retracts. So the
//! values of the `CONFIG` calls are appended to each row, and a changelog normalizer stores the extended row
//! by its key. The projection and the filter then read these columns.
//!
//! Invariant: a key's result is computed under the revision that was in effect at its latest update.

use std::cell::RefCell;
use std::sync::Arc;

use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::expr::live_config::reads_config;
use streamkeeper_sql_expr::spec::{CalcSpec, LiveCalc};
use streamkeeper_sql_operators::account::SqlOperator;
use streamkeeper_sql_operators::calc::Calc;
use streamkeeper_sql_operators::normalize::Normalize;
use streamkeeper_sql_planner::plan::changelog::ChangelogMode;
use streamkeeper_sql_planner::plan::{Node, Plan, all_columns, fields};
use streamkeeper_types::schema::Field;

use super::Lowering;
use super::stream::{HashPartitioning, Stream};
use crate::physical::kind::OperatorKind;
use crate::physical::meaning;
use crate::physical::node::{OperatorSettings, PhysicalNode};

impl Lowering<'_> {
    /// Stores the values of the `CONFIG` calls with each row of `stream`, and returns the stream with these
    /// values appended. The calls in `expressions` are replaced by the new columns. `stream` is the changelog
    /// of `input`, and `keys` identifies its rows.
    pub(super) fn pin_config<'e>(
        &mut self,
        (plan, input): (&Plan, &Plan),
        stream: Stream,
        keys: Vec<usize>,
        expressions: impl Iterator<Item = &'e mut ScalarExpr>,
    ) -> Stream {
        let projection = RefCell::new(all_columns(&input.schema));
        for expression in expressions {
            *expression = expression.rewrite(&|node| replace_config_call(node, &mut projection.borrow_mut()));
        }
        let projection = projection.into_inner();
        let mut columns = fields(&input.schema);
        let calls = projection[columns.len()..].iter();
        columns.extend(calls.map(|call| Field::new(call.to_string(), call.data_type().clone())));

        let live = LiveCalc { filter: None, projection: Some(projection), context: self.ctx.clone() };
        let live = Some(Arc::new(live));
        let output = columns.clone();
        let spec = CalcSpec { live, filter: None, projection: None, output, changelog: true };
        let uid = self.plan_uid(OperatorKind::ReadConfig, plan, &[&stream.uid]);
        let read = move |_| -> Box<dyn SqlOperator> { Box::new(Calc::new(spec.clone())) };
        let stream = self.chain(stream, PhysicalNode::operator(OperatorKind::ReadConfig, uid, read));

        let ttl = self.config.ttl(if let Node::Aggregate { ttl, .. } = &input.node { *ttl } else { None });
        let uid = self.plan_uid(OperatorKind::PinConfig, plan, &[&stream.uid]);
        let semantics = meaning::of_pinned_config(input, &columns);
        let partitioning = HashPartitioning(keys.clone());
        let store = move |settings: OperatorSettings| -> Box<dyn SqlOperator> {
            let ttl = settings.ttl();
            Box::new(Normalize::new(columns.clone(), keys.clone(), ttl).deduplicating(ttl.is_zero()))
        };
        let node = PhysicalNode::operator(OperatorKind::PinConfig, uid, store)
            .emitting(ChangelogMode::ALL)
            .with_state(semantics)
            .with_ttl(ttl);
        self.connect(vec![(stream, partitioning)], node)
    }
}

/// Replaces a call that reads the configuration by a column of `projection`, which is added if necessary.
fn replace_config_call(node: ScalarExpr, projection: &mut Vec<ScalarExpr>) -> ScalarExpr {
    if !matches!(&node, ScalarExpr::Call { function, .. } if reads_config(function)) {
        return node;
    }
    let name = node.to_string();
    let data_type = node.data_type().clone();
    let index = projection.iter().position(|existing| *existing == node).unwrap_or_else(|| {
        projection.push(node);
        projection.len() - 1
    });
    ScalarExpr::Column { index, name, data_type }
}
