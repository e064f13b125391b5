//! The durability test: kills a server repeatedly under load, and verifies its data after each restart.
//!
//! - [`process`]: the server process; [`world`]: the state that all clients share
//! - [`writer`]: a client that writes its own znodes, with the [`model`] of their expected state
//! - [`sessions`]: checks of closed, expired and surviving sessions
//! - [`racer`]: a client that writes shared znodes; [`wgl`] checks their [`register`] histories for
//!   linearizability

pub(crate) mod model;
pub(crate) mod process;
pub(crate) mod racer;
pub(crate) mod register;
pub(crate) mod sessions;
mod summary;
pub(crate) mod wgl;
pub(crate) mod world;
pub(crate) mod writer;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::thread::{self, Scope};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use process::{Process, Start};
use racer::Record;
use register::{OpResult, check_register};
use streamkeeper_test_rounds::Random;
pub(crate) use summary::Summary;
use wgl::CheckFailure;
use world::{Stop, World, client_options};

/// The workload and kill schedule.
#[derive(Debug, Clone)]
pub(crate) struct Options {
    /// The random seed for the workload and the kill times.
    pub(crate) seed: u64,
    /// The number of kills.
    pub(crate) kills: u64,
    /// The number of clients with private znodes. If it is not 0, the session checks run too.
    pub(crate) writers: u64,
    /// The number of clients that race on shared znodes.
    pub(crate) racers: u32,
    /// The minimum and maximum time between a server's start and its kill.
    pub(crate) life: (Duration, Duration),
    /// The number of kills between session expiry checks. For such a check, the server keeps running until
    /// silent sessions have expired.
    pub(crate) expiry_every: u64,
    /// The time within which a killed server must serve clients again.
    pub(crate) restart_timeout: Duration,
}

/// The maximum time to wait for silent sessions to expire.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(90);

/// Runs the test. The error describes the violation.
pub(crate) fn run(options: &Options, address: &str, start: &Start) -> Result<Summary, String> {
    let world = World::new(address.to_owned(), options.seed, options.restart_timeout);
    let failed: Mutex<Option<String>> = Mutex::default();
    let summary: Mutex<Summary> = Mutex::default();
    let records: Mutex<Vec<Record>> = Mutex::default();
    let operations = AtomicU64::new(0);

    let mut process = Process::start(start).map_err(|error| format!("cannot start the server: {error}"))?;
    let started_at = Instant::now();
    thread::scope(|scope| -> Result<(), String> {
        let workers = Workers { scope, world: &world, failure: &failed };
        let set_up = set_up(&world, options.writers);
        set_up.map_err(|stop| format!("cannot make the first znodes: {}", describe(stop)))?;

        for number in 0..options.writers {
            let summary = &summary;
            workers.start_worker(move |world| {
                let written = writer::run(world, number)?;
                summary.lock().add_writer_counts(written);
                Ok(())
            });
        }

        if options.writers > 0 {
            for work in [sessions::close, sessions::abandon_sessions] {
                let summary = &summary;
                workers.start_worker(move |world| {
                    let counts = work(world)?;
                    summary.lock().add_session_counts(counts);
                    Ok(())
                });
            }
        }

        for number in 0..options.racers {
            let records = &records;
            let operations = &operations;
            workers.start_worker(move |world| {
                let mut racer_records = racer::run(world, number, operations)?;
                records.lock().append(&mut racer_records);
                Ok(())
            });
        }

        let killed = kill_and_restart_repeatedly(options, &world, &mut process, start, &summary);
        world.signal_stop();
        killed.map_err(|error| format!("kills are over: {error}"))
    })?;

    if let Some(what) = failed.into_inner() {
        return Err(what);
    }

    let mut summary = summary.into_inner();
    summary.seconds = started_at.elapsed().as_secs_f64();
    check_histories(records.into_inner(), &mut summary)?;
    Ok(summary)
}

fn set_up(world: &World, writers: u64) -> Result<(), Stop> {
    let (mut client, _) = world.connect(None, &client_options(Duration::from_secs(30), None, 0))?;
    for path in
        [racer::BASE.to_owned(), sessions::BASE.to_owned()].into_iter().chain((0..writers).map(writer::base))
    {
        client.create_all(&path)?;
    }
    client.close()?;
    Ok(())
}

