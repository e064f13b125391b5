//! `streamkeeper apply`: makes a cluster run a [project](crate::project).
//!
//! - `desired`: plans the project's statements in a local session; `members`: its indexes and grants
//! - `diff`: compares the result with the cluster, and asks it for the verdict on each change; `tables` and `jobs`
//!   do that for the catalog and for jobs
//! - `plan`: the verdicts and the steps; `execution`: takes the steps; `waiting`: waits for their outcomes
//! - `record`: what the cluster remembers of a project
//!
//! Invariant: the steps follow from the files and from the cluster's present state, never from an earlier run. An
//! interrupted apply is therefore completed by running it again.

mod desired;
mod diff;
mod execution;
mod jobs;
mod members;
mod plan;
mod record;
mod tables;
mod waiting;

use clap::Args;
use streamkeeper_cluster_common::resumable::Interface;
use streamkeeper_dataflow::config::Config;
use streamkeeper_sql_planner::catalog::ExternalChanges;

use self::plan::Plan;
use self::record::Records;
use super::client::Client;
use super::{ClusterTarget, configuration};
use crate::Failure;
use crate::output::print;
use crate::project::{Kind, Project, ProjectArgs};

/// The exit code of a dry run that has found changes, with `--exit-code`.
const CHANGES_EXIT_CODE: u8 = 3;

/// The arguments of `streamkeeper apply`.
#[derive(Args, Debug)]
#[command(after_help = "\
Each object is created, keeps its state, is backfilled, changes from now on, or is refused. If one is refused, \
nothing changes. The command returns when the cluster runs the project. If it is interrupted, run it again.

Exit codes: 0 success, 1 a step failed, 2 the project is invalid or refused, 3 see --exit-code.")]
pub(crate) struct ApplyArgs {
    #[command(flatten)]
    project: ProjectArgs,
    /// Show the verdicts, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Exit with code 3 if the dry run finds changes.
    #[arg(long, requires = "dry_run")]
    exit_code: bool,
    /// Drop the objects of this project that its files no longer define.
    #[arg(long)]
    prune: bool,
    /// Backfill this changed table or job, even if rows are lost. May be repeated.
    #[arg(long, value_name = "NAME")]
    reread: Vec<String>,
    /// Apply the change of this table or job only to future rows. May be repeated.
    #[arg(long, value_name = "NAME")]
    from_now: Vec<String>,
    /// Discard the state that the new version of this job lacks. May be repeated.
    #[arg(long, value_name = "NAME")]
    allow_non_restored_state: Vec<String>,
    /// Start this job or mirror without state, and with a new snapshot of its CDC tables. May be repeated.
    #[arg(long, value_name = "NAME", visible_alias = "resnapshot")]
    restart: Vec<String>,
    #[command(flatten)]
    target: ClusterTarget,
}

impl ApplyArgs {
    /// Rejects a choice that names no object to which it can apply.
    fn check_choices(&self, project: &Project) -> Result<(), Failure> {
        let choices: [(&str, &[String], &[Kind]); 4] = [
            ("--reread", &self.reread, &[Kind::MaterializedTable, Kind::Job]),
            ("--from-now", &self.from_now, &[Kind::MaterializedTable, Kind::Job, Kind::Mirror]),
            ("--allow-non-restored-state", &self.allow_non_restored_state, &[Kind::Job]),
            ("--restart", &self.restart, &[Kind::Job, Kind::Mirror]),
        ];
        for (flag, names, kinds) in choices {
            let is_defined = |name: &&String| {
                project.objects.iter().any(|object| object.name == **name && kinds.contains(&object.kind))
            };
            if let Some(name) = names.iter().find(|name| !is_defined(name)) {
                let kinds = Vec::from_iter(kinds.iter().map(Kind::to_string)).join(" or ");
                return Err(Failure::usage(format!(
                    "{flag} {name}: the project has no {kinds} of that name"
                )));
            }
        }

        match self.reread.iter().find(|name| self.from_now.contains(name)) {
            Some(name) => Err(Failure::usage(format!("pass either --reread or --from-now for {name}"))),
            None => Ok(()),
        }
    }
}

/// What all stages of an apply work with.
struct Apply<'a> {
    args: &'a ApplyArgs,
    project: &'a Project,
    config: Config,
    client: Client,
    records: Records,
}

/// Applies a project to a cluster.
pub(crate) fn apply(args: &ApplyArgs) -> Result<(), Failure> {
    let project = args.project.load()?;
    args.check_choices(&project)?;
    let config = configuration(&args.target.set)?;
    let mut client = Client::new(&args.target, &config)?;
    client.interface = Interface::Apply;
    let records = Records::fetch(&client, &project.name)?;
    let apply = Apply { args, project: &project, config, client, records };

    let mut plan = apply.diff(ExternalChanges::Refused)?;
    if plan.check().is_err() && apply.records.own.apply.is_some() {
        // The last request of a killed apply can have taken effect between the comparison and a dry run.
        plan = apply.diff(ExternalChanges::Refused)?;
    }

    let mut version = None;
    if !args.dry_run && plan.check().is_ok() && (plan.has_changes() || plan.record != apply.records.own) {
        version = Some(apply.records.begin(&apply.client, &plan.record)?);
        // Until now, an unfinished apply could still change the cluster.
        if apply.records.own.apply.is_some() || plan.creates_external_objects {
            let earlier = std::mem::replace(&mut plan, apply.diff(ExternalChanges::Made)?);
            plan.keep_external_creations(&earlier);
        }
    }

    if !args.target.json {
        print(&plan.to_string())?;
    }
    let outcome = plan.check().and_then(|()| match version {
        Some(version) => apply.execute(&plan, version).map_err(|failure| Failure { code: 1, ..failure }),
        None => Ok(()),
    });
    apply.report(&plan, &outcome)?;
    outcome?;

    if args.exit_code && plan.has_changes() {
        return Err(Failure::new(format!("The cluster differs from {}.", project.name), CHANGES_EXIT_CODE));
    }
    Ok(())
}

impl Apply<'_> {
    fn report(&self, plan: &Plan<'_>, outcome: &Result<(), Failure>) -> Result<(), Failure> {
        let name = &self.project.name;
        let is_applied = outcome.is_ok() && !self.args.dry_run;
        if self.args.target.json {
            let error = outcome.as_ref().err().map(Failure::reason);
            return print(&format!("{}\n", plan.to_json(name, is_applied, error)));
        }

        let changed = plan.entries.iter().filter(|entry| entry.changes).count();
        let total = plan.entries.len();
        match outcome {
            Err(_) => Ok(()),
            Ok(()) if changed == 0 => print(&format!("{name} is up to date.\n")),
            Ok(()) if is_applied => {
                print(&format!("Applied {name}: {changed} of {total} objects changed.\n"))
            }
            Ok(()) => print(&format!("Dry run of {name}: {changed} of {total} objects would change.\n")),
        }
    }

    /// The path of a REST resource below the project's.
    fn project_path(&self, resource: &str) -> String {
        format!("{}/{}/{resource}", record::PROJECTS_PATH, self.project.name)
    }
}
