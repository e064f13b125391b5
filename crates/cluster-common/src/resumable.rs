//! Explains why a job must not start without state, and names the remedies in the syntax of each interface.

use std::fmt;

use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::config::START_OVER;

/// The interface through which a job is submitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Interface {
    /// A client of the REST API.
    #[default]
    Rest,
    /// `streamkeeper run` or `streamkeeper mirror`.
    Run,
    /// `streamkeeper apply`.
    Apply,
    /// A SQL session: the shell, the web editor, the SQL Gateway or the PostgreSQL port.
    Sql,
    /// `Cluster.run` of the Python package.
    Python,
}

/// An ended job whose output a submitted job would write again.
#[derive(Debug)]
pub struct ResumableJob {
    /// The name of both jobs.
    pub name: String,
    /// The ended job's id.
    pub id: JobId,
    /// Whether the job was stopped with a savepoint. It can then be upgraded only after a rerun.
    pub is_stopped: bool,
    /// Whether the job's spec was retained, which a rerun needs.
    pub can_rerun: bool,
    /// Whether the submitted job is a mirror, which starts over by replacing its targets' rows.
    pub is_mirror: bool,
    /// The interface whose syntax the remedies have.
    pub interface: Interface,
}

impl ResumableJob {
    /// The `rerun` or `upgrade` command for the job.
    fn command(&self, name: &str, takes_file: bool) -> String {
        let id = self.id;
        match self.interface {
            Interface::Rest => format!("POST /v1/streamkeeper/jobs/{id}/{name}"),
            Interface::Python if takes_file => format!("cluster.command(\"{name}\", \"{id}\", \"-f\", FILE)"),
            Interface::Python => format!("cluster.command(\"{name}\", \"{id}\")"),
            _ if takes_file => format!("streamkeeper {name} {id} -f FILE"),
            _ => format!("streamkeeper {name} {id}"),
        }
    }

    fn start_over(&self) -> String {
        match self.interface {
            Interface::Rest => format!("add `\"{START_OVER}\": \"true\"` to the spec's configuration"),
            Interface::Run if self.is_mirror => "pass `--resnapshot`".to_owned(),
            Interface::Run => "pass `--start-over`".to_owned(),
            Interface::Apply => format!("pass `--restart {}`", self.name),
            Interface::Sql => format!("first run `SET '{START_OVER}' = 'true'`"),
            Interface::Python => "pass `start_over=True`".to_owned(),
        }
    }
}

impl fmt::Display for ResumableJob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, id, .. } = self;
        write!(
            f,
            "job {name} cannot be run: it would repeat the output of job {id}, which has ended and can be resumed."
        )?;
        if self.can_rerun {
            write!(f, " To continue that job, use `{}`.", self.command("rerun", false))?;
        }
        if self.is_stopped {
            write!(f, " To change it, `upgrade` the job that continues it.")?;
        } else {
            write!(f, " To continue it with this version, use `{}`.", self.command("upgrade", true))?;
        }
        write!(f, " To start over without its state, {}", self.start_over())
    }
}
