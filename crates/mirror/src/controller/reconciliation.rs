//! One step of the controller: makes each target fit its source tables, and decides whether it is read again.
//!
//! Invariant: a table that cannot be mirrored is left out of the job, and does not stop the others. It is read
//! again when it returns.

use std::collections::BTreeSet;

use streamkeeper_diagnostics::{Limit, warn};

use super::preflight::Plan;
use super::{JobObservation, Rereads, Revision, describe, no_tables_error, short_name};
use crate::definition::{Definition, SchemaChangeBehavior};
use crate::error::{Error, ErrorKind, Result};
use crate::expansion::alteration::{StoredColumn, has_key_of};
use crate::expansion::interruptions::{Interruptions, MAX_INTERRUPTIONS};
use crate::expansion::rereads::{PendingRereads, Queries};
use crate::expansion::script::{Scan, Script};
use crate::expansion::state::{State, TargetState, query_digest};
use crate::expansion::target::Target;
use crate::schema::{Column, SourceTable, find_column};
use crate::systems::TargetSystem;

const BAD_VALUE_REMEDY: &str = "Correct the value at the source, declare another type in `column-types` \
    (--column-type TABLE.COLUMN=TYPE), or skip such rows with `dead-letters` (--dead-letters DIR)";

pub(super) struct Reconciliation<'a> {
    pub(super) definition: &'a Definition,
    pub(super) system: &'a mut dyn TargetSystem,
    pub(super) previous: Option<&'a State>,
    pub(super) job: &'a JobObservation,
    pub(super) may_wait: bool,
    /// Whether the targets are in the source's own database.
    pub(super) writes_to_source: bool,
    pub(super) now_ms: u64,
}

#[expect(clippy::large_enum_variant, reason = "a step returns one")]
pub(super) enum Outcome {
    /// Nothing was changed, because the job still writes a column or a key that has to be dropped or altered.
    Waiting,
    Expanded {
        revision: Revision,
        problems: Vec<Error>,
    },
}

impl<'a> Reconciliation<'a> {
    pub(super) fn run(mut self, tables: &[SourceTable]) -> Result<Outcome> {
        let mut state = State::after(self.previous, self.definition);
        let is_edited = self.previous.is_none_or(|previous| previous.rules != state.rules);
        if self.definition.rules.behavior == SchemaChangeBehavior::Exception {
            state.record_schemas(tables);
            if !is_edited && self.job.rereads != Rereads::All {
                self.check_unchanged(&state)?;
            }
        }

        let Plan { targets: mut planned, mut problems } = self.plan(tables, is_edited)?;
        if is_edited && let Some(first) = problems.first() {
            let list = describe(&problems).join("\n");
            return Err(Error::invalid(format!(
                "{list}\nTo omit a table, use `tables.exclude` or --exclude"
            ))
            .at(first.line));
        }
        if tables.is_empty() {
            problems.push(no_tables_error(self.definition));
        }
        self.check_requested_tables(&planned)?;

        state.drop_targets_without_tables(self.definition, tables);
        let queries = self.tracked_queries(&planned);
        let after_failure = self
            .rereads_after_bad_values(&state, &planned, &queries, &mut problems)
            .or_else(|| self.rereads_after_failure(&state, &queries));
        let has_failure = after_failure.is_some();
        let mut rereads =
            after_failure.unwrap_or_else(|| self.continued_rereads(&state, &queries, is_edited));
        planned.retain(|target| {
            let name = target.id.to_string();
            let Some(cause) = rereads.pause_cause(&name) else { return true };
            problems.push(paused_error(&name, cause, rereads.has_bad_value(&name)));
            false
        });
        let deferred = self.deferred_targets(&planned, &queries, &rereads, is_edited);
        planned.retain(|target| !deferred.contains(&target.id.to_string()));
        deferred.iter().for_each(|name| rereads.abandon(name));

        for target in &planned {
            if self.may_wait && self.would_fail_writes(target)? {
                return Ok(Outcome::Waiting);
            }
        }

        let mut script = Script::new(self.definition, &state.id);
        let mut interruptions = Interruptions::default();
        for mut target in planned {
            let name = target.id.to_string();
            let context = |error: Error| error.context(format_args!("cannot prepare the target {name}"));
            let stored = self.system.describe(&target).map_err(context)?;
            match self.prepare(&mut target, stored, &mut problems).map_err(context) {
                Ok(next) => {
                    let last_reread_ms = self.previous_state(&target).and_then(|previous| previous.reread_ms);
                    let is_reread = next.reread_ms != last_reread_ms;
                    if is_reread && let Some(query) = queries.get(&name) {
                        rereads.start(&name, query, self.now_ms);
                    }

                    self.count_interruption(&target, is_reread, &mut interruptions);
                    let scan = Scan { snapshot_id: next.reread_ms, may_lag: interruptions.may_lag(&name) };
                    script.add(&target, &scan);
                    state.targets.insert(name, next);
                }
                Err(problem) if problem.kind == ErrorKind::Invalid && !is_edited => problems.push(problem),
                Err(error) => return Err(error),
            }
        }

        // Completed rereads and reset counts alone are no reason to restart the job.
        if has_failure || self.previous != Some(&state) || !interruptions.has_effect_of(&state.interruptions)
        {
            state.rereads = rereads;
            state.interruptions = interruptions;
        }

        let statements = script.into_statements();
        let changes = self.previous.map(|previous| changes(previous, &state, &deferred)).unwrap_or_default();
        Ok(Outcome::Expanded { revision: Revision { state, statements, changes }, problems })
    }

