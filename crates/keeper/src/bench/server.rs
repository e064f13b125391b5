//! A server under test, which is started by a command, monitored through `/proc`, and stopped at the end.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use streamkeeper_zk_client::client::{Client, Options, Wire};

use super::{Failure, Result};

/// How long a server may take to start responding.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// The unit of CPU time in `/proc`.
const TICKS_PER_SECOND: f64 = 100.0;

/// A running server.
pub(super) struct Server {
    child: Child,
    /// The client address, as `host:port`.
    pub(super) address: String,
    /// The time from exec to the response to the first create.
    pub(super) time_to_first_create: Duration,
    /// The version that the server reports.
    pub(super) version: String,
}

impl Server {
    /// Starts `command`, with `{port}` and `{data}` replaced, on an empty directory.
    pub(super) fn start(command: &str, port: u16, data: &Path) -> Result<Server> {
        if data.exists() {
            std::fs::remove_dir_all(data)?;
        }
        std::fs::create_dir_all(data)?;

        let line = command
            .replace("{port}", &port.to_string())
            .replace("{data}", &shell_quoted(&data.to_string_lossy()));
        let log = std::fs::File::create(log_path(data))?;

        let start = Instant::now();
        let child = Command::new("sh")
            .arg("-c")
            .arg(format!("exec {line}"))
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        let mut server = Server {
            child,
            address: format!("127.0.0.1:{port}"),
            time_to_first_create: Duration::ZERO,
            version: String::new(),
        };

        server.wait_for_create(start).map_err(|error| Failure::Start {
            command: line,
            log: log_path(data),
            reason: error.to_string(),
        })?;
        server.version = server.query_version().unwrap_or_else(|_| "of unknown version".to_owned());
        Ok(server)
    }

    fn wait_for_create(&mut self, start: Instant) -> Result<()> {
        loop {
            if let Some(status) = self.child.try_wait()? {
                return Err(Failure::Ended(status));
            }
            let options = Options {
                keep_alive: false,
                // Time out quickly, because a starting server may accept a connection and never respond.
                connect_timeout: Duration::from_millis(250),
                request_timeout: Duration::from_secs(10),
                ..Options::default()
            };
            let created = Client::connect_with(&self.address, options).and_then(|mut client| {
                // Idempotent, because an earlier attempt may have succeeded and lost its response.
                client.create_all("/first")?;
                Ok(client)
            });
            match created {
                Ok(client) => {
                    self.time_to_first_create = start.elapsed();
                    client.close()?;
                    return Ok(());
                }
                Err(error) if start.elapsed() > STARTUP_TIMEOUT => return Err(error.into()),
                Err(_) => std::thread::sleep(Duration::from_millis(1)),
            }
        }
    }

    fn query_version(&self) -> Result<String> {
        let mut wire = Wire::connect(&self.address, Duration::from_secs(2))?;
        wire.send_bytes(b"srvr")?;
        let response = wire.read_to_end(Duration::from_secs(2))?;
        let response = String::from_utf8_lossy(&response);
        let version = response.lines().find_map(|line| line.strip_prefix("Zookeeper version: "));
        Ok(version.ok_or(Failure::Closed)?.split(',').next().unwrap_or_default().to_owned())
    }

    /// User and system CPU time used so far, of all processes of the command.
    pub(super) fn cpu(&self) -> Duration {
        let group = self.child.id();
        let ticks: u64 =
            process_stats(group).filter_map(|fields| Some(fields.get(11)? + fields.get(12)?)).sum();
        Duration::from_secs_f64(ticks as f64 / TICKS_PER_SECOND)
    }

    /// Resident memory in MiB, of all processes of the command.
    pub(super) fn rss_mib(&self) -> f64 {
        let pages: u64 = process_stats(self.child.id()).filter_map(|fields| fields.get(21).copied()).sum();
        pages as f64 * 4096.0 / f64::from(1 << 20)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if !matches!(self.child.try_wait(), Ok(None)) {
            return;
        }
        // Send SIGTERM, and SIGKILL if that is ignored. Only the child process itself is signalled.
        let id = self.child.id().to_string();
        let _ = Command::new("kill").args(["-TERM", &id]).status();
        let deadline = Instant::now() + Duration::from_secs(5);
        while Instant::now() < deadline {
            if !matches!(self.child.try_wait(), Ok(None)) {
                return;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The fields of `/proc/PID/stat` after the name, for each process in a group. Field 11 is `utime`, 12 is
/// `stime`, and 21 is `rss`.
fn process_stats(group: u32) -> impl Iterator<Item = Vec<u64>> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(move |entry| {
        entry.file_name().to_str()?.parse::<u32>().ok()?;
        let stat = std::fs::read_to_string(entry.path().join("stat")).ok()?;
        // Split at the last `)`, because the parenthesized process name may itself contain parentheses.
        let fields: Vec<u64> =
            stat.rsplit_once(')')?.1.split_whitespace().map(|field| field.parse().unwrap_or(0)).collect();
        (fields.get(2) == Some(&u64::from(group))).then_some(fields)
    })
}

/// CPU time of this process.
pub(super) fn own_cpu() -> Duration {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let fields = stat.rsplit_once(')').map(|(_, fields)| fields).unwrap_or_default();
    let ticks: u64 =
        fields.split_whitespace().skip(11).take(2).filter_map(|field| field.parse::<u64>().ok()).sum();
    Duration::from_secs_f64(ticks as f64 / TICKS_PER_SECOND)
}

fn log_path(data: &Path) -> PathBuf {
    data.with_extension("log")
}

fn shell_quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}
