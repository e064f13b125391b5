//! Runs queries on `pg_catalog` and `information_schema`, and gives them access to session information.
//!
//! A query is first tried within a small allowance of steps and memory, so that drivers and health checks
//! never queue. If the query needs more, it restarts under the limits of any other query: a query permit, and
//! a share of state memory.

use std::cell::RefCell;
use std::time::{Duration, SystemTime};

use streamkeeper_dataflow::spill::memory::{MemoryShare, StateMemory};
use streamkeeper_pg_catalog::{self as catalog, Activity, PreparedQuery, Relation, Value};
use streamkeeper_queryable::TableName;

use super::Session;
use crate::clients::{ClientState, Clients};
use crate::engine::Engine;
use crate::error::{Result, error, of_coded};
use crate::rows::Rows;
use crate::settings::Settings;
use crate::statement::{Statement, on_planner_thread};
use crate::tables::Tables;

/// The number of evaluation steps that a catalog query may take without a permit.
const MAX_STEPS_WITHOUT_PERMIT: usize = 500_000;
/// The memory that a catalog query may use without a permit.
const MAX_BYTES_WITHOUT_PERMIT: usize = 4 << 20;

/// Stack size of the thread that runs an admitted query. It suffices for the deepest plan.
const STACK_BYTES: usize = 48 << 20;

struct CatalogQueryContext<'a> {
    database: &'a str,
    search_path: Vec<String>,
    transaction_start: SystemTime,
    client: &'a ClientState,
    clients: &'a Clients,
    settings: RefCell<Settings>,
    /// The name, the value and `is_local` of each call of `set_config`.
    changed_settings: RefCell<Vec<(String, String, bool)>>,
    engine: &'a mut dyn Engine,
    tables: &'a Tables,
    /// The query's memory share, or `None` while the query runs without a permit.
    memory: RefCell<Option<MemoryShare>>,
    /// Whether the query has exceeded what it may do without a permit, and must restart with one.
    exceeds_allowance: std::cell::Cell<bool>,
}

impl catalog::Session for CatalogQueryContext<'_> {
    fn user(&self) -> &str {
        &self.client.interrupt.user
    }

    fn database(&self) -> &str {
        self.database
    }

    fn search_path(&self) -> &[String] {
        &self.search_path
    }

    fn transaction_start(&self) -> SystemTime {
        self.transaction_start
    }

    fn process_id(&self) -> i32 {
        self.client.id
    }

    fn setting(&self, name: &str) -> Option<String> {
        self.settings.borrow().get(name).map(str::to_owned)
    }

    fn settings(&self) -> Vec<(String, String)> {
        self.settings.borrow().all()
    }

    fn set(&self, name: &str, value: &str, is_local: bool) -> Result<()> {
        self.settings.borrow_mut().set(name, value)?;
        let mut changes = self.changed_settings.borrow_mut();
        changes.retain(|(other, _, was_local)| (&**other, *was_local) != (name, is_local));
        changes.push((name.to_owned(), value.to_owned(), is_local));
        Ok(())
    }

    fn size(&self, relation: &Relation) -> Option<(u64, u64)> {
        // Restart with a permit, because reading a table's size waits for other processes.
        if self.memory.borrow().is_none() {
            self.exceeds_allowance.set(true);
            return None;
        }
        self.engine.size(&TableName {
            database: self.tables.database_for_schema(&relation.schema)?.to_owned(),
            name: relation.name.clone(),
        })
    }

    fn check(&self, steps: usize, bytes: usize) -> Result<()> {
        self.client.interrupt.check()?;
        let mut memory = self.memory.borrow_mut();
        let Some(memory) = &mut *memory else {
            if steps <= MAX_STEPS_WITHOUT_PERMIT && bytes <= MAX_BYTES_WITHOUT_PERMIT {
                return Ok(());
            }
            self.exceeds_allowance.set(true);
            return Err(error("XX000", "the query needs a permit"));
        };
        if memory.is_too_large(bytes) && bytes > MAX_BYTES_WITHOUT_PERMIT {
            let message = format!(
                "out of memory: the catalog query needs more than its share of {} MiB of \
                 taskmanager.memory.managed.size; select fewer objects, or retry later",
                memory.part().max(MAX_BYTES_WITHOUT_PERMIT) >> 20
            );
            return Err(error("53200", message));
        }
        memory.check_growth(0).map_err(|cause| of_coded("53200", cause))
    }

    fn activity(&self) -> Vec<Activity> {
        self.clients.activity(&self.client.interrupt)
    }

    fn signal(&self, process_id: i32, terminates: bool) -> Result<bool> {
        let exists = self.clients.signal(&self.client.interrupt, process_id, terminates)?;
        if exists {
            let action = if terminates { "terminate" } else { "cancel the statement of" };
            self.engine.audit(&format!("{action} connection {process_id}"), false);
        }
        Ok(exists)
    }
}