    /// The targets that the next version omits, so that a migration cannot keep the job down.
    ///
    /// DDL on a table fails a version that has yet to take the table's snapshot. During a migration, each version could
    /// fail in that way. A version without snapshots cannot, because DDL only suspends its tables. The step after its
    /// first checkpoint adds the omitted targets again.
    fn deferred_targets(
        &self,
        planned: &[Target<'_>],
        queries: &Queries,
        rereads: &PendingRereads,
        is_edited: bool,
    ) -> BTreeSet<String> {
        // Under `try_evolve`, a query can differ for good, which would hide another cause of the failure.
        let has_failed_by_ddl = self.job.is_restarting
            && self.definition.rules.behavior != SchemaChangeBehavior::TryEvolve
            && self.previous.is_some_and(|previous| previous.has_outdated_query(queries));
        let is_periodic_check = !is_edited && self.job.rereads == Rereads::None;
        // No target of a sink that commits at checkpoints may get ahead of the others.
        if !has_failed_by_ddl || !is_periodic_check || self.definition.sink.commits_at_checkpoints() {
            return BTreeSet::new();
        }

        let mut deferred = BTreeSet::new();
        for target in planned {
            let name = target.id.to_string();
            let has_rows =
                self.previous_state(target).is_some_and(|state| state.has_rows_of(target, self.definition));
            if !has_rows || rereads.is_running(&name) || self.is_suspended(target) {
                deferred.insert(name);
            }
        }

        // A job needs a target.
        if deferred.len() == planned.len() { BTreeSet::new() } else { deferred }
    }

    fn count_interruption(&self, target: &Target<'_>, is_reread: bool, interruptions: &mut Interruptions) {
        let Some(previous) = self.previous else { return };
        let is_suspended = self.is_suspended(target);

        // A checkpoint resets the count, unless the target is lagging during its backoff.
        if !self.job.has_checkpoint || (is_suspended && !is_reread) {
            let is_interrupted = is_suspended && self.job.is_blocked;
            interruptions.continue_from(&previous.interruptions, &target.id.to_string(), is_interrupted);
        }
    }

    /// The queries whose rereads are tracked. A start that reads all tables fails as a whole.
    fn tracked_queries(&self, planned: &[Target<'_>]) -> Queries {
        if self.previous.is_none()
            || self.job.rereads == Rereads::All
            || !self.definition.source.takes_snapshot()
        {
            return Queries::new();
        }
        planned.iter().map(|target| (target.id.to_string(), query_digest(target, self.definition))).collect()
    }

    /// Pauses the targets whose values have failed the job. Returns `None` if there are none, or no other target.
    fn rereads_after_bad_values(
        &self,
        state: &State,
        planned: &[Target<'_>],
        queries: &Queries,
        problems: &mut Vec<Error>,
    ) -> Option<PendingRereads> {
        let previous = self.previous?;
        if self.job.bad_values.is_empty()
            || previous.rules != state.rules
            || self.job.rereads != Rereads::None
        {
            return None;
        }

        let mut rereads = state.rereads.clone();
        rereads.follow(queries);
        if self.job.has_checkpoint {
            rereads.complete();
        }

        let attempt = self.job.failed_version.as_ref().map(|failed| &failed.state.rereads);
        let mut paused = Vec::new();
        for target in planned {
            let name = target.id.to_string();
            let is_of_target = |table: &String| target.table_names().any(|own| own == short_name(table));
            let bad_value =
                self.job.bad_values.iter().find(|value| value.source_tables.iter().any(is_of_target));
            if let Some((value, query)) = bad_value.zip(queries.get(&name)) {
                rereads.pause_for_bad_value(&name, query, &value.reason, attempt, self.now_ms);
                paused.push(name);
            }
        }

        if !paused.is_empty() && rereads.pauses_all(queries) {
            let names = paused.join(", ");
            problems.push(Error::invalid(format!("no table remains without {names}. {BAD_VALUE_REMEDY}")));
            return None;
        }
        (!paused.is_empty()).then_some(rereads)
    }

    fn rereads_after_failure(&self, state: &State, queries: &Queries) -> Option<PendingRereads> {
        let failed = self.job.failed_version.as_ref()?;
        if failed.state.rules != state.rules || self.job.rereads != Rereads::None {
            return None;
        }

        // Later DDL on any table explains the failure. Under `try_evolve`, a query can differ for good.
        let is_try_evolve = self.definition.rules.behavior == SchemaChangeBehavior::TryEvolve;
        if !is_try_evolve && failed.state.has_outdated_query(queries) {
            return None;
        }

        // After the rollback of a repair, the job still follows all its tables.
        let previous = self.previous?;
        if failed.state != *previous
            && failed.state.has_queries_of(previous)
            && self.job.suspended_tables.is_empty()
            && !self.definition.sink.replaces_in_parts()
        {
            return None;
        }
        failed.state.rereads.after_failure(&failed.cause, queries, self.now_ms)
    }

    fn continued_rereads(&self, state: &State, queries: &Queries, is_edited: bool) -> PendingRereads {
        let mut rereads = state.rereads.clone();
        rereads.follow(queries);
        if self.job.has_checkpoint {
            rereads.complete();
        }

        if is_edited || (!self.job.is_running && rereads.pauses_all(queries)) {
            rereads.resume_all();
        } else if self.job.has_checkpoint && self.job.is_running && self.job.rereads == Rereads::None {
            rereads.resume_group(self.now_ms);
        }
        rereads
    }

    pub(super) fn previous_state(&self, target: &Target<'_>) -> Option<&'a TargetState> {
        self.previous?.targets.get(&target.id.to_string())
    }

    fn check_unchanged(&self, state: &State) -> Result<()> {
        let mut schemas = self.previous.iter().flat_map(|previous| &previous.schemas);
        let Some((table, _)) = schemas.find(|(table, schema)| state.schemas.get(*table) != Some(schema))
        else {
            return Ok(());
        };
        let message = format!(
            "table {table} was altered or dropped, and `schema.change.behavior` is `exception`. Choose another behavior, \
             and repeat the command; on a cluster, run `streamkeeper upgrade JOB -f FILE`"
        );
        Err(Error::new(ErrorKind::SchemaChanged, message))
    }

    fn check_requested_tables(&self, planned: &[Target<'_>]) -> Result<()> {
        let Rereads::Tables(requested) = &self.job.rereads else { return Ok(()) };
        if !self.definition.source.takes_snapshot() {
            return Err(Error::invalid(
                "tables cannot be read again, because `scan.startup.mode` takes no snapshots",
            ));
        }
        let known = BTreeSet::from_iter(planned.iter().flat_map(Target::table_names));
        match requested.difference(&known).next() {
            Some(name) => Err(Error::invalid(format!(
                "the pipeline has no table `{name}`: `streamkeeper info` lists them"
            ))),
            None => Ok(()),
        }
    }

    /// Rejects a target that must not be written, and applies `schema.change.behavior`.
    pub(super) fn admit<'t>(&self, mut target: Target<'t>, is_edited: bool) -> Result<Target<'t>> {
        let id = target.id.clone();
        if self.writes_to_source && self.definition.captures(&id) {
            return Err(Error::invalid(format!(
                "the target {id} would itself be captured: choose another database, or `route` it out of `tables`"
            )));
        }

        match self.previous_state(&target) {
            Some(_) if is_edited && self.definition.rules.behavior == SchemaChangeBehavior::Ignore => {}
            Some(previous) => target.evolve_from(&previous.columns, self.definition.rules.behavior),
            None if is_edited || self.definition.source.takes_snapshot() => {}
            None => {
                return Err(Error::invalid(format!(
                    "cannot add {id}: its first rows would be missing, because `scan.startup.mode` takes no snapshots"
                )));
            }
        }
        if target.key.iter().any(|name| find_column(&target.columns, name).is_none()) {
            return Err(Error::invalid(format!(
                "the key of {id} has changed: choose another `schema.change.behavior`"
            )));
        }
        Ok(target)
    }

    fn is_suspended(&self, target: &Target<'_>) -> bool {
        target.table_names().any(|name| self.job.suspended_tables.contains(&name))
    }

    /// Whether a version that was rolled back may have deleted a part of the target's rows.
    fn is_partly_replaced(&self, target: &Target<'_>, previous: &TargetState) -> bool {
        let Some(failed) = &self.job.failed_version else { return false };
        let failed_target = failed.state.targets.get(&target.id.to_string());
        self.definition.sink.replaces_in_parts()
            && failed_target.is_some_and(|failed| failed.reread_ms > previous.reread_ms)
    }

    fn would_fail_writes(&mut self, target: &Target<'_>) -> Result<bool> {
        let Some(previous @ TargetState { query: Some(_), .. }) = self.previous_state(target) else {
            return Ok(false);
        };
        // A table that is being read again is never suspended: the job restarts until its SQL fits.
        let is_in_snapshot = target.table_names().any(|name| self.job.snapshot_tables.contains(&name));
        if (previous.reread_ms.is_some() && is_in_snapshot) || self.is_suspended(target) {
            return Ok(false);
        }

        let is_broken = |old: &Column| match find_column(&target.columns, &old.name) {
            Some(new) => !new.column_type.holds(&old.column_type),
            None => true,
        };
        if previous.columns.iter().any(is_broken) {
            return Ok(true);
        }

        // Only the target itself records the key by which the job writes it.
        if !self.system.can_replace_key() || previous.has_rows_of(target, self.definition) {
            return Ok(false);
        }
        Ok(self.system.describe(target)?.is_some_and(|stored| !has_key_of(target, &stored)))
    }

    /// Creates or alters a target, and returns its next state.
    fn prepare(
        &mut self,
        target: &mut Target<'_>,
        stored: Option<Vec<StoredColumn>>,
        problems: &mut Vec<Error>,
    ) -> Result<TargetState> {
        let previous = self.previous_state(target);
        let written = previous.map_or(&[][..], |previous| &previous.columns);
        let has_earlier_rows = match &stored {
            Some(stored) => self.check_owner(target, stored)?,
            None => false,
        };

        let has_lost_values = match &stored {
            None => self.system.create(target).map(|()| true)?,
            Some(stored) => self.alter(target, stored, written, problems)?,
        };
        target.check_conversions()?;
        match self.system.claim(target) {
            // The job has managed without this permission so far.
            Err(error) if error.kind == ErrorKind::Invalid && previous.is_some() => {
                warn!(NoEffect, "other mirrors cannot see the owner of the target {}: {error}", target.id);
            }
            result => result?,
        }

        let is_requested = match &self.job.rereads {
            Rereads::None => false,
            Rereads::Tables(names) => target.table_names().any(|name| names.contains(&name)),
            Rereads::All => true,
        };
        let is_outdated = match previous {
            Some(previous) => {
                // A backoff would delay all targets of a blocked job.
                let may_reread = self.job.is_blocked || previous.may_reread(self.now_ms);
                has_lost_values
                    || !previous.has_rows_of(target, self.definition)
                    || (self.is_suspended(target) && may_reread)
                    || self.is_partly_replaced(target, previous)
            }
            // An earlier run, a dropped table or an interrupted attempt to add the table may leave other rows.
            // The first snapshots of a pipeline replace nothing, so that they can resume after a failure.
            None if stored.is_none() => self.previous.is_some(),
            None => has_earlier_rows,
        };

        let is_marked = stored.is_none() || has_earlier_rows;
        let mut next =
            previous.cloned().unwrap_or_else(|| TargetState { is_marked, ..TargetState::default() });
        if is_requested || is_outdated {
            next.reread(self.now_ms);
        }
        next.adopt(target, self.definition);
        if previous.is_none_or(|previous| previous.query != next.query) {
            warn_of_notes(target);
        }
        Ok(next)
    }

    /// Alters an existing target. Returns whether a column may now hold other values than the job has written.
    fn alter(
        &mut self,
        target: &mut Target<'_>,
        stored: &[StoredColumn],
        written: &[Column],
        problems: &mut Vec<Error>,
    ) -> Result<bool> {
        let behavior = self.definition.rules.behavior;
        let needed = self.needed_alterations(target, stored)?;

        // A column that returns to the source still has its old values in the target.
        let mut has_lost_values = stored.iter().any(|column| {
            let is_new = find_column(written, &column.name).is_none()
                && find_column(&target.columns, &column.name).is_some();
            is_new && column.created_type().is_some()
        });
        for alteration in needed {
            match self.system.alter(target, &alteration) {
                Ok(()) => has_lost_values |= alteration.affects_values(written),
                Err(error)
                    if error.kind == ErrorKind::Invalid && behavior == SchemaChangeBehavior::TryEvolve =>
                {
                    if !alteration.revert(target, written) {
                        return Err(error);
                    }
                    problems.push(
                        error.context(format_args!("the target {} has rejected a schema change", target.id)),
                    );
                }
                Err(error) => return Err(error),
            }
        }
        Ok(has_lost_values)
    }
}

fn warn_of_notes(target: &Target<'_>) {
    for shard in &target.shards {
        for note in &shard.notes {
            warn!(Limit(Limit::TransformSemantics), "table {}: {note}", shard.table.id);
        }
    }
}

fn paused_error(target: &str, cause: &str, is_bad_value: bool) -> Error {
    let explanation = match is_bad_value {
        true => format!("It has a bad value: {cause}. {BAD_VALUE_REMEDY}"),
        false => format!("While it was read again: {cause}"),
    };
    Error::invalid(format!("{target} is paused with its old rows, and will be retried. {explanation}"))
}

fn changes(previous: &State, next: &State, deferred: &BTreeSet<String>) -> Vec<String> {
    let mut changes = Vec::new();
    for name in
        previous.targets.keys().filter(|name| previous.writes(name) && !next.targets.contains_key(*name))
    {
        changes.push(format!("{name} is no longer mirrored, and keeps its rows"));
    }
    for (name, target) in &next.targets {
        match (previous.interruptions.may_lag(name), next.interruptions.may_lag(name)) {
            (false, true) => changes.push(format!(
                "{name} was suspended {MAX_INTERRUPTIONS} times without a checkpoint, so the other targets no \
                 longer wait for it"
            )),
            (true, false) => changes.push(format!("the other targets wait for {name} again")),
            _ => {}
        }

        let change = match previous.targets.get(name) {
            None => "is added",
            Some(before) if before == target => continue,
            Some(_) if next.rereads.pause_cause(name).is_some() => "is paused",
            Some(_) if deferred.contains(name) => "waits until the other tables have resumed",
            Some(_) if target.query.is_none() => "is no longer mirrored, and keeps its rows",
            Some(before) if before.reread_ms != target.reread_ms => "is read again",
            Some(_) => "has new columns",
        };
        changes.push(format!("{name} {change}"));
    }
    changes
}
