//! Binds the calls of [`PostgresAggregate`]s, to which [`super::aggregates`] rewrites PostgreSQL's functions.
//!
//! Such a call is named `BUILT_IN_PREFIX` followed by its SQL name. The arguments of an ordered-set aggregate
//! are its value, a descending flag, and its fraction, if it has one.

use arrow::array::{Array, AsArray};
use arrow::datatypes::Float64Type;
use sqlparser::ast::{DuplicateTreatment, Function, FunctionArguments, Spanned};
use sqlparser::tokenizer::Span;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_expr::expr::aggregate::postgres::{Fraction, PostgresAggregate};
use streamkeeper_sql_expr::expr::postgres::{arguments, evaluate};
use streamkeeper_sql_expr::expr::{ScalarExpr, literal_boolean};
use streamkeeper_sql_parser::error::SqlError;

use super::Result;
use crate::binder::Binder;
use crate::binder::aggregate::{BoundAggregate, reject_nested_aggregates};
use crate::binder::scope::Scope;

impl Binder<'_> {
    pub(in crate::binder) fn built_in_aggregate(
        &self,
        name: &str,
        call: &Function,
        scope: &Scope,
    ) -> Result<BoundAggregate> {
        let span = call.name.span();
        let invalid = || SqlError::validation(format!("invalid arguments of {name}"), span);
        let FunctionArguments::List(list) = &call.args else { return Err(invalid()) };
        let mut args = Vec::new();
        for arg in arguments(&list.args).ok_or_else(invalid)? {
            reject_nested_aggregates(arg)?;
            args.push(self.scalar(arg, scope)?);
        }

        let is_descending = args.get(1) == Some(&literal_boolean(true));
        let function = match (name, &args[..]) {
            ("mode", [_, _]) => PostgresAggregate::Mode { is_descending },
            ("percentile_disc", [_, _, fraction]) => {
                let fraction = self.fraction(fraction).map_err(|error| error.at(span))?;
                PostgresAggregate::PercentileDisc {
                    fraction: Fraction::new(fraction.ok_or_else(invalid)?),
                    is_descending,
                }
            }
            _ => PostgresAggregate::named(name).ok_or_else(invalid)?,
        };
        if function.stores_values() {
            args.truncate(1);
        }

        let data_type = args.first().ok_or_else(invalid)?.data_type().clone().with_nullable(true);
        let filter = call.filter.as_ref().map(|filter| self.condition(filter, scope, "FILTER (WHERE …)"));
        let filter = filter.transpose()?;
        let mut args = self.guarded_arguments(args, filter.as_ref(), span)?;
        let is_distinct = list.duplicate_treatment == Some(DuplicateTreatment::Distinct);
        if is_distinct || matches!(function, PostgresAggregate::Mode { .. }) {
            args = args.into_iter().map(|arg| self.float_key(arg)).collect();
        }
        Ok(BoundAggregate::postgres(function, args, is_distinct, filter, data_type))
    }

    /// The value of a percentile's constant DOUBLE fraction.
    pub(super) fn fraction(&self, fraction: &ScalarExpr) -> Result<Option<f64>> {
        let value = evaluate(fraction, self.ctx)?;
        let value = value.as_primitive_opt::<Float64Type>().filter(|value| value.is_valid(0));
        match value.map(|value| value.value(0)) {
            Some(value) if !(0.0..=1.0).contains(&value) => Err(SqlError::validation(
                SqlState::NumericValueOutOfRange
                    .error(format!("percentile value {value} is not between 0 and 1")),
                Span::empty(),
            )),
            value => Ok(value),
        }
    }
}