/// The outcome of first running a catalog query without a permit.
enum FirstAttempt {
    Done(Vec<Vec<Value>>),
    NeedsPermit(PreparedQuery),
}

impl Session {
    pub(super) fn run_catalog_query(
        &mut self,
        statement: &Statement,
        parameters: &[Option<String>],
    ) -> Result<Rows> {
        let tables = self.engine.tables()?.with_temporary_objects(self.engine.session().catalog());
        let databases = tables.search_path(&self.settings.schemas(&self.client.interrupt.user));
        let start_ms = self.transaction_start_ms();
        let admission = &self.shared.admission;
        let interrupt = &self.client.interrupt;
        let mut context = CatalogQueryContext {
            database: &self.database,
            search_path: databases
                .iter()
                .map(|database| tables.schema_for_database(database).to_owned())
                .collect(),
            transaction_start: SystemTime::UNIX_EPOCH + Duration::from_millis(start_ms.unsigned_abs()),
            changed_settings: RefCell::default(),
            client: &self.client,
            clients: &self.shared.clients,
            settings: self.settings.clone().into(),
            engine: &mut *self.engine,
            tables: &tables,
            memory: RefCell::default(),
            exceeds_allowance: false.into(),
        };

        let planner_permit = admission.planners.acquire(interrupt)?;
        let first = on_planner_thread(|| context.try_run(statement, parameters))?;
        drop(planner_permit);
        let rows = match first {
            FirstAttempt::Done(rows) => rows,
            FirstAttempt::NeedsPermit(prepared) => {
                let permit = admission.queries.acquire(interrupt);
                context.settings = self.settings.clone().into();
                context.changed_settings.take();
                // Move the plan to the large-stack thread, so that it is dropped there even if no permit was
                // granted.
                on_large_stack(|| permit.and_then(|_permit| context.run_admitted(prepared, parameters)))?
            }
        };

        let changed_settings = context.changed_settings.into_inner();
        let memory = context.memory.into_inner();
        for (name, value, is_local) in changed_settings {
            self.set(&name, Some(&value), is_local)?;
        }
        Ok(Rows::from_values(super::column_types(statement.columns.as_deref()).collect(), rows, memory))
    }
}

impl CatalogQueryContext<'_> {
    fn try_run(&mut self, statement: &Statement, parameters: &[Option<String>]) -> Result<FirstAttempt> {
        let prepared = catalog::prepare(&*catalog::parse(&statement.text)?, &statement.parameters)?;
        let rows = prepared.run(&|| self.tables.pg_catalog(), self, parameters);
        if self.exceeds_allowance.get() {
            Ok(FirstAttempt::NeedsPermit(prepared))
        } else {
            rows.map(FirstAttempt::Done)
        }
    }

    fn run_admitted(
        &mut self,
        query: PreparedQuery,
        parameters: &[Option<String>],
    ) -> Result<Vec<Vec<Value>>> {
        self.memory = Some(MemoryShare::new(StateMemory::of_process())).into();
        query.run(&|| self.tables.pg_catalog(), self, parameters)
    }
}

fn on_large_stack<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    std::thread::scope(|scope| {
        let builder = std::thread::Builder::new().name("postgres-catalog".into()).stack_size(STACK_BYTES);
        let thread = builder
            .spawn_scoped(scope, work)
            .map_err(|cause| error("53000", format!("cannot start a thread: {cause}")))?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}
