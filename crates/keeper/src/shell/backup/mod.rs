//! The shell's `backup` and `restore` commands, which work either through a running server's AdminServer or
//! on a server's files.

mod admin;
#[cfg(test)]
mod tests;
mod time;

use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use streamkeeper_keeper_database::storage::backup::{
    self, Backup, BackupError, BackupManifest, RestorePoint,
};

use super::words::{Arguments, OptionSpec};
use super::{CommandError, Context};
use admin::Admin;

pub(super) const BACKUP_OPTIONS: &[OptionSpec] =
    &[("admin", true), ("auth", true), ("data-dir", true), ("data-log-dir", true)];
pub(super) const RESTORE_OPTIONS: &[OptionSpec] =
    &[("to", true), ("admin", true), ("auth", true), ("data-dir", true), ("data-log-dir", true)];

impl From<BackupError> for CommandError {
    fn from(error: BackupError) -> Self {
        CommandError::Other(error.to_string())
    }
}

/// The source of a backup or the target of a restore: a running server, or its directories.
enum BackupEndpoint<'a> {
    /// The AdminServer's address, or `None` for the default port on the shell's servers.
    Server(Option<&'a str>),
    /// `dataDir` and the optional `dataLogDir`.
    Directories(&'a Path, Option<&'a Path>),
}

impl<'a> BackupEndpoint<'a> {
    fn of(arguments: &'a Arguments) -> Result<Self, CommandError> {
        let path = |name| arguments.value(name).map(Path::new);
        match (path("data-dir"), path("data-log-dir")) {
            (Some(_), _) if arguments.has("admin") || arguments.has("auth") => {
                Err(CommandError::Usage("--data-dir cannot be combined with --admin and --auth".to_owned()))
            }
            (None, Some(_)) => Err(CommandError::Usage("--data-log-dir requires --data-dir".to_owned())),
            (Some(data_dir), data_log_dir) => Ok(BackupEndpoint::Directories(data_dir, data_log_dir)),
            (None, None) => Ok(BackupEndpoint::Server(arguments.value("admin"))),
        }
    }
}

/// Makes a backup.
pub(super) fn backup(context: &mut Context, arguments: &Arguments) -> Result<(), CommandError> {
    let to = arguments.operand(0).unwrap_or_default();
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as i64);
    let (manifest, from) = match BackupEndpoint::of(arguments)? {
        BackupEndpoint::Directories(data_dir, data_log_dir) => {
            let manifest = backup::of_directory(data_dir, data_log_dir, Path::new(to), now_ms)?;
            (manifest, data_dir.display().to_string())
        }
        BackupEndpoint::Server(address) => {
            let admin = Admin::find(address, context.link.servers(), arguments.value("auth"), context.tls)?;
            let (zxid, snapshot) = admin.snapshot()?;
            (backup::of_snapshot(snapshot, zxid, Path::new(to), now_ms)?, admin.to_string())
        }
    };

    let BackupManifest { zxid, since, since_ms, mismatches, .. } = manifest;
    writeln!(context.out, "{to} has all znodes of {from} as of transaction 0x{zxid:x}")?;
    if let Some(since_ms) = since_ms {
        let time = streamkeeper_keeper_database::time::second(since_ms.div_euclid(1000));
        writeln!(context.out, "and its log since transaction 0x{since:x}, {time}")?;
    }
    if mismatches > 0 {
        // The copy stays, because it may be the only one, but a script must not take it for a verified backup.
        return Err(CommandError::Other(format!(
            "cannot verify the backup {to}: {mismatches} digests in the server's log do not match its znodes. Keep \
             the earlier backups, and compare the znodes with what their applications expect"
        )));
    }
    Ok(())
}

/// Restores a backup.
pub(super) fn restore(context: &mut Context, arguments: &Arguments) -> Result<(), CommandError> {
    let target = BackupEndpoint::of(arguments)?;
    if let BackupEndpoint::Server(None) = target {
        return Err(CommandError::Usage(
            "--admin or --data-dir is required, to specify where to restore".to_owned(),
        ));
    }

    let restore_point = match arguments.value("to") {
        None => RestorePoint::End,
        Some(text) => parse_restore_point(text).ok_or_else(|| {
            CommandError::Usage(format!(
                "--to needs a zxid, such as 0x1f, or a time in UTC, such as 2026-12-24T18:00:00Z, \
                 not `{text}`"
            ))
        })?,
    };
    let state = Backup::open(Path::new(arguments.operand(0).unwrap_or_default()))?.state(restore_point)?;
    let zxid = state.tree.last_zxid();
    let znodes = state.tree.len();

    let to = match target {
        BackupEndpoint::Directories(data_dir, data_log_dir) => {
            backup::install(&state, data_dir, data_log_dir)?;
            data_dir.display().to_string()
        }
        BackupEndpoint::Server(address) => {
            let admin = Admin::find(address, "", arguments.value("auth"), context.tls)?;
            admin.restore(&state)?;
            admin.to_string()
        }
    };
    writeln!(context.out, "{to} has the {znodes} znodes as of transaction 0x{zxid:x}")?;
    Ok(())
}

fn parse_restore_point(text: &str) -> Option<RestorePoint> {
    match text.strip_prefix("0x") {
        Some(hex) if !hex.starts_with(['+', '-']) => {
            i64::from_str_radix(hex, 16).ok().map(RestorePoint::Zxid)
        }
        Some(_) => None,
        None => time::parse(text).map(RestorePoint::TimeMs),
    }
}
