//! Decides whether one table continues its job, is rebuilt or is refused, given the decisions on its inputs.

use std::path::PathBuf;

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::base::refusal::{Refusal, StartOption};
use streamkeeper_dataflow::config::Choice;
use streamkeeper_dataflow::config::{FROM_NOW, RECOVERY_PATH};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_queryable::TableName;
use streamkeeper_start::sink_change::SinkAction;

use super::{Consent, Decider, Decision, Input, StoredTable, TableStart};
use crate::jobmanager::changes::remedies::options_of;
use crate::jobmanager::documents::desired::UpgradeRequest;
use crate::jobmanager::handle::JobManagerHandle;
use crate::jobmanager::tables::catalog_changes::{has_rows, table_error};
use crate::spec_equality::has_same_version;
use crate::sql_services::TableDraft;
use crate::tables::{RefreshAction, RefreshRequest, Replacement, subscriptions};

/// The prefix of the settings that apply to one start of a job.
const RECOVERY_PREFIX: &str = "execution.state-recovery.";

/// The start decision for a table's job.
#[derive(PartialEq)]
enum Verdict {
    Continue,
    Rebuild,
    Refuse(String),
}

impl Decider<'_> {
    /// Decides on a statement for `table`. Returns `None` if it has no effect.
    pub(super) fn decide_request(
        &mut self,
        table: &StoredTable,
        mut request: RefreshRequest,
        definition: &str,
    ) -> Result<Option<Decision>> {
        self.consent = Consent::take(&mut request);
        // The submission compares a restored job with its savepoint.
        let restores = request.settings.contains_key(RECOVERY_PATH)
            || request.wish == RefreshAction::Create
                && request.spec.configuration.contains_key(RECOVERY_PATH);
        if restores && self.consent.is_from_now {
            request.settings.insert(FROM_NOW.to_owned(), true.to_string());
        }
        if restores && options_of(&request.spec).contains(&StartOption::DiscardState) {
            request.settings.insert(StartOption::DiscardState.key().to_owned(), true.to_string());
        }

        match request.wish {
            RefreshAction::Keep | RefreshAction::Suspend => {
                Ok(Some(Decision::continues(request, false, definition)))
            }
            RefreshAction::Create => self.rebuild(table, &request, definition, false).map(Some),
            RefreshAction::Alter => self.decide_alter(table, request, definition),
            RefreshAction::Resume => self.decide_resume(table, request, definition).map(Some),
            RefreshAction::Refresh => {
                // The dependents of an unchanged table keep their jobs, which read the corrected rows.
                let is_changed = table.spec().is_none()
                    || self.verdict(table, &request, definition, Choice::Automatic)?.0 != Verdict::Continue;
                self.rebuild(table, &request, definition, is_changed).map(Some)
            }
        }
    }

    fn decide_alter(
        &mut self,
        table: &StoredTable,
        request: RefreshRequest,
        definition: &str,
    ) -> Result<Option<Decision>> {
        // To continue, a job retains the settings that the session lacks, such as those of a RESUME WITH.
        let current = table.spec().unwrap_or_default();
        let mut settings = request.spec.configuration.clone();
        settings.retain(|key, value| {
            !key.starts_with(RECOVERY_PREFIX) && current.configuration.get(key) != Some(value)
        });
        let has_failed = table.details.stale.as_ref().is_some_and(|stale| stale.frozen_ms.is_some());
        let stays_suspended = table.is_suspended() && !has_failed;
        let wish = if stays_suspended { RefreshAction::Suspend } else { RefreshAction::Resume };
        let in_place =
            RefreshRequest { wish, spec: request.spec.clone(), settings, is_exact: request.is_exact };

        if let Some(next) = &table.details.next
            && self.is_repeated(table, next, &in_place, definition)?
        {
            return Ok(None);
        }

        let (verdict, draft) = self.verdict(table, &in_place, definition, self.choice())?;
        let follows_input = self.has_changed_input(&draft.spec)?
            || table.details.next.is_some() && !self.input_jobs(&draft.spec)?.is_empty();
        let continues = verdict == Verdict::Continue
            && (!follows_input || stays_suspended || !self.must_rebuild_dependent(table, &draft.spec)?);
        if !continues {
            self.check_consent(table, verdict)?;
            let request = RefreshRequest { wish: RefreshAction::Create, ..request };
            return self.rebuild(table, &request, definition, true).map(Some);
        }

        let is_outdated = request.is_exact
            && (has_failed
                || !table.is_live()
                || !has_same_version(
                    &draft.spec,
                    &self.handle.planner.resolve(draft.spec.clone()),
                    &current,
                ));
        if draft.spec.statements != current.statements || self.consent.is_from_now || is_outdated {
            let request = RefreshRequest { spec: draft.spec, ..in_place };
            return Ok(Some(Decision::continues(request, false, &draft.definition)));
        }
        // The statement supersedes an ALTER that is pending, or has failed.
        let has_other_alter = table.details.next.is_some() || table.details.stale.is_some() && !has_failed;
        let has_effect = has_other_alter || table.definition() != Some(&draft.definition);
        Ok(has_effect.then(|| Decision::continues(RefreshRequest::default(), false, &draft.definition)))
    }

    /// Whether the replacement `next` already computes what a statement requests.
    fn is_repeated(
        &self,
        table: &StoredTable,
        next: &Replacement,
        request: &RefreshRequest,
        definition: &str,
    ) -> Result<bool> {
        let Ok(job) = next.job.parse() else { return Ok(false) };
        let Some(documents) = self.handle.read_job_documents(job)?.filter(|job| job.result.is_none()) else {
            return Ok(false);
        };
        let spec = self.handle.requested_job_spec(&table.name, Some(&documents), request)?;
        let mut draft = self.adapt(table, spec, definition)?;
        let is_same_job =
            documents.spec.is_some_and(|pending| pending.value.statements == draft.spec.statements);
        Ok(is_same_job
            && draft.definition == next.definition.statement
            && self.input_jobs(&draft.spec)? == next.input_jobs
            && self.handle.table_verdict(job, &mut draft.spec, Choice::Automatic, None)? == Verdict::Continue)
    }

    fn decide_resume(
        &mut self,
        table: &StoredTable,
        mut request: RefreshRequest,
        definition: &str,
    ) -> Result<Decision> {
        if request.settings.contains_key(RECOVERY_PATH) || table.spec().is_none() {
            return Ok(Decision::continues(request, true, definition));
        }

        let (verdict, draft) = self.verdict(table, &request, definition, self.choice())?;
        if verdict == Verdict::Continue {
            request.spec = draft.spec;
            return Ok(Decision::continues(request, true, &draft.definition));
        }
        if table.details.next.is_some() {
            // The old plan serves until the pending one takes over.
            request.spec.statements.clear();
            return Ok(Decision::continues(request, true, table.definition().unwrap_or(definition)));
        }

        self.check_consent(table, verdict)?;
        self.notices
            .push(format!("materialized table `{}` is backfilled, because its plan has changed", table.name));
        self.rebuild(table, &request, definition, true)
    }

    /// Decides on a table that no statement names. Returns `None` if it stays as it is.
    pub(super) fn decide_dependent(
        &mut self,
        table: &StoredTable,
        definition: &str,
    ) -> Result<Option<Decision>> {
        if let Some(next) = &table.details.next
            && let Ok(job) = next.job.parse()
            && let Some(pending) = self.handle.spec_of(job)?
        {
            return self.decide_pending_dependent(table, next, pending, definition);
        }

        let Some(spec) = table.spec() else { return Ok(None) };
        if !self.has_changed_input(&spec)? {
            return Ok(None);
        }
        let draft = self.adapt(table, spec, definition)?;
        // RESUME rebuilds a suspended or cancelled table if it must.
        if table.is_suspended() || !table.is_live() || !self.must_rebuild_dependent(table, &draft.spec)? {
            return Ok(None);
        }
        self.rebuild_dependent(table, draft).map(Some)
    }

    /// Starts a replacement again if its inputs have changed, or cancels it if they were reverted.
    fn decide_pending_dependent(
        &mut self,
        table: &StoredTable,
        next: &Replacement,
        pending: JobSpec,
        definition: &str,
    ) -> Result<Option<Decision>> {
        let has_changed_input = self.has_changed_input(&pending)?;
        let input_jobs = self.input_jobs(&pending)?;
        if !has_changed_input && next.input_jobs.iter().all(|job| input_jobs.contains(job)) {
            return Ok(None);
        }

        let cancelled = Decision::continues(RefreshRequest::default(), false, definition);
        let mut draft = match self.adapt(table, pending, &next.definition.statement) {
            Err(Error::Table { reason, .. })
                if !has_changed_input && reason.state == Some(SqlState::DependentObjectsStillExist) =>
            {
                let name = &table.name;
                self.notices.push(format!(
                    "the pending ALTER of `{name}` is cancelled, together with that of its input"
                ));
                return Ok(Some(cancelled));
            }
            draft => draft?,
        };
        if !has_changed_input
            && input_jobs.is_empty()
            && draft.definition == definition
            && let Some(job) = table.job()
            && self.handle.table_verdict(job, &mut draft.spec, Choice::Automatic, None)? == Verdict::Continue
        {
            return Ok(Some(cancelled));
        }
        self.rebuild_dependent(table, draft).map(Some)
    }

    /// Whether a table whose input changes is rebuilt as `spec`, instead of keeping its job.
    fn must_rebuild_dependent(&mut self, table: &StoredTable, spec: &JobSpec) -> Result<bool> {
        let Some((job, current)) = table.job().zip(table.spec()).filter(|_| table.has_state()) else {
            return Ok(true);
        };
        let change = Some("one of its inputs has changed");
        let verdict = self.handle.table_verdict(job, &mut spec.clone(), Choice::Automatic, change)?;
        let Verdict::Refuse(reason) = verdict else { return Ok(true) };

        let name = &table.name;
        let definitions = self.input_definitions(&current)?;
        if self.handle.planner.can_read(&current, &definitions).map_err(|error| table_error(name, error))? {
            self.notices.push(format!(
                "materialized table `{name}` keeps its state, and reads the changed rows after the switch: {reason}"
            ));
            return Ok(false);
        }
        if self.consent.rereads {
            return Ok(true);
        }
        let reason = format!(
            "its job cannot read the new key or columns of its input, and it cannot be backfilled: {reason}"
        );
        let last_resort = format!("DROP MATERIALIZED TABLE {name} first");
        Err(optional_refusal(name, SqlState::DependentObjectsStillExist, reason, last_resort))
    }

    /// Refuses a definition that would make a running job fail. Only its owner can upgrade that job.
    fn check_readers(&self, table: &StoredTable, definition: &str) -> Result<()> {
        if table.definition() == Some(definition) {
            return Ok(());
        }
        let Some(jobs) = self.handle.job_documents()? else { return Ok(()) };
        let name = &table.name;
        for (id, job) in jobs.live() {
            let Some(spec) = job.spec.as_ref().map(|spec| &spec.value) else { continue };
            if spec.role().is_table()
                || spec.role().is_query()
                || self.ignored_jobs.iter().any(|ignored| ignored == id)
                || !self.handle.input_tables(spec)?.contains(name)
            {
                continue;
            }

            let can_read = self.handle.planner.can_read(spec, &[definition.to_owned()]);
            if !can_read
                .map_err(|error| table_error(name, format!("cannot plan its reader, job {id}: {error}")))?
            {
                let message = format!(
                    "job {id} ({}) reads it, and cannot read the new key or columns. Cancel that job, repeat the \
                     statement, and then resume the job with `streamkeeper upgrade {id} -f SCRIPT`",
                    spec.name
                );
                return Err(refusal(name, SqlState::DependentObjectsStillExist, message));
            }
        }
        Ok(())
    }

    /// Fails on a refusal, unless the user has accepted the loss, or the table has nothing to lose.
    fn check_consent(&self, table: &StoredTable, verdict: Verdict) -> Result<()> {
        let Verdict::Refuse(reason) = verdict else { return Ok(()) };
        if self.consent.rereads || !table.has_state() {
            return Ok(());
        }
        let obstacle = if self.consent.is_from_now { "keep its rows" } else { "be backfilled" };
        let reason = format!("it cannot {obstacle}: {reason}");
        let last_resort = "create another materialized table for the new query".to_owned();
        Err(optional_refusal(&table.name, SqlState::ObjectNotInPrerequisiteState, reason, last_resort))
    }

    fn choice(&self) -> Choice {
        if self.consent.is_from_now { Choice::FromNow } else { Choice::Automatic }
    }

    /// The verdict on continuing the table's job as `request` asks, and the version that it would run.
    fn verdict(
        &self,
        table: &StoredTable,
        request: &RefreshRequest,
        definition: &str,
        choice: Choice,
    ) -> Result<(Verdict, TableDraft)> {
        let request = RefreshRequest { wish: RefreshAction::Resume, ..request.clone() };
        let spec = self.handle.requested_job_spec(&table.name, table.documents.as_ref(), &request)?;
        let mut draft = self.adapt(table, spec, definition)?;
        let Some(job) = table.job() else { return Ok((Verdict::Rebuild, draft)) };
        Ok((self.handle.table_verdict(job, &mut draft.spec, choice, None)?, draft))
    }

    /// Starts a job without state. A CREATE has the session's settings, and other statements the table's.
    fn rebuild(
        &self,
        table: &StoredTable,
        request: &RefreshRequest,
        definition: &str,
        is_changed: bool,
    ) -> Result<Decision> {
        let (wish, documents) = match request.wish {
            RefreshAction::Create => (RefreshAction::Create, None),
            _ => (RefreshAction::Refresh, table.documents.as_ref()),
        };
        let mut spec = self.handle.requested_job_spec(
            &table.name,
            documents,
            &RefreshRequest { wish, ..request.clone() },
        )?;
        if request.wish == RefreshAction::Resume {
            // Only a REFRESH makes shared readers take a new snapshot.
            subscriptions::renew(&mut spec);
        }
        self.start_job(table, self.adapt(table, self.handle.planner.resolve(spec), definition)?, is_changed)
    }

    fn rebuild_dependent(&self, table: &StoredTable, draft: TableDraft) -> Result<Decision> {
        let request =
            RefreshRequest { wish: RefreshAction::Refresh, spec: draft.spec, ..RefreshRequest::default() };
        // A pending job has the settings of its own statement.
        let pending =
            table.details.jobs().nth(1).map(|job| self.handle.read_job_documents(job)).transpose()?;
        let documents = pending.flatten().or_else(|| table.documents.clone());
        let mut spec = self.handle.requested_job_spec(&table.name, documents.as_ref(), &request)?;
        subscriptions::renew(&mut spec);
        spec.configuration.remove(crate::plan_version::CONFIG_KEY);
        self.start_job(table, TableDraft { spec, definition: draft.definition }, true)
    }

    fn start_job(&self, table: &StoredTable, draft: TableDraft, is_changed: bool) -> Result<Decision> {
        let TableDraft { mut spec, definition } = draft;
        if is_changed {
            self.check_readers(table, &definition)?;
        }

        // The job starts before the catalog names the inputs' new jobs, and must not read their old ones.
        let inputs = self.inputs_of(&spec)?.into_iter();
        spec.details.input_jobs =
            inputs.filter_map(|input| input.new_job.clone().or(input.replacement.clone())).collect();

        // The job reads monitored files in the order in which the old one has found them.
        spec.details.predecessor = table.job().map(|job| job.to_string());

        // If the inputs' replacements are abandoned, the table needs its old job.
        let awaited_jobs = self.input_jobs(&spec)?;
        let is_pending =
            table.documents.as_ref().is_some_and(has_rows) || table.is_live() && !awaited_jobs.is_empty();
        let start = TableStart::Rebuild {
            job: JobId::random(),
            spec,
            awaited_jobs: is_pending.then_some(awaited_jobs),
        };
        Ok(Decision { start, definition, is_changed })
    }

    /// Plans a table for the definitions that its inputs have after the change.
    fn adapt(&self, table: &StoredTable, spec: JobSpec, definition: &str) -> Result<TableDraft> {
        let inputs = self.input_definitions(&spec)?;
        let draft = TableDraft { spec, definition: definition.to_owned() };
        if inputs.is_empty() {
            return Ok(draft);
        }
        self.handle.planner.adapt_to_inputs(draft, &inputs).map_err(|error| {
            let name = &table.name;
            if error.may_pass {
                return table_error(name, error);
            }
            let message = format!(
                "its query does not fit the new definition of its input. First alter `{name}` so that it fits \
                 both definitions, or DROP MATERIALIZED TABLE {name} and create it again afterwards: {error}"
            );
            refusal(name, SqlState::DependentObjectsStillExist, message)
        })
    }

    fn inputs_of(&self, spec: &JobSpec) -> Result<Vec<&Input>> {
        let mut names = self.handle.input_tables(spec)?;
        names.sort();
        Ok(names.iter().filter_map(|name| self.inputs.get(name)).collect())
    }

    fn has_changed_input(&self, spec: &JobSpec) -> Result<bool> {
        Ok(self.inputs_of(spec)?.iter().any(|input| input.is_changed))
    }

    fn input_definitions(&self, spec: &JobSpec) -> Result<Vec<String>> {
        Ok(self.inputs_of(spec)?.iter().map(|input| input.definition.clone()).collect())
    }

    fn input_jobs(&self, spec: &JobSpec) -> Result<Vec<String>> {
        Ok(self.inputs_of(spec)?.iter().filter_map(|input| input.replacement.clone()).collect())
    }
}

