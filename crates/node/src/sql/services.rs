//! The SQL engine's services to a JobManager, apart from planning a job.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use streamkeeper_cluster::console::SqlConsole;
use streamkeeper_cluster::job_files::{MAX_SIZE_KEY, PackedFile};
use streamkeeper_cluster::pipeline::PipelineController;
use streamkeeper_cluster::rest::bodies::inspection::{InspectRequest, Inspection};
use streamkeeper_cluster::tables::plain::{InheritedRows, NewRows, WriteSummary};
use streamkeeper_cluster::tables::subscriptions::{Connection, CopyDefinition};
use streamkeeper_cluster::{PlanError, ReplicationSlot, SqlServices, TableDraft};
use streamkeeper_connectors::change_logs::drop_slot;
use streamkeeper_coordination::catalog::{Catalog, ObjectName};
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::config::{Config, parse_memory_size, state_memory};
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_diagnostics::CodedError;
use streamkeeper_diagnostics::sql_options::OptionList;
use streamkeeper_queryable::TableName;
use streamkeeper_queryable::writes::TableHost;
use streamkeeper_sql::session::{Session, materialized_inputs, write_summary};

use super::catalog_validation::ValidatedCatalog;
use super::job_files::collect;
use super::pipelines::{MirrorController, VersionObserver};
use super::planner::{SqlPlanner, with_current_quorum};
use super::scripts::ScriptPlanner;
use super::{Doctor, shared_readers, table_inputs};

/// The [`SqlServices`] of a process.
pub(super) struct Services {
    /// This process's configuration.
    pub(super) defaults: Config,
    pub(super) doctor: Doctor,
    pub(super) version_observer: Option<Arc<dyn VersionObserver>>,
    pub(super) validated: Mutex<ValidatedCatalog>,
}

impl SqlServices for Services {
    fn is_secret_option(&self, options: &OptionList, name: &str) -> bool {
        streamkeeper_connectors::secrets::is_secret_in(options, name)
    }

    fn inspect(&self, request: &InspectRequest) -> Result<serde_json::Value, PlanError> {
        Ok(match request.operation {
            Some(Inspection::PrintPipeline | Inspection::CheckPipeline | Inspection::StartPipeline) => {
                serde_json::json!(super::pipelines::inspect(request, &self.defaults)?)
            }
            _ => super::delegation::serve(request).map_err(|error| error.to_string())?,
        })
    }

    fn max_file_bytes(&self) -> u64 {
        let config = self.defaults.clone().and_keys(streamkeeper_cluster::config::KEYS);
        config.get(MAX_SIZE_KEY).and_then(|size| parse_memory_size(size).ok()).unwrap_or(0)
    }

    fn local_files(&self, spec: &JobSpec) -> Result<Vec<PackedFile>, PlanError> {
        Ok(collect(spec, self.max_file_bytes())?)
    }

    fn check_catalog(&self, catalog: &Catalog, complete: bool) -> BTreeMap<ObjectName, String> {
        let lock = || self.validated.lock();
        // Work on a copy, so that a slow definition blocks no other caller.
        let mut validated = lock().clone();
        let errors = validated.update(catalog, Session::new(self.defaults.clone()), complete);
        *lock() = validated;
        errors
    }

    fn drop_slot(&self, name: &str, source: &ReplicationSlot) -> Result<(), PlanError> {
        Ok(drop_slot(name, &source.options)?)
    }

    fn zookeeper_tables(&self, catalog: &Catalog, specs: &[JobSpec]) -> Vec<BTreeMap<String, String>> {
        super::zookeeper_tables::find(catalog, specs, &self.defaults)
    }

    fn zookeeper_session(
        &self,
        options: &BTreeMap<String, String>,
    ) -> Result<streamkeeper_zookeeper::Options, PlanError> {
        Ok(streamkeeper_connectors::zookeeper::session_of_table(options)
            .map_err(|error| error.to_string())?)
    }

    fn declare_copy(&self, name: &str, copy: &CopyDefinition, connection: &Connection) -> String {
        shared_readers::create_table(name, copy, connection)
    }

    fn adapt_to_inputs(&self, draft: TableDraft, inputs: &[String]) -> Result<TableDraft, PlanError> {
        table_inputs::adapt(draft, inputs)
    }

    fn differ_only_in_query(&self, old: &str, new: &str) -> bool {
        streamkeeper_sql::session::differ_only_in_query(old, new)
    }

    fn input_tables(&self, spec: &JobSpec) -> Result<Vec<TableName>, PlanError> {
        materialized_inputs(&spec.statements).map_err(table_inputs::plan_error)
    }

    fn copy_rows(
        &self,
        tables: Vec<(TableName, InheritedRows)>,
        host: &dyn TableHost,
    ) -> Result<Box<dyn NewRows>, CodedError> {
        super::staged_rows::copy_rows(self.defaults.clone(), tables, host)
    }

    fn write(&self, spec: &JobSpec, host: &dyn TableHost) -> Result<WriteSummary, CodedError> {
        let (_session, mut job) =
            SqlPlanner::plan_in_new_session(&with_current_quorum(spec, &self.defaults))?;
        let write = job.take_write().ok_or("the statement does not write to a table without a connector")?;
        if !StateMemory::is_configured() {
            state_memory(&self.defaults, None).configure();
        }

        let verb = write.verb();
        let rows = write.run(host)?;
        Ok(WriteSummary { rows, message: write_summary(verb, rows) })
    }

    fn pipeline_controller(&self) -> Box<dyn PipelineController> {
        Box::new(MirrorController::new(self.version_observer.clone()))
    }

    fn console(&self) -> Arc<dyn SqlConsole> {
        Arc::new(ScriptPlanner::new(self.defaults.clone(), self.doctor))
    }
}
