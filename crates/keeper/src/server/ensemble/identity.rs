//! Records which server and ensemble own a data directory, in a file in `dataDir` next to `version-2`.
//!
//! A server's epochs and log must count towards a quorum only once, and only for that server. If another
//! server, or a member of another ensemble, used them, a quorum could accept uncommitted transactions or
//! lose committed ones. Both cases are rejected before anything is written.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use streamkeeper_keeper_database::storage::{Disk, StorageError};

use crate::ensemble::{Members, ServerId};
use crate::server::ServerError;

const OWNER_FILE: &str = ".streamkeeper.member";
const TEMPORARY_FILE: &str = ".streamkeeper.member.tmp";
const VERSION_DIR: &str = "version-2";
const ID_PREFIX: &str = "myid=";
/// Maximum size of [`OWNER_FILE`].
const MAX_OWNER_FILE_BYTES: u64 = 1 << 20;

fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StorageError {
    let path = path.to_owned();
    move |source| StorageError::Io { action, path, source }
}

fn read(disk: &dyn Disk, path: &Path) -> Result<Option<String>, StorageError> {
    let file = match disk.read(path, 0) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file.map_err(io_error("open", path))?,
    };
    let mut bytes = Vec::new();
    file.take(MAX_OWNER_FILE_BYTES).read_to_end(&mut bytes).map_err(io_error("read", path))?;
    Ok(Some(String::from_utf8_lossy(&bytes).into_owned()))
}

/// Rejects a `dataDir` whose data belongs to another server or ensemble.
pub(super) fn check(disk: &dyn Disk, dir: &Path, id: ServerId, members: &Members) -> Result<(), ServerError> {
    let path = dir.join(OWNER_FILE);
    // Any server may use a directory that holds no data.
    if !disk.list(&dir.join(VERSION_DIR)).is_ok_and(|names| !names.is_empty()) {
        return Ok(());
    }
    let Some(text) = read(disk, &path)? else { return Ok(()) };
    match other_owner(&text, id, members) {
        None => Ok(()),
        Some(whose) => Err(ServerError::OfAnother { dir: dir.to_owned(), whose, path }),
    }
}

/// Describes the owner that `text` records, or returns `None` if the data belongs to this server.
fn other_owner(text: &str, id: ServerId, members: &Members) -> Option<String> {
    let stored_id: Option<ServerId> =
        text.lines().find_map(|line| line.strip_prefix(ID_PREFIX)?.trim().parse().ok());
    if let Some(stored_id) = stored_id.filter(|stored_id| *stored_id != id) {
        return Some(format!("server {stored_id}, but this is server {id} (myid)"));
    }
    // Reconfigurations can change addresses, so it is the same ensemble if at least one address remains.
    let stored_members = Members::parse(text).ok().filter(|members| members.iter().next().is_some())?;
    let addresses = |members: &Members| -> Vec<String> {
        members.iter().flat_map(|(_, member)| &member.addresses).map(ToString::to_string).collect()
    };
    let stored = addresses(&stored_members);
    let configured = addresses(members);
    if stored.iter().any(|address| configured.contains(address)) {
        return None;
    }
    Some(format!("an ensemble of {}, none of which is in this server's configuration", stored.join(", ")))
}

/// Records this server and ensemble as the owner of the data.
pub(super) fn write(
    disk: &dyn Disk,
    dir: &Path,
    id: ServerId,
    members: &Members,
) -> Result<(), StorageError> {
    let path: PathBuf = dir.join(OWNER_FILE);
    let temporary: PathBuf = dir.join(TEMPORARY_FILE);
    let text = format!("{ID_PREFIX}{id}\n{members}\n");
    if read(disk, &path)?.as_deref() == Some(&text) {
        return Ok(());
    }

    let mut file = disk.create(&temporary).map_err(io_error("create", &temporary))?;
    file.write_at(0, text.as_bytes()).map_err(io_error("write to", &temporary))?;
    file.sync_data().map_err(io_error("sync", &temporary))?;

    disk.rename(&temporary, &path).map_err(io_error("replace", &path))?;
    disk.sync_dir(dir).map_err(io_error("sync the directory", dir))
}

#[cfg(test)]
mod tests {
    use streamkeeper_keeper_database::storage::RealDisk;

    use super::*;

    #[test]
    fn data_directory_of_another_server_or_ensemble_is_rejected() {
        let dir = tempfile::tempdir().unwrap();

        let members = |hosts: &[&str]| {
            let lines: Vec<String> = hosts
                .iter()
                .enumerate()
                .map(|(index, host)| format!("server.{}={host}:2888:3888", index + 1))
                .collect();
            Members::parse(&lines.join("\n")).unwrap()
        };

        std::fs::create_dir(dir.path().join(VERSION_DIR)).unwrap();
        std::fs::write(dir.path().join(VERSION_DIR).join("log.1"), "").unwrap();
        let check_as = |id, hosts: &[&str]| check(&RealDisk, dir.path(), id, &members(hosts));

        check_as(2, &["a", "b", "c"]).unwrap();
        write(&RealDisk, dir.path(), 2, &members(&["a", "b", "c"])).unwrap();
        check_as(2, &["a", "b", "c"]).unwrap();
        check_as(2, &["a", "new", "newer", "d"]).unwrap();

        let message = check_as(3, &["a", "b", "c"]).unwrap_err().to_string();
        assert!(message.contains("server 2, but this is server 3"), "{message}");
        let message = check_as(2, &["x", "y", "z"]).unwrap_err().to_string();
        assert!(
            message.contains("an ensemble of a:2888:3888, b:2888:3888, c:2888:3888, none of which"),
            "{message}"
        );

        // Following the advice in the error message resolves the error.
        assert!(message.contains(&format!("remove {}", dir.path().join(OWNER_FILE).display())), "{message}");
        std::fs::remove_file(dir.path().join(OWNER_FILE)).unwrap();
        check_as(3, &["x", "y", "z"]).unwrap();
    }
}
