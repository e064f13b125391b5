//! Runs the planner on dedicated threads, so that the process survives SQL that makes the planner panic or
//! hang.
//!
//! Invariant: the caller gets a result within a timeout, and the number of abandoned threads is bounded. A
//! panic becomes an error. The planner bounds its own stack and memory use, because only the planner knows
//! how far a statement expands. The planner sees decrypted passwords; the caller sees only encrypted (sealed)
//! ones.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

use parking_lot::Mutex;
use streamkeeper_cluster_common::journal::JobJournal;
use streamkeeper_coordination::catalog::{Catalog, ObjectName};
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::api::source::SourceProgress;
use streamkeeper_dataflow::job::Reconfigurer;
use streamkeeper_diagnostics::CodedError;
use streamkeeper_diagnostics::sql_options::OptionList;
use streamkeeper_queryable::TableName;
use streamkeeper_queryable::writes::TableHost;

use crate::job_files::PackedFile;
use crate::pipeline::PipelineController;
use crate::planner::{ExternalResource, JobPlan, PlanError, Planner, ReplicationSlot, TableDraft};
use crate::sealed;
use crate::tables::plain::{InheritedRows, NewRows, WriteSummary};
use crate::tables::subscriptions::{Connection, CopyDefinition, SubscriptionRequest};

const STACK_BYTES: usize = 16 << 20;

/// Timeout for planning one job. Ordinary jobs take milliseconds.
const PLANNING_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of timed-out planning threads that still run. Threads cannot be killed.
const MAX_ABANDONED_THREADS: usize = 4;

/// Wraps a planner so that its panics and hangs do not affect the caller.
pub(crate) struct IsolatedPlanner {
    planner: Arc<dyn Planner>,
    timeout: Duration,
    abandoned_threads: Arc<AtomicUsize>,
    opened_catalog: Mutex<sealed::OpenedCatalog>,
}

impl IsolatedPlanner {
    pub(crate) fn planner(planner: Arc<dyn Planner>) -> Arc<dyn Planner> {
        Arc::new(Self::with_timeout(planner, PLANNING_TIMEOUT))
    }

    fn with_timeout(planner: Arc<dyn Planner>, timeout: Duration) -> Self {
        Self { planner, timeout, abandoned_threads: Arc::default(), opened_catalog: Mutex::default() }
    }

    fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Planner) -> T + Send + 'static,
    ) -> Result<T, PlanError> {
        let retryable = |reason: String| PlanError { reason: reason.into(), may_pass: true };
        if self.abandoned_threads.load(Ordering::Relaxed) >= MAX_ABANDONED_THREADS {
            let busy = format!(
                "{MAX_ABANDONED_THREADS} jobs that exceeded the planning timeout are still being planned; \
                 try again later"
            );
            return Err(retryable(busy));
        }

        let planner = self.planner.clone();
        let abandoned_threads = self.abandoned_threads.clone();
        // With a rendezvous channel, the thread knows whether the caller has received its result.
        let (result_sender, result_receiver) = sync_channel(0);
        let run = move || {
            let result = catch_unwind(AssertUnwindSafe(|| work(&*planner)));
            if result_sender.send(result).is_err() {
                abandoned_threads.fetch_sub(1, Ordering::Relaxed);
            }
        };
        let thread = std::thread::Builder::new().name("job-planner".into()).stack_size(STACK_BYTES);
        thread.spawn(run).map_err(|e| retryable(format!("cannot start a thread for planning: {e}")))?;
        match result_receiver.recv_timeout(self.timeout) {
            Ok(Ok(result)) => Ok(result),
            Ok(Err(panic)) => Err(format!("the planner panicked: {}", panic_message(&*panic)).into()),
            Err(RecvTimeoutError::Disconnected) => Err("the planner exited without a result".into()),
            Err(RecvTimeoutError::Timeout) => {
                // Increment before the receiver is dropped, because the planner thread then decrements the
                // count.
                self.abandoned_threads.fetch_add(1, Ordering::Relaxed);
                let seconds = self.timeout.as_secs();
                Err(retryable(format!("planning exceeded the limit of {seconds} seconds")))
            }
        }
    }
}

impl Planner for IsolatedPlanner {
    fn resolve(&self, spec: JobSpec) -> JobSpec {
        sealed::seal_job(self.planner.resolve(spec), self)
    }

