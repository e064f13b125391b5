//! Implements COMPILE PLAN and EXECUTE PLAN: stores a job in a file, together with the catalog definitions
//! that it needs.
//!
//! Flink serializes the operators, so that later versions run them unchanged. Streamkeeper rebuilds the same
//! operators from the statement, the definitions of its tables, and the plan version.
//!
//! Invariant: a plan file holds no secrets. EXECUTE PLAN takes them from the definitions of its session.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use streamkeeper_connectors::secrets::is_secret_in;
use streamkeeper_dataflow::snapshot::plan::PlanRecord;
use streamkeeper_diagnostics::secret::HIDDEN;
use streamkeeper_diagnostics::sql_options::{map_secrets, redacted};
use streamkeeper_files::private;
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_parser::parser::{Statement, parse_script};

use super::dispatch::unsupported;
use super::{Result, Session, StatementResult};
use crate::config::forces_recompile;

/// Format version of the plan file.
const PLAN_FILE_VERSION: u32 = 1;
/// Maximum size of a plan file.
const MAX_PLAN_FILE_BYTES: u64 = 16 << 20;

#[derive(Serialize, Deserialize)]
struct CompiledPlan {
    #[serde(rename = "streamkeeperPlan")]
    version: u32,
    /// The statements that create the tables and views, in dependency order.
    definitions: Vec<String>,
    statement: String,
    /// The plan version and optimizer decisions. Plan files of earlier releases lack this field.
    plan: Option<PlanRecord>,
}

fn validation_error(message: String) -> SqlError {
    SqlError::new(ErrorKind::Validation, message)
}

fn has_redacted_secret(definition: &str) -> bool {
    map_secrets(definition, &is_secret_in, &|value| (value == HIDDEN).then(String::new)) != definition
}

impl Session {
    /// Writes the plan of an INSERT or a statement set.
    pub(super) fn compile_plan(
        &mut self,
        path: &str,
        if_not_exists: bool,
        statement: &Statement,
    ) -> Result<()> {
        let file = self.plan_file(path);
        if file.exists() && if_not_exists {
            return Ok(());
        }
        let overwrites = file.exists();
        if overwrites && !forces_recompile(&self.config) {
            return Err(validation_error(format!(
                "Cannot overwrite the plan file '{path}'. Either manually remove the file or write COMPILE PLAN '{path}' IF NOT EXISTS"
            )));
        }

        if !matches!(statement, Statement::Insert(_) | Statement::StatementSet(_)) {
            return Err(unsupported(statement));
        }
        let statement_text = statement.to_string();
        if redacted(&statement_text, &is_secret_in) != statement_text {
            return Err(validation_error(format!(
                "cannot write the plan file '{path}', because a hint has a secret: move it into the table's definition"
            )));
        }
        let StatementResult::Job(job) = self.execute_on_current_thread(statement)? else {
            return Err(unsupported(statement));
        };
        let plan = CompiledPlan {
            version: PLAN_FILE_VERSION,
            definitions: job
                .definitions
                .iter()
                .map(|definition| redacted(definition, &is_secret_in))
                .collect(),
            statement: statement_text,
            plan: job.graph.plan_info().map(|info| info.record.clone()),
        };

        let text = serde_json::to_string_pretty(&plan).map_err(|e| validation_error(e.to_string()))?;
        if overwrites {
            std::fs::remove_file(&file)
                .map_err(|e| validation_error(format!("cannot replace the plan file '{path}': {e}")))?;
        }
        match private::write_new_for_all(&file, (text + "\n").as_bytes()) {
            Ok(true) => Ok(()),
            Ok(false) => Err(validation_error(format!(
                "cannot write the plan file '{path}': another file was created there concurrently"
            ))),
            Err(e) => Err(validation_error(format!("cannot write the plan file '{path}': {e}"))),
        }
    }

    /// Plans the job of a plan file, independently of the session's catalog except for its secrets.
    pub(super) fn execute_plan(&mut self, path: &str) -> Result<StatementResult> {
        let file = self.plan_file(path);
        let read = std::fs::metadata(&file).and_then(|metadata| match metadata.len() {
            0..=MAX_PLAN_FILE_BYTES => std::fs::read_to_string(&file),
            length => Err(std::io::Error::other(format!("its size of {length} bytes exceeds the limit"))),
        });
        let text = read.map_err(|e| validation_error(format!("cannot read the plan file '{path}': {e}")))?;
        let mut plan: CompiledPlan = serde_json::from_str(&text).map_err(|e| {
            validation_error(format!(
                "'{path}' is not a plan file written by Streamkeeper's COMPILE PLAN: {e}. Flink's plan \
             files are not supported: compile the statement with Streamkeeper"
            ))
        })?;
        if plan.version != PLAN_FILE_VERSION {
            return Err(validation_error(format!(
                "plan file '{path}' has an unsupported format version ({}); it was written by a later release",
                plan.version
            )));
        }

        self.restore_secrets(&mut plan, path)?;
        let mut session = Self::new(self.config.clone());
        session.plan_choice = self.plan_choice.for_compiled(plan.plan)?;
        session.set_base_directory(self.base_dir.clone());
        session.set_external_changes(streamkeeper_sql_planner::catalog::ExternalChanges::Refused);

        let script = format!("{};\n{}", plan.definitions.join(";\n"), plan.statement);
        let statements =
            parse_script(&script).map_err(|e| validation_error(format!("'{path}': {}", e.message)))?;
        let mut result = None;
        for statement in &statements {
            result = Some(session.execute_on_current_thread(&statement.node)?);
        }
        self.warnings.append(&mut session.take_warnings());
        result.ok_or_else(|| validation_error(format!("plan file '{path}' contains no statement")))
    }

    /// Replaces each definition that has redacted secrets with the equal definition of this session.
    fn restore_secrets(&mut self, plan: &mut CompiledPlan, path: &str) -> Result<()> {
        if !plan.definitions.iter().any(|definition| has_redacted_secret(definition)) {
            return Ok(());
        }
        let missing_error = |cause: &str| {
            validation_error(format!(
                "the plan file '{path}' does not store secrets: before EXECUTE PLAN, create its tables and views as they \
                 were compiled, with their secrets. {cause}"
            ))
        };

        let mut own_definitions = Vec::new();
        for statement in parse_script(&plan.statement).map_err(|error| missing_error(&error.message))? {
            let planned = self.execute_on_current_thread(&statement.node);
            if let StatementResult::Job(job) = planned.map_err(|error| missing_error(&error.message))? {
                own_definitions.extend(job.definitions);
            }
        }

        for definition in plan.definitions.iter_mut().filter(|definition| has_redacted_secret(definition)) {
            let own = own_definitions.iter().find(|own| redacted(own, &is_secret_in) == *definition);
            definition
                .clone_from(own.ok_or_else(|| missing_error(&format!("The session lacks: {definition}")))?);
        }
        Ok(())
    }

    fn plan_file(&self, path: &str) -> PathBuf {
        self.base_dir.join(path.strip_prefix("file://").unwrap_or(path))
    }
}
