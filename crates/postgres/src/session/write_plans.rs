//! Caches the plans of a session's prepared writes, so that an execution only converts its parameter values.
//!
//! Invariant: a plan is used only with the tables and the session state that it was made for. Each execution checks
//! the user's role, and is audited.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use streamkeeper_sql::session::{Arguments, PlannedWrite, PreparedWrite};

use super::{Portal, Session};
use crate::error::Result;
use crate::statement::{Action, Statement};
use crate::values::kind_of;

/// The maximum number of plans in a session. The oldest is evicted first.
const MAX_PLANS: usize = 64;

/// The plans of a session's statements. `None` marks a statement that must be planned with its values.
#[derive(Default)]
pub(super) struct WritePlans(VecDeque<(Weak<Statement>, Option<PreparedWrite>)>);

impl WritePlans {
    fn of(&self, statement: &Arc<Statement>) -> impl Iterator<Item = Option<&PreparedWrite>> {
        let plans = self.0.iter().filter(|(owner, _)| std::ptr::eq(owner.as_ptr(), Arc::as_ptr(statement)));
        plans.map(|(_, plan)| plan.as_ref())
    }

    fn insert(&mut self, statement: &Arc<Statement>, plan: Option<PreparedWrite>) {
        if self.0.len() == MAX_PLANS {
            self.0.pop_front();
        }
        self.0.push_back((Arc::downgrade(statement), plan));
    }

    /// Drops the plans of closed and outdated statements, which may hold the rows of a dropped temporary table.
    pub(super) fn evict_outdated(&mut self, generation: u64) {
        self.0.retain(|(owner, _)| owner.upgrade().is_some_and(|owner| owner.prepared_for.1 == generation));
    }
}

impl Session {
    /// Returns a portal's write from a cached plan, which is made on first use. Returns `None` if the statement must
    /// be planned with its values. That also reports any error in the statement or in the values.
    pub(super) fn bind_cached_write(
        &mut self,
        Portal { statement, parameters, .. }: &Portal,
    ) -> Result<Option<PlannedWrite>> {
        let Action::Write { template: Some(template), .. } = &statement.action else { return Ok(None) };
        if parameters.is_empty() || self.in_statement_set || !self.is_current(statement)? {
            return Ok(None);
        }
        let kinds: Option<Vec<_>> = statement.parameters.iter().copied().map(kind_of).collect();
        let Some(arguments) = kinds.and_then(|kinds| Arguments::parse(&kinds, parameters, self.zone)) else {
            return Ok(None);
        };

        let session = self.engine.session();
        let mut write =
            self.write_plans.of(statement).flatten().find_map(|plan| plan.bind(&arguments, session));
        if write.is_none() && self.write_plans.of(statement).all(|plan| plan.is_some()) {
            let _planner = self.shared.admission.planners.acquire(&self.client.interrupt)?;
            let plan = self.engine.prepare_write(&template.with_placeholders()?, &arguments)?;
            write = plan.as_ref().and_then(|plan| plan.bind(&arguments, self.engine.session()));
            self.write_plans.insert(statement, plan);
        }

        if let Some(write) = &write {
            self.client.interrupt.check()?;
            self.engine.begin_prepared_write(write)?;
        }
        Ok(write)
    }
}
