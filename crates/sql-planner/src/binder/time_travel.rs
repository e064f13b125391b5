//! Binds time travel: `FROM t FOR SYSTEM_TIME AS OF TIMESTAMP '…'` reads the snapshot of a table that was
//! current at that time. The clause is shorthand for an option that the connector declares.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use sqlparser::ast::{Expr, ObjectName, Spanned, TableVersion};
use streamkeeper_sql_expr::expr::{ScalarExpr, evaluate_constant, fold};
use streamkeeper_sql_expr::integer_columns::widen;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::walk;
use streamkeeper_types::schema::TypeKind;

use super::scope::Scope;
use super::{Binder, implicit_cast};
use crate::plan::versions::projected_table;
use crate::plan::{Plan, Table};

/// The time travel expression after AS OF. Returns `None` if it refers to a time attribute, as in a temporal
/// join.
pub(super) fn point_in_time(version: &TableVersion) -> Option<&Expr> {
    let TableVersion::ForSystemTimeAsOf(expr) = version else { return None };
    let attribute = walk::expressions(expr, |part: &Expr| match part {
        Expr::Identifier(_) | Expr::CompoundIdentifier(_) => ControlFlow::Break(()),
        Expr::Function(call) if call.name.to_string().eq_ignore_ascii_case("PROCTIME") => {
            ControlFlow::Break(())
        }
        _ => ControlFlow::Continue(()),
    });
    attribute.is_continue().then_some(expr)
}

/// The table that `plan` scans, if `path` names a table rather than a view or a WITH query.
pub(super) fn named_table<'p>(plan: &'p Plan, path: &[String]) -> Option<&'p Table> {
    projected_table(plan).map(|table| &**table).filter(|table| table.path[..] == *path)
}

impl Binder<'_> {
    /// Binds the table `name` as it was at a point in time. Returns its plan and its path.
    pub(super) fn as_of(
        &mut self,
        name: &ObjectName,
        mut hints: BTreeMap<String, String>,
        version: &TableVersion,
    ) -> Result<(Plan, Vec<String>), SqlError> {
        let Some(time) = point_in_time(version) else {
            return Err(SqlError::validation(
                "Temporal table can only be used in temporal join and only supports 'FOR SYSTEM_TIME AS OF' left table's \
                 time attribute field: SELECT … FROM a JOIN b FOR SYSTEM_TIME AS OF a.time ON …",
                name.span(),
            ));
        };
        let (current, path) = self.named(name, &hints, None)?;
        let table = named_table(&current, &path);
        let Some(option) = table.and_then(|table| table.capabilities().time_travel_option) else {
            let supported =
                self.names.connector_names(|_, capabilities| capabilities.time_travel_option.is_some());
            let message = format!(
                "Time travel (FOR SYSTEM_TIME AS OF a constant) is supported only for {supported} tables; {name} is not one"
            );
            return Err(SqlError::validation(message, name.span()));
        };
        hints.insert(option.to_owned(), self.epoch_ms(time)?.to_string());
        self.named(name, &hints, None)
    }

    /// Evaluates a timestamp that may depend on the current time, in milliseconds since 1970.
    pub fn evaluate_time(&self, time: &Expr) -> Option<i64> {
        let bound = self.scalar(time, &Scope::default()).ok()?;
        if !matches!(bound.data_type().kind, TypeKind::Timestamp(_) | TypeKind::TimestampLtz(_)) {
            return None;
        }
        let instant = implicit_cast(bound, &TypeKind::TimestampLtz(3).into(), time.span()).ok()?;
        let value = evaluate_constant(&instant, self.ctx).filter(|value| value.null_count() == 0)?;
        let values = widen(&value)?;
        Some(values[0])
    }

    /// Evaluates a constant time to milliseconds since the epoch. A TIMESTAMP is in the session's time zone.
    fn epoch_ms(&self, time: &Expr) -> Result<i64, SqlError> {
        let bound = self.scalar(time, &Scope::default())?;
        if matches!(bound.data_type().kind, TypeKind::Timestamp(_) | TypeKind::TimestampLtz(_))
            && let instant = implicit_cast(bound, &TypeKind::TimestampLtz(3).into(), time.span())?
            && let ScalarExpr::Literal { value, .. } = fold(&instant, self.ctx)
            && let Some(values) = widen(&value)
            && value.null_count() == 0
        {
            return Ok(values[0]);
        }
        let message = format!(
            "Unsupported time travel expression: {time} is not a constant timestamp, such as TIMESTAMP '2026-01-31 12:00:00'"
        );
        Err(SqlError::validation(message, time.span()))
    }
}
