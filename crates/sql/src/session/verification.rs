//! Plans the two sides of a verification: the rows that a copy should have, and those that its target has.
//!
//! Invariant: both sides have the same columns and types, and neither writes to a table.

use std::collections::BTreeMap;
use std::sync::Arc;

use sqlparser::tokenizer::Span;
use streamkeeper_connector_api::collect::{CollectSink, RowConsumer};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_parser::parser::Insert;
use streamkeeper_sql_parser::planning::bounded;
use streamkeeper_sql_planner::plan::sink::{ResultDestination, SinkPlan};
use streamkeeper_sql_planner::plan::{Column, Node, Plan, Table, column};
use streamkeeper_types::schema::Field;

use super::queries::result_sink;
use super::{PlannedJob, Result, Session};
use crate::analysis::copies::{Irreproducible, reproducible_columns};
use crate::analysis::tables::{has_bounded_input, tables};
use crate::config::CDC_EVENTS_DUPLICATE;
use crate::optimizer::Purpose;

/// A sink that copies CDC tables.
pub struct TableCopy {
    /// The sink's full name.
    pub name: String,
    /// The key's columns. They come first in the rows of both sides.
    pub key: Vec<Field>,
    /// The names of the written columns that cannot be compared, such as load times.
    pub ignored_columns: Vec<String>,
    /// The tables that are copied.
    pub sources: Vec<CopiedTable>,
    /// The query of each INSERT into the sink.
    expected: Vec<Plan>,
    target: Plan,
}

/// A CDC table that a [`TableCopy`] reads.
pub struct CopiedTable(Table);

impl CopiedTable {
    /// The table's full name.
    pub fn name(&self) -> String {
        self.0.name()
    }

    /// Identifies the table's change log. Tables with equal ids have comparable positions.
    pub fn log_id(&self) -> String {
        let shared = self.0.capabilities().sharing.and_then(|sharing| (sharing.key)(&self.0.options));
        shared.unwrap_or_else(|| self.name())
    }

    /// Asks the server for a position after all transactions that have committed so far.
    ///
    /// # Errors
    /// When the server is unreachable.
    pub fn end_of_log(&self) -> OperatorResult<u64> {
        match self.0.capabilities().log_position {
            Some(log_position) => log_position(&self.0.options),
            None => Err(OperatorError::fatal(format!("{} reports no log position", self.name()))),
        }
    }
}

/// The sinks of a job, by whether they can be verified.
#[derive(Default)]
pub struct JobCopies {
    /// The sinks that can be compared with their sources.
    pub copies: Vec<TableCopy>,
    /// The names of the other sinks, each with the reason.
    pub skipped: BTreeMap<String, &'static str>,
}

impl Session {
    /// Finds the copies among the INSERTs of a job.
    ///
    /// # Errors
    /// When an INSERT is invalid.
    pub fn bind_copies(&mut self, inserts: &[Insert]) -> Result<JobCopies> {
        bounded(|| {
            self.reset_statement_state();
            let sinks = self.bind(inserts)?;
            let mut by_target = BTreeMap::<_, Vec<_>>::new();
            for sink in &sinks {
                by_target.entry(sink.table.target()).or_default().push(sink);
            }

            let mut found = JobCopies::default();
            for sinks in by_target.values() {
                match self.copy_of(sinks) {
                    Ok(copy) => found.copies.push(copy),
                    Err(reason) => found.skipped.extend(sinks.iter().map(|sink| (sink.table.name(), reason))),
                }
            }
            Ok(found)
        })?
    }

