//! Dynamic configuration files, which store the ensemble's membership when it can change at runtime
//! (`reconfigEnabled`). `zoo.cfg` refers to `zoo.cfg.dynamic.<version>`, and `zoo.cfg.dynamic.next` holds the
//! proposed membership. They are written as by Apache ZooKeeper's `QuorumPeerConfig`.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use super::settings::canonical;
use crate::ensemble::{Members, ServerId};

/// The dynamic configuration files next to a `zoo.cfg`.
#[derive(Debug, Clone)]
pub struct DynamicFiles(PathBuf);

/// The version that a dynamic file's name ends with.
pub(super) fn version_of(path: &Path) -> i64 {
    let suffix = path.extension().and_then(|suffix| suffix.to_str());
    suffix.and_then(|suffix| i64::from_str_radix(suffix, 16).ok()).unwrap_or(0)
}

impl DynamicFiles {
    /// The dynamic files of the `zoo.cfg` at `path`.
    pub(super) fn for_config_file(path: &Path) -> DynamicFiles {
        DynamicFiles(path.to_owned())
    }

    fn path_with_suffix(&self, suffix: &str) -> PathBuf {
        let mut name = self.0.as_os_str().to_owned();
        name.push(suffix);
        name.into()
    }

    fn proposed_path(&self) -> PathBuf {
        self.path_with_suffix(".dynamic.next")
    }

    /// Reads the membership that was proposed when the server stopped.
    pub(super) fn read_proposed_members(&self) -> Option<Members> {
        Members::parse(&fs::read_to_string(self.proposed_path()).ok()?).ok()
    }

    /// Persists the current and the proposed membership. `id` is this server's id.
    ///
    /// # Errors
    /// Fails if a file cannot be written. The error names the file and the cause.
    pub(crate) fn store(
        &self,
        id: ServerId,
        current: &Members,
        proposed: Option<&Members>,
    ) -> io::Result<()> {
        if current.version > 0 {
            let path = self.path_with_suffix(&format!(".dynamic.{:x}", current.version));
            if !path.exists() {
                // The version is in the file name, so omit it from the contents.
                let text = current.to_string();
                let mut lines: Vec<&str> =
                    text.lines().filter(|line| !line.starts_with("version=")).collect();
                lines.sort_unstable();
                replace(&path, &lines.join("\n"), &self.0)?;
            }
            self.point_config_to(
                &path,
                current.get(id).is_some_and(|member| member.client.iter().any(Option::is_some)),
            )?;
        }
        match proposed {
            Some(proposed) => replace(&self.proposed_path(), &proposed.to_string(), &self.0),
            None => match fs::remove_file(self.proposed_path()) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                _ => Ok(()),
            },
        }
    }

    /// Rewrites `zoo.cfg` to refer to a dynamic file instead of listing the members. Other lines are
    /// preserved.
    fn point_config_to(&self, dynamic: &Path, has_client_port: bool) -> io::Result<()> {
        let original = String::from_utf8_lossy(&streamkeeper_text::to_utf8(&fs::read(&self.0)?)).into_owned();
        let dynamic = fs::canonicalize(dynamic)?;
        let reference_line =
            format!("dynamicConfigFile={}", dynamic.display().to_string().replace('\\', "/"));
        if original.lines().any(|line| line == reference_line) {
            return Ok(());
        }

        let is_outdated = |line: &str| {
            let key = canonical(line.trim_start().split(['=', ':', ' ', '\t']).next().unwrap_or_default());
            let is_membership_key =
                ["server.", "group.", "weight."].iter().any(|prefix| key.starts_with(prefix));
            is_membership_key
                || matches!(key, "dynamicConfigFile" | "peerType")
                || has_client_port && matches!(key, "clientPort" | "clientPortAddress")
        };

        let mut text = String::new();
        let mut is_continuation = false;
        let mut is_dropped = false;
        for line in original.lines() {
            is_dropped = if is_continuation { is_dropped } else { is_outdated(line) };
            let backslashes = line.len() - line.trim_end_matches('\\').len();
            is_continuation =
                backslashes % 2 == 1 && (is_continuation || !line.trim_start().starts_with(['#', '!']));
            if !is_dropped {
                text += line;
                text.push('\n');
            }
        }

        if !original.contains("dynamicConfigFile") {
            replace(&self.path_with_suffix(".bak"), &original, &self.0)?;
        }
        replace(&self.0, &format!("{text}{reference_line}\n"), &self.0)
    }
}

/// Replaces a file atomically and durably, and preserves its permissions. A new file gets the permissions of
/// `template`, because `zoo.cfg` and its copies may contain passwords.
fn replace(path: &Path, text: &str, template: &Path) -> io::Result<()> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".tmp");
    let write = || {
        let mut file = File::create(&temporary)?;
        if let Ok(old) = fs::metadata(path).or_else(|_| fs::metadata(template)) {
            file.set_permissions(old.permissions())?;
        }

        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&temporary, path)?;

        match path.parent().filter(|dir| !dir.as_os_str().is_empty()) {
            Some(dir) if cfg!(unix) => File::open(dir)?.sync_all(),
            _ => Ok(()),
        }
    };

    write().map_err(|error| io::Error::new(error.kind(), format!("cannot write {}: {error}", path.display())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    #[test]
    fn stored_membership_is_read_back() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("zoo.cfg");
        std::fs::write(dir.path().join("myid"), "1").unwrap();
        let text = format!(
            "# ours\ndataDir={}\nclientPort=2181\nreconfigEnabled=true\nserver.1=a:1:2\nserver.2=b:1:2\nserver.3=\\\n  c:1:2\ntickTime=500\n",
            dir.path().display()
        );
        std::fs::write(&path, &text).unwrap();

        let read = || {
            let (config, warnings) = Config::from_file(&path).unwrap();
            assert_eq!(warnings, []);
            (config.client.clone().unwrap().port, config.ensemble.unwrap())
        };

        let (_, ensemble) = read();
        assert_eq!((ensemble.members.version, ensemble.proposed), (0, None));
        let files = ensemble.files.unwrap();

        let current =
            Members::parse("server.1=a:1:2;0.0.0.0:2182\nserver.2=b:1:2\nserver.4=d:1:2\nversion=10000000a")
                .unwrap();
        let mut next = Members::parse(&current.to_string().replace("server.4", "server.5")).unwrap();
        next.version += 1;
        files.store(1, &current, Some(&next)).unwrap();

        let (port, ensemble) = read();
        assert_eq!(
            (port, ensemble.members.to_string(), ensemble.proposed),
            (2182, current.to_string(), Some(next.clone()))
        );

        assert_eq!(std::fs::read_to_string(dir.path().join("zoo.cfg.bak")).unwrap(), text);
        let rewritten = std::fs::read_to_string(&path).unwrap();
        assert!(
            rewritten.starts_with("# ours\ndataDir=")
                && rewritten.contains("tickTime=500")
                && !rewritten.contains("c:1:2"),
            "{rewritten}"
        );

        files.store(1, &next, None).unwrap();
        let (_, ensemble) = read();
        assert_eq!((ensemble.members.to_string(), ensemble.proposed), (next.to_string(), None));
    }
}
