//! `streamkeeper accept-storage`: continues on a new checkpoint disk.

use std::fmt::Write;
use std::path::PathBuf;

use clap::Args;
use streamkeeper_cluster::rest::bodies::cluster::{AcceptStorageRequest, AcceptedStorage};

use super::client::Client;
use super::{ClusterTarget, configuration};
use crate::Failure;

/// The arguments of `streamkeeper accept-storage`.
#[derive(Args, Debug)]
#[command(after_help = "\
No checkpoint completes while a checkpoint directory is an empty mount point, or is on another disk. If the \
old disk returns, everything resumes without this command. Run it only once the old disk is lost, and the new \
one is mounted on all hosts. Running jobs then write full checkpoints to it. Other jobs cannot resume.

Examples:
  streamkeeper accept-storage
  streamkeeper accept-storage /mnt/checkpoints")]
pub(crate) struct AcceptStorageArgs {
    /// The checkpoint directory, as an absolute path on the cluster. Without it, all that have changed.
    directory: Option<PathBuf>,
    #[command(flatten)]
    target: ClusterTarget,
}

/// Accepts the storage that is now at the cluster's checkpoint directories.
pub(crate) fn accept_storage(args: &AcceptStorageArgs) -> Result<(), Failure> {
    let client = Client::new(&args.target, &configuration(&args.target.set)?)?;
    let request = AcceptStorageRequest { directory: args.directory.clone() };
    let response = client.post_as::<AcceptedStorage>("/v1/streamkeeper/storage/accept", &request)?;

    let mut text = String::new();
    for directory in &response.accepted {
        // Writing to a string cannot fail.
        let _ = writeln!(text, "Accepted the new storage at {}.", directory.display());
    }
    text += match response.accepted.is_empty() {
        true => "Nothing to accept: the checkpoint storage has not changed.\n",
        false => "Running jobs now write full checkpoints to it.\n",
    };
    args.target.report(&response, &text)
}