fn kill_and_restart_repeatedly(
    options: &Options,
    world: &World,
    process: &mut Process,
    start: &Start,
    summary: &Mutex<Summary>,
) -> std::io::Result<()> {
    let random = &mut Random::for_stream(options.seed, 3000);
    let (shortest, longest) = options.life;
    let spread_ms = (longest - shortest).as_millis() as usize + 1;

    for kill in 1..=options.kills {
        let lifetime = shortest + Duration::from_millis(random.below(spread_ms) as u64);
        // Some servers are killed during startup.
        let at_start = random.one_in(8).then(|| Duration::from_millis(random.below(30) as u64));
        world.pause(at_start.unwrap_or(lifetime));

        if kill % options.expiry_every == 0 && options.writers > 0 {
            let target_count = world.expired_count() + 2;
            let deadline = Instant::now() + EXPIRY_TIMEOUT;
            while world.expired_count() < target_count && !world.is_over() && Instant::now() < deadline {
                world.pause(Duration::from_millis(20));
            }
            if world.expired_count() < target_count && !world.is_over() {
                return Err(std::io::Error::other("sessions that are silent do not expire"));
            }
        }

        if world.is_over() {
            return Ok(());
        }

        process.kill()?;
        world.record_kill();
        *process = Process::start(start)?;
        let mut summary = summary.lock();
        summary.kills += 1;
        summary.kills_at_start += u64::from(at_start.is_some());
    }

    // Let the clients verify the state after the last kill too.
    world.pause(longest);
    process.check_running()
}

/// Checks each znode's history.
fn check_histories(records: Vec<Record>, summary: &mut Summary) -> Result<(), String> {
    let mut histories: BTreeMap<u64, Vec<_>> = BTreeMap::new();
    for (znode, operation) in records {
        summary.operations += 1;
        summary.operations_unanswered += u64::from(operation.what.1 == OpResult::NoResponse);
        histories.entry(znode).or_default().push(operation);
    }
    for (znode, history) in &mut histories {
        history.sort_by_key(|operation| operation.called);
        summary.histories += 1;
        let mut latest_return = 0;
        for operation in history.iter() {
            summary.operations_overlapping += u64::from(operation.called < latest_return);
            latest_return = latest_return.max(operation.returned);
        }
        match check_register(history) {
            Ok(()) => {}
            Err(CheckFailure::TooLong(steps)) => {
                return Err(format!(
                    "the history of {}/{znode} is still open after {steps} steps",
                    racer::BASE
                ));
            }
            Err(CheckFailure::NotLinearizable { ordered, at }) => {
                let begin = at.saturating_sub(20);
                let end = history.len().min(at + 10);
                let nearby_operations: Vec<String> =
                    history[begin..end].iter().map(|operation| format!("  {operation:?}\n")).collect();
                return Err(format!(
                    "the history of {}/{znode} is not linearizable: {ordered} of {} operations in order; then there is no place for \
                     {:?}\n{}",
                    racer::BASE,
                    history.len(),
                    history[at],
                    nearby_operations.concat()
                ));
            }
        }
    }
    Ok(())
}

/// Starts the client threads. The first violation ends the run.
struct Workers<'scope, 'env> {
    scope: &'scope Scope<'scope, 'env>,
    world: &'env World,
    failure: &'env Mutex<Option<String>>,
}

impl<'scope, 'env> Workers<'scope, 'env> {
    fn start_worker(&self, work: impl FnOnce(&World) -> Result<(), Stop> + Send + 'scope) {
        let world = self.world;
        let failed = self.failure;
        self.scope.spawn(move || {
            if let Err(stop) = work(world) {
                failed.lock().get_or_insert(describe(stop));
                world.signal_stop();
            }
        });
    }
}

fn describe(stop: Stop) -> String {
    match stop {
        Stop::ConnectionLost => "a connection was lost where none may be".to_owned(),
        Stop::Violation(what) => what,
    }
}