    /// Describes the copy that these INSERTs into one target make.
    fn copy_of(&self, sinks: &[&SinkPlan]) -> std::result::Result<TableCopy, Irreproducible> {
        let first = sinks[0];
        let table = &first.table;
        if sinks.iter().any(|sink| sink.table.path != table.path || sink.unnamed != first.unnamed) {
            return Err("its target is also written with other columns");
        }

        let mut is_reproducible = vec![true; table.physical.len()];
        for sink in sinks {
            for (in_all, in_this) in is_reproducible.iter_mut().zip(reproducible_columns(&sink.plan)?) {
                *in_all &= in_this;
            }
            if has_bounded_input(&sink.plan, &self.base_dir).is_ok_and(|is_bounded| is_bounded) {
                return Err("it reads only a snapshot");
            }
        }
        let written = (0..table.physical.len()).filter(|at| !first.unnamed.contains(at));
        let (mut compared, ignored): (Vec<_>, Vec<_>) = written.partition(|at| is_reproducible[*at]);

        let key = table.scanned_key().unwrap_or_else(|| compared.clone());
        if key.is_empty() || !key.iter().all(|at| compared.contains(at)) {
            return Err("its key depends on more than the row");
        }
        compared.retain(|at| !key.contains(at));
        let compared = [key.as_slice(), &compared].concat();

        let target = project(scan_once(table)?, &compared);
        if !has_bounded_input(&target, &self.base_dir).is_ok_and(|is_bounded| is_bounded) {
            return Err("its connector cannot read the target back");
        }
        Ok(TableCopy {
            name: table.name(),
            key: key.iter().map(|at| table.physical[*at].clone()).collect(),
            ignored_columns: ignored.iter().map(|at| table.physical[*at].name.clone()).collect(),
            sources: sinks.iter().flat_map(|sink| tables(&sink.plan)).cloned().map(CopiedTable).collect(),
            expected: sinks.iter().map(|sink| project(sink.plan.clone(), &compared)).collect(),
            target,
        })
    }

    /// Plans an unbounded job that passes the changelog of each copy's query to its consumer. It leaves the
    /// positions that the servers store for other jobs untouched.
    ///
    /// # Errors
    /// When a source has invalid options.
    pub fn expected_rows_job(&mut self, copies: &[(&TableCopy, Arc<dyn RowConsumer>)]) -> Result<PlannedJob> {
        self.config.reset(Some(CDC_EVENTS_DUPLICATE));
        bounded(|| {
            let mut sinks = Vec::new();
            for (copy, consumer) in copies {
                for query in &copy.expected {
                    let isolated = query.clone().rewrite_up(&mut isolate_scan);
                    sinks.push(collecting(isolated, consumer));
                }
            }
            self.collecting_job(sinks)
        })?
    }

    /// Plans a bounded job that passes the rows of a copy's target to `consumer`. They may be a changelog.
    ///
    /// # Errors
    /// When the target cannot be read.
    pub fn target_rows_job(
        &mut self,
        copy: &TableCopy,
        consumer: &Arc<dyn RowConsumer>,
    ) -> Result<PlannedJob> {
        // A target that stores a changelog may have received a change more than once.
        let has_key = tables(&copy.target).iter().all(|table| !table.primary_key.is_empty());
        self.set(CDC_EVENTS_DUPLICATE, &has_key.to_string())?;
        bounded(|| self.collecting_job(vec![collecting(copy.target.clone(), consumer)]))?
    }

    fn collecting_job(&mut self, sinks: Vec<SinkPlan>) -> Result<PlannedJob> {
        self.reset_statement_state();
        let plan = self.plan(sinks, Purpose::Select)?;
        self.job_of(&plan, "verify")
    }
}

fn collecting(plan: Plan, consumer: &Arc<dyn RowConsumer>) -> SinkPlan {
    let destination = ResultDestination::Consumer(CollectSink::new(Arc::clone(consumer)));
    result_sink(plan, Span::empty(), Some(destination))
}

/// Scans the physical columns of all rows that a sink's target has now.
fn scan_once(sink: &Table) -> std::result::Result<Plan, Irreproducible> {
    let mut table = Table { watermark: None, ..sink.clone() };
    (sink.capabilities().read_back)(&mut table.options);
    if let Some(jar) = sink.jar.as_ref().filter(|jar| jar.is_lake_table()) {
        table.jar =
            Some(jar.in_batch_mode().map_err(|_| "its connector cannot read the target in batch mode")?);
    }

    let schema = table.physical.iter().map(|field| Column::new(field.name.clone(), field.data_type.clone()));
    let schema = schema.collect();
    let columns = (0..table.physical.len()).collect();
    Ok(Plan { node: Node::Scan { table: Arc::new(table), columns }, schema })
}

fn project(plan: Plan, columns: &[usize]) -> Plan {
    let values = columns.iter().map(|at| column(&plan.schema, *at)).collect();
    let names = columns.iter().map(|at| plan.schema[*at].name.clone()).collect();
    plan.calc(None, values, names)
}

fn isolate_scan(mut plan: Plan) -> Plan {
    if let Node::Scan { table, .. } = &mut plan.node {
        let read_back = table.capabilities().read_back;
        read_back(&mut Arc::make_mut(table).options);
    }
    plan
}
