//! `streamkeeper manual`: generates man pages, for packagers.

use std::path::PathBuf;

use clap::Args;

use crate::Failure;

/// The arguments of `streamkeeper manual`.
#[derive(Args, Debug)]
pub(crate) struct ManualArgs {
    /// An existing directory to write the pages to.
    directory: PathBuf,
}

/// Writes a page for the command, and one for each of its subcommands.
pub(crate) fn run(args: &ManualArgs, command: clap::Command) -> Result<(), Failure> {
    clap_mangen::generate_to(command, &args.directory)
        .map_err(|e| Failure::job(format!("cannot write to {}: {e}", args.directory.display())))
}