    fn is_secret_option(&self, options: &OptionList, name: &str) -> bool {
        self.planner.is_secret_option(options, name)
    }

    fn inspect(&self, request: &serde_json::Value) -> Result<serde_json::Value, PlanError> {
        // A server that hangs must not use up the threads for planning jobs.
        self.planner.inspect(request)
    }

    fn plan(&self, spec: &JobSpec) -> Result<JobPlan, PlanError> {
        let spec = sealed::open_job(spec)?;
        self.run(move |planner| planner.plan(&spec))?
    }

    fn inherit_definitions(&self, old: &JobSpec, spec: &JobSpec) -> Result<JobSpec, PlanError> {
        let old = sealed::open_job(old)?;
        let spec = sealed::open_job(spec)?;
        self.run(move |planner| planner.inherit_definitions(&old, &spec))?
            .map(|spec| sealed::seal_job(spec, self))
    }

    fn pipeline_controller(&self) -> Option<Box<dyn PipelineController>> {
        self.planner.pipeline_controller()
    }

    fn max_file_bytes(&self) -> u64 {
        self.planner.max_file_bytes()
    }

    fn local_files(&self, spec: &JobSpec) -> Result<Vec<PackedFile>, String> {
        let spec = sealed::open_job(spec)?;
        self.run(move |planner| planner.local_files(&spec))?
    }

    fn check_catalog(&self, catalog: &Catalog, complete: bool) -> BTreeMap<ObjectName, String> {
        let decrypted = self.opened_catalog.lock().update(catalog);
        self.run(move |planner| planner.check_catalog(&decrypted, complete)).unwrap_or_else(|error| {
            let name = |(database, object): (&str, &str)| (database.to_owned(), object.to_owned());
            let all = catalog.objects().map(|(database, object, _)| name((database, object)));
            all.map(|name| (name, error.to_string())).collect()
        })
    }

    fn release(&self, spec: &JobSpec) -> Vec<String> {
        let opened = sealed::open_job(spec).map_err(PlanError::from);
        let released = opened.and_then(|spec| self.run(move |planner| planner.release(&spec)));
        released.unwrap_or_else(|error| vec![format!("cannot release its sources: {}", error.reason)])
    }

    fn replication_slots(&self, spec: &JobSpec) -> Result<Vec<ReplicationSlot>, PlanError> {
        let spec = sealed::open_job(spec)?;
        let mut slots = self.run(move |planner| planner.replication_slots(&spec))??;
        let rule = |options: &OptionList, name: &str| self.is_secret_option(options, name);
        slots.iter_mut().for_each(|slot| sealed::seal_options(&mut slot.options, &rule));
        Ok(slots)
    }

    fn external_resources(&self, spec: &JobSpec) -> Result<Vec<ExternalResource>, PlanError> {
        let spec = sealed::open_job(spec)?;
        self.run(move |planner| planner.external_resources(&spec))?
    }

    fn drop_slot(&self, name: &str, source: &ReplicationSlot) -> Result<(), String> {
        let name = name.to_owned();
        let mut source = source.clone();
        sealed::open_options(&mut source.options);
        self.run(move |planner| planner.drop_slot(&name, &source))?
    }

    fn lost_changes(
        &self,
        spec: &JobSpec,
        progress: Vec<SourceProgress>,
    ) -> Result<Option<String>, PlanError> {
        let spec = sealed::open_job(spec)?;
        self.run(move |planner| planner.lost_changes(&spec, progress))?
    }

    fn input_gaps(
        &self,
        spec: &JobSpec,
        progress: Vec<SourceProgress>,
    ) -> Result<BTreeMap<String, String>, PlanError> {
        let spec = sealed::open_job(spec)?;
        self.run(move |planner| planner.input_gaps(&spec, progress))?
    }

    fn subscriptions(&self, spec: &JobSpec) -> Result<Vec<SubscriptionRequest>, PlanError> {
        let spec = sealed::open_job(spec)?;
        let mut requests = self.run(move |planner| planner.subscriptions(&spec))??;
        let rule = |options: &OptionList, name: &str| self.is_secret_option(options, name);
        for request in &mut requests {
            sealed::seal_options(&mut request.connection.credentials, &|_, _| true);
            request.copies.iter_mut().for_each(|copy| sealed::seal_options(&mut copy.options, &rule));
        }
        Ok(requests)
    }

