//! Compares Streamkeeper's DataStream API with a hand-written loop and with renoir. Each run of a job uses a
//! separate process.
//!
//! `cargo run --release [-- RECORDS]` runs all jobs and prints a table: wall and CPU seconds, peak memory,
//! records per CPU-second, and the ratios to the loop. Streamkeeper checkpoints to a directory every ten
//! seconds and at the end; the other engines cannot checkpoint. `--no-default-features` leaves renoir out.
//! The environment variable `SET=key=value` sets a Streamkeeper option, such as
//! `taskmanager.memory.managed.size=64m`.

mod bare;
mod jobs;
mod ours;
mod pauses;
mod report;
#[cfg(feature = "renoir")]
mod with_renoir;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.as_slice() {
        [] => report::all(20_000_000),
        [records] => report::all(records.parse().expect("a number of records")),
        [command, job, key_count, memory] if command == "pauses" => {
            pauses::measure(job, key_count.parse().expect("a number of keys"), memory);
        }
        [engine, job, parallelism, records] => {
            let parallelism = parallelism.parse().expect("a parallelism");
            let records = records.parse().expect("a number of records");
            let run = match engine.as_str() {
                "ours" => ours::run,
                "bare" => bare::run,
                "process" => ours::run_as_process_function,
                #[cfg(feature = "renoir")]
                "renoir" => with_renoir::run,
                other => panic!("there is no engine {other}"),
            };
            let start = std::time::Instant::now();
            let checksum = run(job, parallelism, records);
            let wall_s = start.elapsed().as_secs_f64();
            let (cpu_s, peak_mib) = report::usage();
            println!("{wall_s} {checksum} {cpu_s} {peak_mib}");
        }
        _ => eprintln!("usage: [RECORDS] | ENGINE JOB PARALLELISM RECORDS | pauses JOB KEYS MEMORY"),
    }
}
