//! Runs many clients that move between the members of an ensemble, and checks all that they observed.
//!
//!     histories --servers HOST:PORT,HOST:PORT,... [--apache HOST:PORT,...] [--clients 8] [--seed N] [--pause-ms 5] [--plant stale]
//!
//! The clients run until standard input closes. The caller injects faults meanwhile, and must have all
//! members serving at the end. Exit code 1 means that one of these checks failed:
//! - writes: each gets a unique zxid that is higher than any seen before it was sent
//! - [`registers`]: writes, and reads after `sync`, are linearizable; any read returns the state at its zxid
//! - counters, sets, locks and queues (modules of these names): nothing acknowledged is lost or applied twice
//! - sessions: they survive the loss of any member, and never see an older state than before
//! - members: all have the same znodes at the end
//!
//! `--apache` lists the members that run Apache ZooKeeper. An Apache leader responds to its own clients'
//! `sync` immediately, even if followers have applied more. Reads after such a `sync` are checked as ordinary
//! reads.
//!
//! `--plant stale` injects a bug that the checker must detect: it omits the `sync` before reads.

mod compare;
mod counter;
mod lock;
mod queue;
#[path = "../durability/driver/register.rs"]
mod register;
mod registers;
mod set;
mod visitor;
#[path = "../durability/driver/wgl.rs"]
mod wgl;
mod world;

use std::io::Read;
use std::process::ExitCode;
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use registers::Records;
use visitor::Visitor;
use world::{Stop, World};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

fn argument(name: &str) -> Option<String> {
    std::env::args().skip_while(|argument| argument != name).nth(1)
}

fn numeric_argument(name: &str, default: u64) -> Result<u64> {
    Ok(argument(name).map_or(Ok(default), |text| text.parse()).map_err(|error| format!("{name}: {error}"))?)
}

/// Runs one client until the test ends.
fn run_client(world: &World, number: u32, records: &Mutex<Records>) -> std::result::Result<(), Stop> {
    let mut visitor = Visitor::connect(world, number)?;
    let mut client_records = Records::default();
    while !world.is_over() {
        let result = match visitor.random.below(20) {
            0..12 => registers::race(&mut visitor, &mut client_records),
            12..14 => counter::increment(&mut visitor),
            14..16 => set::run_random_operation(&mut visitor),
            16..18 => queue::enqueue_or_dequeue(&mut visitor),
            18 => lock::run_critical_section(&mut visitor),
            _ => visitor.switch_member(),
        };
        match result {
            Err(Stop::ConnectionLost) => visitor.recover()?,
            result => result?,
        }
        thread::sleep(world.operation_delay);
    }
    records.lock().add(client_records);
    visitor.close_session()
}

/// Runs the clients until standard input closes, verifies what they observed, and returns a summary.
fn run_and_verify(world: &World, clients: u32) -> std::result::Result<String, Stop> {
    let records: Mutex<Records> = Mutex::default();
    world.set_up()?;
    println!("at work");

    thread::scope(|scope| {
        for number in 1..=clients {
            let records = &records;
            scope.spawn(move || {
                if let Err(stop) = run_client(world, number, records) {
                    world.fail(stop);
                }
            });
        }
        scope.spawn(|| {
            // Block until standard input closes, and ignore its content.
            let _ = std::io::stdin().read_to_end(&mut Vec::new());
            world.signal_stop();
        });
        while !world.is_over() {
            thread::sleep(Duration::from_millis(20));
        }
        // After a failure, exit without waiting for the input to end.
        if let Some(what) = world.failure() {
            println!("{what}\nseed {}: wrong", world.seed);
            std::process::exit(1);
        }
    });
    if let Some(what) = world.failure() {
        return world::violation(what);
    }

    let znodes = compare::compare_members(world)?;
    let mut visitor = Visitor::connect(world, 0)?;
    let verifiers = [counter::verify, set::verify, queue::verify, lock::verify];
    let summaries = verifiers
        .map(|verify| visitor.with_retries(verify))
        .into_iter()
        .collect::<std::result::Result<Vec<_>, _>>()?;
    visitor.close_session()?;

    let records = std::mem::take(&mut *records.lock());
    Ok(format!(
        "{}; {}; {znodes} znodes equal on {} members; {}",
        records.verify()?,
        summaries.join("; "),
        world.members.len(),
        world.describe()
    ))
}

fn run() -> Result<bool> {
    let servers = argument("--servers").ok_or("--servers HOST:PORT,... is missing")?;
    let plant = argument("--plant");
    if let Some(plant) = plant.as_deref().filter(|plant| *plant != "stale") {
        return Err(format!("--plant {plant}: write stale").into());
    }

    let list = |text: &str| text.split(',').map(str::to_owned).collect();
    let world = World::new(
        list(&servers),
        argument("--apache").map(|servers| list(&servers)).unwrap_or_default(),
        numeric_argument("--seed", 1)?,
        Duration::from_millis(numeric_argument("--pause-ms", 5)?),
        plant.is_some(),
    );
    let clients = u32::try_from(numeric_argument("--clients", 8)?)?.clamp(1, 200);

    match run_and_verify(&world, clients) {
        Ok(summary) => println!("seed {}: {summary}", world.seed),
        Err(stop) => {
            println!("{stop}\nseed {}: wrong", world.seed);
            return Ok(false);
        }
    }
    Ok(true)
}

fn main() -> ExitCode {
    match run() {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::from(2)
        }
    }
}
