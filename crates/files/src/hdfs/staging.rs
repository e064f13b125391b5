//! Atomic and conditional writes. A file is written under a unique hidden name beside its target, and then renamed.
//!
//! HDFS can rename on the condition that the target is missing, but not that it has a certain version. A
//! compare-and-swap therefore stages its file, *revokes* all other staged files of the target by deleting
//! them, checks the version, and renames. It holds no lock, so a killed or paused writer blocks no other
//! writer.
//!
//! Invariant: no other swap succeeds between a successful swap's check and its rename. Of two such swaps, the one
//! that was staged later would have listed and deleted the other's file before its own check.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use object_store::{PutMode, PutPayload};
use streamkeeper_hdfs::{Client, FileAccess, FileStatus, FileWriter, random_u64};

const STAGED_SUFFIX: &str = "staged";
const ID_DIGITS: usize = 16;

/// A file's version, in the format of a [tag](crate::tag). A rename does not change it.
pub(super) fn file_version(status: &FileStatus) -> String {
    format!("{:x}-{:x}@{:x}", status.modified_ms, status.length, status.inode)
}

/// A new id for a hidden file.
pub(super) fn unique_id() -> String {
    format!("{:0ID_DIGITS$x}", random_u64())
}

/// The path `DIRECTORY/.NAME.ID.SUFFIX` of a hidden file that is going to replace `DIRECTORY/NAME`.
pub(super) fn hidden_path(target: &str, id: &str, suffix: &str) -> String {
    let (directory, name) = target.rsplit_once('/').unwrap_or(("", target));
    format!("{directory}/.{name}.{id}.{suffix}")
}

/// The inverse of [`hidden_path`]: returns the target and the id.
pub(super) fn parse_hidden_path<'a>(path: &'a str, suffix: &str) -> Option<(String, &'a str)> {
    let (directory, name) = path.rsplit_once('/')?;
    let (name, id) = name.strip_prefix('.')?.strip_suffix(suffix)?.strip_suffix('.')?.rsplit_once('.')?;
    (id.len() == ID_DIGITS).then(|| (format!("{directory}/{name}"), id))
}

pub(super) async fn append(writer: &mut FileWriter, payload: PutPayload) -> io::Result<()> {
    for bytes in payload {
        writer.write(&bytes).await?;
    }
    Ok(())
}

/// Writes a whole file, and returns its version. If the precondition of `mode` fails, the error has the kind
/// `AlreadyExists`.
pub(super) async fn put(
    client: &Arc<Client>,
    target: &str,
    payload: PutPayload,
    mode: &PutMode,
    access: FileAccess,
) -> io::Result<String> {
    let staged = hidden_path(target, &unique_id(), STAGED_SUFFIX);
    let error = match stage_and_rename(client, &staged, target, payload, mode, access).await {
        Ok(version) => return Ok(version),
        Err(error) => error,
    };

    if let Err(error) = client.delete(&staged, false).await {
        tracing::debug!("cannot delete {staged}: {error}");
    }
    match error.kind() {
        // Another writer has deleted the staged file. Return a transient error, so that the write is retried.
        ErrorKind::NotFound => Err(io::Error::other(format!("{target} was written concurrently"))),
        _ => Err(error),
    }
}

async fn stage_and_rename(
    client: &Arc<Client>,
    staged: &str,
    target: &str,
    payload: PutPayload,
    mode: &PutMode,
    access: FileAccess,
) -> io::Result<String> {
    if let PutMode::Update(expected) = mode {
        // Check the version first, so that an outdated writer does not delete other writers' staged files.
        check_version(client, target, expected.e_tag.as_deref()).await?;
    }

    let mut writer = FileWriter::create(client.clone(), staged, access).await?;
    append(&mut writer, payload).await?;
    writer.close().await?;
    let new_version = file_version(&client.status(staged).await?);

    if let PutMode::Update(expected) = mode {
        remove_competing_staged_files(client, staged, target).await?;
        check_version(client, target, expected.e_tag.as_deref()).await?;
    }
    client.rename(staged, target, *mode != PutMode::Create).await?;
    Ok(new_version)
}

async fn remove_competing_staged_files(client: &Client, staged: &str, target: &str) -> io::Result<()> {
    let directory = &target[..target.rfind('/').unwrap_or_default().max(1)];
    for file in client.list(directory).await? {
        let is_competing =
            parse_hidden_path(&file.path, STAGED_SUFFIX).is_some_and(|(other, _)| other == target);
        if is_competing && file.path != staged {
            client.delete(&file.path, false).await?;
        }
    }
    Ok(())
}

async fn check_version(client: &Client, target: &str, expected: Option<&str>) -> io::Result<()> {
    match client.status(target).await {
        Ok(status) if Some(file_version(&status).as_str()) == expected => Ok(()),
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Err(io::Error::new(
            ErrorKind::AlreadyExists,
            format!("{target} does not have the expected version"),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hidden_path_parses_back_to_its_target_and_id() {
        let id = unique_id();
        for target in ["/a", "/a/b.c", "/a/.b"] {
            let hidden = hidden_path(target, &id, STAGED_SUFFIX);
            assert_eq!(parse_hidden_path(&hidden, STAGED_SUFFIX), Some((target.to_owned(), id.as_str())));
            assert_eq!(parse_hidden_path(&hidden, "other"), None);
        }
        assert_eq!(parse_hidden_path("/a/.b.1.staged", STAGED_SUFFIX), None);
    }
}
