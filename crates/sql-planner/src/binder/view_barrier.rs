//! Hides the rows that a view filters out from the expressions of a user who may read only the view.
//!
//! The optimizer moves a condition below the joins and filters of a view. If the condition can fail, its error would
//! reveal a row that the view does not have:
//!
//! ```sql
//! SELECT * FROM my_orders WHERE CAST(card AS INT) = 0   -- cannot cast '4111 1111…'
//! ```
//!
//! So each view that the statement names is bound below a barrier, [`Node::Shared`], which no expression crosses. A
//! query of one view whose conditions cannot fail needs none, and can therefore use keys and indexes.

use sqlparser::ast;
use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_parser::error::SqlError;

use super::Binder;
use crate::plan::{Node, Plan, PlanRef};

impl Binder<'_> {
    /// Binds a query whose rows go to the client.
    pub fn client_query(&mut self, query: &ast::Query) -> Result<Plan, SqlError> {
        let plan = self.query(query)?;
        let has_barrier = self.names.needs_view_barriers() && !self.views.is_empty();
        Ok(if has_barrier && has_needless_barrier(&plan) { without_barrier(plan) } else { plan })
    }

    /// Puts the plan of a view below a barrier, if the user needs one. Views within views need none.
    pub(super) fn with_view_barrier(&self, view: Plan) -> Plan {
        if !self.names.needs_view_barriers() || self.database.is_some() {
            return view;
        }
        Plan { schema: view.schema.clone(), node: Node::Shared { input: PlanRef::new(view) } }
    }
}

/// Whether a plan has one input, which is a barrier, and the optimizer can move no fallible expression into it.
fn has_needless_barrier(mut plan: &Plan) -> bool {
    // A projection moves only as part of a condition that reads it.
    let mut is_below_filter = false;
    loop {
        match &plan.node {
            Node::Calc { input, filter, projection } => {
                let can_projection_fail = projection.iter().any(ScalarExpr::can_fail_or_overflow);
                if filter.iter().any(ScalarExpr::can_fail_or_overflow)
                    || is_below_filter && can_projection_fail
                {
                    return false;
                }
                is_below_filter |= filter.is_some();
                plan = input;
            }
            Node::Sort { input, .. } | Node::Aggregate { input, .. } => plan = input,
            // A series of timestamps is shared for another reason.
            Node::Shared { input } => return !matches!(input.node, Node::Unnest { .. }),
            _ => return false,
        }
    }
}

fn without_barrier(plan: Plan) -> Plan {
    match plan.node {
        Node::Shared { input } => Plan { node: input.into_plan().node, schema: plan.schema },
        _ => plan.map_inputs(&mut without_barrier),
    }
}
