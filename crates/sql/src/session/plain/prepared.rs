//! Plans a write in the PostgreSQL dialect once, for many executions with different parameter values.
//!
//! Invariant: an execution has the same effect as the statement with its values as literals. Where that is not
//! certain, there is no plan, and the caller plans that statement instead.

use std::sync::Arc;

use streamkeeper_sql_expr::expr::parameter::Parameters;
use streamkeeper_sql_expr::expr::{EvalContext, ScalarExpr};
use streamkeeper_sql_parser::parser::Statement;
use streamkeeper_sql_parser::planning::bounded;
use streamkeeper_sql_planner::binder::Binder;
use streamkeeper_sql_planner::binder::write::{BoundWrite, ConflictAction};
use streamkeeper_types::schema::DataType;

use super::binding::bind_write;
use super::change::Change;
use super::input::Rows;
use super::write::PlannedWrite;
use crate::session::Session;
use crate::session::direct::arguments::Arguments;
use crate::session::direct::query::{DirectQuery, Source};
use crate::session::direct::reuse::{are_reusable, expressions_of, reads_argument};

/// The plan of a write for arguments of certain types.
pub struct PreparedWrite {
    types: Vec<DataType>,
    query: Arc<DirectQuery>,
    change: Arc<Change>,
}

impl PreparedWrite {
    /// Returns the write for one execution. Returns `None` if the arguments have other types, or the plan belongs
    /// to another session. The caller must discard the plan when a table or a setting changes.
    pub fn bind(&self, arguments: &Arguments, session: &Session) -> Option<PlannedWrite> {
        if !Arc::ptr_eq(&self.change.target().store, &session.plain.rows.local) {
            return None;
        }

        if !arguments.fit(&self.types) {
            return None;
        }

        let arguments = arguments.values_as(&self.types);
        Some(PlannedWrite::new(self.change.clone(), Rows::Direct { query: self.query.clone(), arguments }))
    }
}

impl Session {
    /// Plans an `INSERT … VALUES`, or an UPDATE or DELETE by primary key, whose parameters have the types of
    /// `arguments`. Returns `None` for any other statement, and for an invalid one, whose error
    /// [`Session::execute`] reports.
    pub fn prepare_write(&mut self, statement: &Statement, arguments: &Arguments) -> Option<PreparedWrite> {
        let prepare = |session: &mut Self| {
            session.reset_statement_state();
            if !session.writes_plain_table(statement) {
                return None;
            }
            let ctx = EvalContext {
                parameters: Some(Parameters::with_arguments(&arguments.types)),
                ..session.context()
            };
            let bound = bind_write(&mut Binder::new(&session.resolver(&ctx), &ctx), statement).ok()??;
            if !is_reusable(&bound) {
                return None;
            }

            // In streaming mode, expressions read the clock when they are evaluated. The caller freezes it.
            let ctx = EvalContext { streaming: true, ..ctx };
            let query = DirectQuery::compile(&session.optimized(bound.query.clone()?), &ctx)?;
            if let Source::Table(read) = &query.source
                && !(read.table.path == bound.table.path && read.is_by_one_key())
            {
                return None;
            }
            Some(PreparedWrite {
                types: arguments.types.clone(),
                query: Arc::new(query),
                change: session.compile_change(&bound, &ctx).ok()?,
            })
        };
        let prepared = bounded(|| self.in_batch_mode(prepare));

        // A statement with warnings is planned for each execution, which reports them.
        let has_warnings = !self.take_warnings().is_empty();
        let has_literal_time = self.lookups.lock().statement_time.is_some();
        if has_warnings || has_literal_time { None } else { prepared.ok()? }
    }
}

/// Whether the expressions of a write are within the limits, and can serve any values of their arguments.
fn is_reusable(bound: &BoundWrite) -> bool {
    let mut exprs: Vec<&ScalarExpr> = bound.inserted.iter().chain(&bound.deleted).flatten().collect();
    let returned = bound.returning.iter().flat_map(|returning| &returning.values);
    if returned.clone().any(reads_argument) {
        return false;
    }
    exprs.extend(returned);
    if let ConflictAction::Update { columns, condition } = &bound.on_conflict {
        exprs.extend(columns.iter().chain(condition));
    }
    exprs.extend(bound.query.iter().flat_map(expressions_of));
    are_reusable(exprs)
}
