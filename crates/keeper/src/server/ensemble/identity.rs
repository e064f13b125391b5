//! Records which server and ensemble own a data directory, in a file in `dataDir` next to `version-2`.
//!
//! A server's epochs and log must count towards a quorum only once, and only for that server. If another
//! server, or a member of another ensemble, took them over, a quorum could accept uncommitted transactions or
//! lose committed ones. Both cases are rejected before anything is written.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use crate::ensemble::{Members, ServerId};
use crate::server::ServerError;
use crate::storage::{Disk, StorageError};

const NAME: &str = ".streamkeeper.member";
const TEMPORARY: &str = ".streamkeeper.member.tmp";
const DATA: &str = "version-2";
const ID: &str = "myid=";
/// Maximum size of the file.
const MAX_BYTES: u64 = 1 << 20;

fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StorageError {
    let path = path.to_owned();
    move |source| StorageError::Io { action, path, source }
}

fn read(disk: &dyn Disk, path: &Path) -> Result<Option<String>, StorageError> {
    let file = match disk.read(path, 0) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file.map_err(failed("open", path))?,
    };
    let mut bytes = Vec::new();
    file.take(MAX_BYTES).read_to_end(&mut bytes).map_err(failed("read", path))?;
    Ok(Some(String::from_utf8_lossy(&bytes).into_owned()))
}

/// Refuses the data of another server or ensemble. `dir`: `dataDir`.
pub(super) fn check(disk: &dyn Disk, dir: &Path, id: ServerId, members: &Members) -> Result<(), ServerError> {
    let path = dir.join(NAME);
    // Where nothing is, nothing is another's.
    if !disk.list(&dir.join(DATA)).is_ok_and(|names| !names.is_empty()) {
        return Ok(());
    }
    let Some(text) = read(disk, &path)? else { return Ok(()) };
    match stranger(&text, id, members) {
        None => Ok(()),
        Some(whose) => Err(ServerError::OfAnother { dir: dir.to_owned(), whose, path }),
    }
}

/// Whose data it is, if not this server's.
fn stranger(text: &str, id: ServerId, members: &Members) -> Option<String> {
    let found: Option<ServerId> = text.lines().find_map(|line| line.strip_prefix(ID)?.trim().parse().ok());
    if let Some(found) = found.filter(|found| *found != id) {
        return Some(format!("server {found}, but this is server {id} (myid)"));
    }
    // An address may change, and servers come and go; but not all of them at once.
    let before = Members::parse(text).ok().filter(|before| before.iter().next().is_some())?;
    let addresses = |members: &Members| -> Vec<String> {
        members.iter().flat_map(|(_, member)| &member.addresses).map(ToString::to_string).collect()
    };
    let (before, now) = (addresses(&before), addresses(members));
    let is_same = before.iter().any(|address| now.contains(address));
    (!is_same).then(|| {
        format!("an ensemble of {}, none of which is in this server's configuration", before.join(", "))
    })
}

/// Notes whose data it is from now on.
pub(super) fn write(
    disk: &dyn Disk,
    dir: &Path,
    id: ServerId,
    members: &Members,
) -> Result<(), StorageError> {
    let (path, temporary): (PathBuf, PathBuf) = (dir.join(NAME), dir.join(TEMPORARY));
    let text = format!("{ID}{id}\n{members}\n");
    if read(disk, &path)?.as_deref() == Some(&text) {
        return Ok(());
    }
    let mut file = disk.create(&temporary).map_err(failed("create", &temporary))?;
    file.write_at(0, text.as_bytes()).map_err(failed("write to", &temporary))?;
    file.sync_data().map_err(failed("sync", &temporary))?;
    disk.rename(&temporary, &path).map_err(failed("replace", &path))?;
    disk.sync_dir(dir).map_err(failed("sync the directory", dir))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::RealDisk;

    #[test]
    fn data_of_another_server_or_ensemble_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let members = |hosts: &[&str]| {
            let lines: Vec<String> = hosts
                .iter()
                .enumerate()
                .map(|(at, host)| format!("server.{}={host}:2888:3888", at + 1))
                .collect();
            Members::parse(&lines.join("\n")).unwrap()
        };
        std::fs::create_dir(dir.path().join(DATA)).unwrap();
        std::fs::write(dir.path().join(DATA).join("log.1"), "").unwrap();
        let look = |id, hosts: &[&str]| check(&RealDisk, dir.path(), id, &members(hosts));
        look(2, &["a", "b", "c"]).unwrap();
        write(&RealDisk, dir.path(), 2, &members(&["a", "b", "c"])).unwrap();
        look(2, &["a", "b", "c"]).unwrap();
        look(2, &["a", "new", "newer", "d"]).unwrap();
        let told = look(3, &["a", "b", "c"]).unwrap_err().to_string();
        assert!(told.contains("server 2, but this is server 3"), "{told}");
        let told = look(2, &["x", "y", "z"]).unwrap_err().to_string();
        assert!(
            told.contains("an ensemble of a:2888:3888, b:2888:3888, c:2888:3888, none of which"),
            "{told}"
        );
        // As the message says.
        assert!(told.contains(&format!("remove {}", dir.path().join(NAME).display())), "{told}");
        std::fs::remove_file(dir.path().join(NAME)).unwrap();
        look(3, &["x", "y", "z"]).unwrap();
    }
}
