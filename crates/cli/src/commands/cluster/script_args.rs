//! The options of `run` and `upgrade` that prepare the session of a SQL script, as those of `sql` do.

use std::path::PathBuf;

use clap::Args;
use streamkeeper_dataflow::config::Config;
use streamkeeper_sql::config::dialect;
use streamkeeper_sql::session::Session;
use streamkeeper_sql_parser::parser::DIALECT_KEY;

use super::submit::{Submission, plan_script, plan_submissions};
use crate::Failure;
use crate::configuration::set;
use crate::script::Script;

#[derive(Args, Debug)]
pub(super) struct ScriptArgs {
    /// Run this initialization script first. It may set keys and create tables, views and functions, but not
    /// start jobs.
    #[arg(short, long, value_name = "FILE")]
    init: Option<PathBuf>,
    /// The SQL dialect of queries and views [default: flink]. Short for --set table.sql-dialect=DIALECT.
    #[arg(long, value_name = "DIALECT", value_parser = ["flink", "postgres"])]
    dialect: Option<String>,
}

impl ScriptArgs {
    /// Rejects the options for a `subject` that has no SQL session in this process.
    pub(super) fn reject_for(&self, subject: &str) -> Result<(), Failure> {
        if self.init.is_some() || self.dialect.is_some() {
            return Err(Failure::usage(format!("--init and --dialect do not apply to {subject}")));
        }
        Ok(())
    }

    pub(super) fn apply(&self, config: &mut Config) -> Result<(), Failure> {
        if let Some(dialect) = &self.dialect {
            set(config, DIALECT_KEY, dialect)?;
        }
        Ok(())
    }

    /// Reads the initialization script, if there is one.
    pub(super) fn init(&self, session: &Session) -> Result<Option<Script>, Failure> {
        self.init.as_deref().map(|path| Script::init(path, dialect(session.config()))).transpose()
    }

    /// Plans the initialization script, and then the script `text`.
    pub(super) fn plan(
        &self,
        text: &str,
        name: Option<&str>,
        session: &mut Session,
    ) -> Result<Vec<Submission>, Failure> {
        let mut submissions = match self.init(session)? {
            Some(init) => plan_script(&init, session)?,
            None => Vec::new(),
        };
        submissions.extend(plan_submissions(text, name, session)?);
        Ok(submissions)
    }
}
