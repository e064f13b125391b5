//! The configuration keys that change what a query means, and their effects on binding.

use std::borrow::Cow;
use std::ops::ControlFlow;
use std::time::Duration;

use sqlparser::ast::{self, CastKind, Expr, Ident, ObjectName};
use streamkeeper_sql_expr::spec::Firing;
use streamkeeper_sql_parser::parser::{data_type, walk};
use streamkeeper_types::schema::TypeKind;

use crate::plan::features::PlanFeatures;
use crate::plan::table::{Metadata, Table};

/// The allowed lateness of a processing-time window. A row is assigned its window before the exchange, so it
/// may reach the aggregation after the window has closed.
const PROCESSING_TIME_LATENESS_MS: i64 = 60_000;

/// The settings under which a query is bound.
#[derive(Debug, Clone, Copy, Default)]
pub struct QuerySettings {
    pub features: PlanFeatures,
    pub emit: EmitStrategy,
    /// Whether `table.exec.legacy-cast-behaviour` is enabled.
    pub legacy_casts: bool,
    /// Whether `table.optimizer.non-deterministic-update.strategy` is `TRY_RESOLVE` in a job below plan
    /// version 5. Later jobs match retractions without it.
    pub resolves_updates: bool,
    /// Whether `*` omits virtual metadata columns that are named after their keys.
    pub excludes_default_metadata: bool,
    /// Whether `*` omits virtual metadata columns whose name differs from their key.
    pub excludes_aliased_metadata: bool,
}

/// The `table.exec.emit.…` settings.
#[derive(Debug, Clone, Copy, Default)]
pub struct EmitStrategy {
    pub early: FirePhase,
    pub late: FirePhase,
    pub allowed_lateness: Duration,
}

/// The settings for either early or late firing.
#[derive(Debug, Clone, Copy, Default)]
pub struct FirePhase {
    pub enabled: bool,
    pub delay: Option<Duration>,
}

impl FirePhase {
    /// The delay, if the phase is enabled.
    fn delay_ms(self, phase: &str) -> Result<Option<i64>, String> {
        match (self.enabled, self.delay) {
            (false, _) => Ok(None),
            (true, Some(delay)) => Ok(Some(millis(delay))),
            (true, None) => Err(format!(
                "{phase} firing is enabled without a delay: set 'table.exec.emit.{phase}-fire.delay', to '0 s' \
                 for a result after every row"
            )),
        }
    }
}

fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

impl EmitStrategy {
    pub fn is_enabled(&self) -> bool {
        self.early.enabled || self.late.enabled
    }

    /// The early and late firing of a group window. Returns `None` if it fires only once, when it closes.
    ///
    /// # Errors
    /// When the keys are incomplete or contradict each other.
    pub(super) fn firing(&self, is_processing_time: bool) -> Result<Option<Firing>, String> {
        let early_delay_ms = self.early.delay_ms("early")?;
        let only_early =
            |lateness_ms| early_delay_ms.map(|_| Firing { early_delay_ms, late_delay_ms: 0, lateness_ms });
        if is_processing_time {
            return Ok(only_early(PROCESSING_TIME_LATENESS_MS));
        }
        let Some(late_delay_ms) = self.late.delay_ms("late")? else { return Ok(only_early(0)) };
        match millis(self.allowed_lateness) {
            0 => {
                Err("late firing requires an allowed lateness: set 'table.exec.emit.allow-lateness'"
                    .to_owned())
            }
            lateness_ms if lateness_ms < late_delay_ms => Err(format!(
                "'table.exec.emit.allow-lateness' ({lateness_ms} ms) should not be smaller than \
                 'table.exec.emit.late-fire.delay' ({late_delay_ms} ms)"
            )),
            lateness_ms => Ok(Some(Firing { early_delay_ms, late_delay_ms, lateness_ms })),
        }
    }
}

impl QuerySettings {
    /// The positions of the table's columns that `*` omits.
    pub(super) fn unexpanded_columns(&self, table: &Table) -> Vec<usize> {
        let is_excluded = |column: &&Metadata| match column.key == column.field.name {
            true => column.is_virtual && self.excludes_default_metadata,
            false => column.is_virtual && self.excludes_aliased_metadata,
        };
        let position = |metadata: &Metadata| {
            table.columns.iter().position(|column| column.field.name == metadata.field.name)
        };
        table.metadata.iter().filter(is_excluded).filter_map(position).collect()
    }

    /// Applies the legacy cast behaviour, if enabled: a CAST becomes a TRY_CAST that ignores lengths.
    pub(super) fn with_casts<'e>(&self, expr: &'e Expr) -> Cow<'e, Expr> {
        let mut expr = Cow::Borrowed(expr);
        if !self.legacy_casts {
            return expr;
        }
        let _ = walk::expressions_mut(expr.to_mut(), |part: &mut Expr| {
            if let Expr::Cast { kind: kind @ CastKind::Cast, data_type: target, .. } = part {
                *kind = CastKind::TryCast;
                let named =
                    |name: &str| ast::DataType::Custom(ObjectName::from(vec![Ident::new(name)]), Vec::new());
                match data_type(target).map(|target| target.kind) {
                    Ok(TypeKind::Char(_) | TypeKind::Varchar(_)) => *target = named("STRING"),
                    Ok(TypeKind::Binary(_) | TypeKind::Varbinary(_)) => *target = named("BYTES"),
                    // An invalid type is reported later, when the cast is bound.
                    _ => {}
                }
            }
            ControlFlow::<()>::Continue(())
        });
        expr
    }
}