impl JobManagerHandle {
    /// The verdict on continuing `job` with `spec`, which gets what the next decision must know. `change` is one that
    /// the plan does not show.
    fn table_verdict(
        &self,
        job: JobId,
        spec: &mut JobSpec,
        choice: Choice,
        change: Option<&str>,
    ) -> Result<Verdict> {
        let request = UpgradeRequest {
            id: JobId::random().to_string(),
            spec: spec.clone(),
            parallelism: 0,
            savepoint_directory: PathBuf::new(),
        };
        let planned = match self.plan_changed_upgrade(job, request, choice, change) {
            Err(Error::InvalidJob { reason, .. }) => return Ok(Verdict::Refuse(reason.to_string())),
            planned => planned?,
        };
        if planned.current.is_none() {
            return Ok(Verdict::Refuse("its job has ended, and has left no plan to compare".to_owned()));
        }

        spec.details.known_sinks.clone_from(&planned.request.spec.details.known_sinks);
        let with_action = |action| planned.sinks.iter().find(|change| change.action == action);
        Ok(match (with_action(SinkAction::Refuse), with_action(SinkAction::Backfill), &planned.refusal) {
            (Some(refused), ..) => Verdict::Refuse(refused.reason.clone()),
            (None, Some(_), _) => Verdict::Rebuild,
            (None, None, Some(refusal)) => Verdict::Refuse(refusal.reason.clone()),
            (None, None, None) => Verdict::Continue,
        })
    }
}

fn refusal(table: &TableName, state: SqlState, message: String) -> Error {
    Error::Table { table: table.to_string(), reason: state.error(message), refusal: None }
}

/// Like [`refusal`], if a start option may overcome it.
fn optional_refusal(table: &TableName, state: SqlState, reason: String, last_resort: String) -> Error {
    let refusal = Refusal { last_resort: Some(last_resort), ..reason.into() };
    Error::Table {
        table: table.to_string(),
        reason: state.error(refusal.to_string()),
        refusal: Some(Box::new(refusal)),
    }
}