    fn declare_copy(&self, name: &str, copy: &CopyDefinition, connection: &Connection) -> String {
        self.planner.declare_copy(name, copy, connection)
    }

    fn adapt_to_inputs(&self, draft: TableDraft, inputs: &[String]) -> Result<TableDraft, PlanError> {
        let draft = TableDraft { spec: sealed::open_job(&draft.spec)?, ..draft };
        let inputs = inputs.to_vec();
        let adapted = self.run(move |planner| planner.adapt_to_inputs(draft, &inputs))??;
        Ok(TableDraft { spec: sealed::seal_job(adapted.spec, self), ..adapted })
    }

    fn can_read(&self, spec: &JobSpec, inputs: &[String]) -> Result<bool, PlanError> {
        let spec = sealed::open_job(spec)?;
        let inputs = inputs.to_vec();
        self.run(move |planner| planner.can_read(&spec, &inputs))?
    }

    fn differ_only_in_query(&self, old: &str, new: &str) -> bool {
        let old = old.to_owned();
        let new = new.to_owned();
        self.run(move |planner| planner.differ_only_in_query(&old, &new)).unwrap_or_else(|error| {
            tracing::error!("cannot compare the definitions of a materialized table: {error}");
            false
        })
    }

    fn input_tables(&self, spec: &JobSpec) -> Vec<TableName> {
        let (spec, name) = (spec.clone(), &spec.name);
        self.run(move |planner| planner.input_tables(&spec)).unwrap_or_else(|error| {
            tracing::error!(job = name, "cannot determine the tables that the job reads: {error}");
            Vec::new()
        })
    }

    /// A write may take long, so it runs without a timeout on the caller's thread. The caller handles panics.
    fn copy_rows(
        &self,
        tables: Vec<(TableName, InheritedRows)>,
        host: &dyn TableHost,
    ) -> Result<Box<dyn NewRows>, CodedError> {
        self.planner.copy_rows(tables, host)
    }

    fn write(&self, spec: &JobSpec, host: &dyn TableHost) -> Result<WriteSummary, CodedError> {
        self.planner.write(&sealed::open_job(spec)?, host)
    }

    fn follow(
        &self,
        spec: &JobSpec,
        name: &str,
        documents: &BTreeSet<String>,
        job: Reconfigurer,
        journal: JobJournal,
    ) -> Option<Box<dyn Send + Sync>> {
        self.planner.follow(spec, name, documents, job, journal)
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("no message")
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, channel};

    use parking_lot::Mutex;

    use super::*;

    /// A planner whose behaviour is selected by the job's name.
    struct ScriptedPlanner(Mutex<Receiver<()>>);

    impl Planner for ScriptedPlanner {
        fn plan(&self, spec: &JobSpec) -> Result<JobPlan, PlanError> {
            match spec.name.as_str() {
                "panic" => panic!("at the {}", "disco"),
                "wait" => drop(self.0.lock().recv()),
                _ => {}
            }
            Err("it has ended".into())
        }
    }

    #[test]
    fn planner_panic_or_hang_becomes_an_error() {
        let (release, blocked) = channel();
        let mut planner =
            IsolatedPlanner::with_timeout(Arc::new(ScriptedPlanner(Mutex::new(blocked))), PLANNING_TIMEOUT);
        let plan = |planner: &IsolatedPlanner, name: &str| {
            let planned = planner.plan(&JobSpec { name: name.into(), ..JobSpec::default() });
            let error = planned.err().expect("there is no plan");
            (error.reason.message, error.may_pass)
        };
        assert_eq!(plan(&planner, "panic"), ("the planner panicked: at the disco".into(), false));

        planner.timeout = Duration::from_millis(10);
        for _ in 0..MAX_ABANDONED_THREADS {
            let (reason, may_pass) = plan(&planner, "wait");
            assert!(reason.contains("exceeded the limit") && may_pass, "{reason}");
        }
        assert!(plan(&planner, "other").0.contains("still being planned"));

        planner.timeout = PLANNING_TIMEOUT;
        drop(release);
        while planner.abandoned_threads.load(Ordering::Relaxed) > 0 {
            std::thread::yield_now();
        }
        assert_eq!(plan(&planner, "other").0, "it has ended");
    }
}
