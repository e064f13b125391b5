//! Starts a SQL job in this process, and cleans up after it.

use std::collections::BTreeSet;
use std::path::Path;

use streamkeeper_dataflow::base::error::Error;
use streamkeeper_dataflow::checkpoint::undo_log::prune_archive;
use streamkeeper_dataflow::config::{Config, state_memory};
use streamkeeper_dataflow::job::{JobHandle, max_parallelism};
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_diagnostics::relay_warning;
use streamkeeper_files::disk;
use streamkeeper_files::path::is_remote;
use streamkeeper_node::live_config::LiveConfig;
use streamkeeper_sql::session::PlannedJob;
use streamkeeper_start::launch::launch_with_reset;

use crate::Failure;
use crate::output::screen::print_message;

/// Starts a job with its configuration documents, and also returns its name. Prints notices unless `quiet`.
pub(crate) fn start_job(
    planned: PlannedJob,
    config: &Config,
    restore_path: Option<&Path>,
    quiet: bool,
) -> Result<(String, JobHandle), Failure> {
    let (settings, implied_defaults) = &config.job_of(&planned.graph);
    if !quiet {
        let existing_output = if restore_path.is_none() { planned.earlier_output() } else { BTreeSet::new() };
        existing_output.iter().chain(implied_defaults).for_each(|line| print_message(line));
    }

    let name = settings.name.clone().unwrap_or(planned.name);
    let documents = Some(&planned.config_documents).filter(|documents| !documents.is_empty());
    let open = |documents| LiveConfig::open(config, &name, documents);
    let live_config = documents.map(open).transpose().map_err(Failure::live_config)?;
    let snapshot =
        live_config.as_ref().map(LiveConfig::snapshot).transpose().map_err(Failure::live_config)?;
    let snapshot = snapshot.unwrap_or_default();

    // The first job's memory settings apply to the whole process.
    if !StateMemory::is_configured() {
        state_memory(config, None).configure();
    }
    let mut graph = planned.graph;
    max_parallelism::resolve(&mut graph, config, restore_path);
    let reset = config.event_time_reset();
    let mut job = launch_with_reset(graph, &name, settings, restore_path, snapshot, reset).map_err(
        |error| match error {
            Error::StartRefused(refusal) => Failure::refused(*refusal).with_flags(),
            error => Failure::job(error),
        },
    )?;
    if !quiet {
        job.start_notices().iter().for_each(|notice| relay_warning!("{notice}"));
    }
    if let Some(live_config) = live_config {
        let subscription = live_config.follow(job.reconfigurer()).map_err(Failure::live_config)?;
        job.keep(Box::new(subscription));
    }
    Ok((name, job))
}

/// Removes a run's checkpoints on a best-effort basis. Leftovers are harmless.
pub(crate) fn remove_checkpoints(run: &Path) {
    let removed = match is_remote(run) {
        true => disk::all_below(run)
            .and_then(|files| files.iter().try_for_each(|(file, _)| disk::remove_file(file))),
        false => std::fs::remove_dir_all(run),
    };
    if let Err(error) = removed {
        tracing::debug!("cannot delete the checkpoints in {}: {error}", run.display());
    }
    if let (Some(directory), Some(chain_id)) = (run.parent(), run.file_name()) {
        prune_archive(directory, &chain_id.to_string_lossy());
    }
}
