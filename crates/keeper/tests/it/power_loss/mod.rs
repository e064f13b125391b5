//! Power loss tests of a whole server: core, log, snapshots and recovery on a simulated disk.
//!
//! The power is cut once at each disk operation: write, sync, create, rename and remove. A seed decides which
//! unsynced changes survive. The restarted server must hold a prefix of the transactions that includes every
//! acknowledged one, with the sessions as of that prefix.

mod life;
mod oracle;

use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

use life::{Clients, Counts, Server, StopReason};
use streamkeeper_keeper_database::storage::sim::SimDisk;
use streamkeeper_keeper_database::storage::{Disk, DiskFile};

/// The number of steps in the first run.
const STEPS: usize = 36;
/// The number of steps after a restart.
const STEPS_AFTER_RESTART: usize = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Defect {
    None,
    /// Acknowledges writes before the log is synced.
    AcksBeforeSync,
    /// Does not sync directories.
    NoDirectorySync,
}

/// A disk whose directories are never synced.
struct NoDirectorySync(SimDisk);

impl Disk for NoDirectorySync {
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.0.list(dir)
    }
    fn len(&self, path: &Path) -> io::Result<u64> {
        self.0.len(path)
    }
    fn read(&self, path: &Path, offset: u64) -> io::Result<Box<dyn Read + Send>> {
        self.0.read(path, offset)
    }
    fn next_data(&self, path: &Path, offset: u64) -> io::Result<Option<u64>> {
        self.0.next_data(path, offset)
    }
    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.0.create(path)
    }
    fn modify(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.0.modify(path)
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.rename(from, to)
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        self.0.remove(path)
    }
    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }
    fn free_space(&self, dir: &Path) -> io::Result<u64> {
        self.0.free_space(dir)
    }
}

fn start(disk: &SimDisk, clients: &mut Clients, defect: Defect) -> Result<Server, StopReason> {
    let disk: Arc<dyn Disk> = match defect {
        Defect::NoDirectorySync => Arc::new(NoDirectorySync(disk.clone())),
        _ => Arc::new(disk.clone()),
    };
    Server::start(disk, clients, defect == Defect::AcksBeforeSync)
}

/// Runs a server until the power fails at disk operation `stop`, and checks the following restarts. `load`
/// seeds the workload, and `loss` seeds which unsynced changes survive.
fn crash_and_recover(load: u64, stop: u64, loss: u64, defect: Defect) -> Result<Counts, String> {
    let ignore_power_loss = |reason| match reason {
        StopReason::PowerLoss => Ok(()),
        StopReason::Violation(what) => Err(what),
    };
    let disk = SimDisk::new();
    disk.stop_at(stop);
    let clients = &mut Clients::new(load);
    let result = start(&disk, clients, defect).and_then(|mut server| clients.run(&mut server, STEPS));
    result.or_else(ignore_power_loss)?;

    // The power may fail again, even during recovery.
    let disk = disk.power_loss(loss);
    disk.stop_at(stop.wrapping_mul(7).wrapping_add(loss) % 40);
    let result =
        start(&disk, clients, defect).and_then(|mut server| clients.run(&mut server, STEPS_AFTER_RESTART));
    result.or_else(ignore_power_loss)?;

    let disk = disk.power_loss(loss + 1);
    let result =
        start(&disk, clients, defect).and_then(|mut server| clients.run(&mut server, STEPS_AFTER_RESTART));
    result.map_err(|reason| format!("{reason:?}"))?;
    start(&disk.power_loss(loss + 2), clients, defect).map_err(|reason| format!("{reason:?}"))?;
    Ok(clients.counts)
}

/// The number of disk operations in an uninterrupted run.
fn disk_operations(load: u64) -> u64 {
    let disk = SimDisk::new();
    let clients = &mut Clients::new(load);
    let result = start(&disk, clients, Defect::None).and_then(|mut server| clients.run(&mut server, STEPS));
    result.unwrap_or_else(|reason| panic!("load {load}: {reason:?}"));
    disk.operations()
}

fn crash_at_every_operation(load: u64, losses: u64, defect: Defect) -> Result<Counts, String> {
    let mut counts = Counts::default();
    for stop in 0..=disk_operations(load) {
        for loss in 0..losses {
            let counted = crash_and_recover(load, stop, loss, defect)
                .map_err(|what| format!("load {load}, stopped at {stop}, loss {loss}: {what}"))?;
            counts.add(counted);
        }
    }
    Ok(counts)
}

#[test]
fn acknowledged_writes_survive_a_power_loss() {
    let (loads, losses) = if streamkeeper_test_rounds::is_long() { (10, 10) } else { (1, 3) };
    let mut total = Counts::default();
    for load in 1..=loads {
        let counts =
            crash_at_every_operation(load, losses, Defect::None).unwrap_or_else(|what| panic!("{what}"));
        println!("load {load}: {counts:?}");
        total.add(counts);
    }
    assert!(total.covers_every_event(), "{total:?}");
}

#[test]
fn injected_durability_bugs_are_detected() {
    for defect in [Defect::AcksBeforeSync, Defect::NoDirectorySync] {
        let caught = crash_at_every_operation(1, 3, defect);
        let lost = |what: &String| what.contains("was recovered");
        assert!(caught.as_ref().is_err_and(lost), "{defect:?}: {caught:?}");
    }
}
