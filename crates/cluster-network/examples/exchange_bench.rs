//! Measures the throughput of Arrow batches between two processes, compared with plain TCP.
//!
//! The processes communicate over loopback, in batches of 8192 rows that resemble Nexmark's bids. The
//! exchange's result includes encoding, flow control, both async runtimes, and decoding with validation. The
//! plain TCP baseline writes 1 MiB at a time from one buffer and reads into another. CPU seconds cover all
//! threads of both processes.
//!
//!     cargo run --release -p streamkeeper-cluster-network --example exchange_bench -- [GIB] [CHANNELS] [CAPACITY_KIB]

use std::error::Error;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use arrow::array::{ArrayRef, Int64Array, RecordBatch, StringArray, TimestampMillisecondArray};
use rustix::time::{ClockId, clock_gettime};
use streamkeeper_cluster_network::{NetworkEnvironment, NetworkSettings};
use streamkeeper_dataflow::data::batch::Rows;
use streamkeeper_dataflow::data::element::{Control, Element};
use streamkeeper_dataflow::transport::exchange::Exchange;
use streamkeeper_dataflow::transport::network::EdgeId;
use streamkeeper_dataflow::transport::network::harness::Edge;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

type BenchResult<T> = Result<T, Box<dyn Error + Send + Sync>>;

const ROWS_PER_BATCH: i64 = 8192;
const CHUNK_BYTES: usize = 1 << 20;

fn main() -> BenchResult<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    if args.first().is_some_and(|arg| arg == "--other-side") {
        return run_consumer(&args[1], parse_number(&args[2])?, parse_number(&args[3])?);
    }
    let number_at =
        |index: usize, default: usize| args.get(index).map_or(Ok(default), |arg| parse_number(arg));
    let gib = number_at(0, 8)?;
    let channels = number_at(1, 2)?;
    let capacity = number_at(2, 1024)? << 10;
    let batches: Vec<RecordBatch> = (0..16).map(bid_batch).collect::<BenchResult<_>>()?;
    let batch_bytes = batches[0].num_bytes();
    let batches_per_channel = (gib << 30) / batch_bytes / channels;

    let runtime = runtime()?;
    let exchange = runtime.block_on(NetworkEnvironment::start(&settings()))?;
    let mut consumer_process = Command::new(std::env::current_exe()?)
        .args(["--other-side", exchange.address(), &channels.to_string(), &capacity.to_string()])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut child_lines = BufReader::new(consumer_process.stdout.take().ok_or("no output")?).lines();
    let mut next_line =
        || -> BenchResult<String> { Ok(child_lines.next().ok_or("the other process has ended")??) };
    let tcp_address = next_line()?;
    let address = next_line()?;

    println!(
        "{ROWS_PER_BATCH} rows of {} bytes a batch, {channels} channels of {} KiB",
        batch_bytes / ROWS_PER_BATCH as usize,
        capacity >> 10
    );
    let total_bytes = batches_per_channel * channels * batch_bytes;

    let start = Instant::now();
    let cpu_at_start = cpu_seconds();
    let mut stream = TcpStream::connect(tcp_address)?;
    let chunk = vec![7; CHUNK_BYTES];
    for _ in 0..total_bytes / CHUNK_BYTES {
        stream.write_all(&chunk)?;
    }
    drop(stream);
    let consumer_cpu: f64 = next_line()?.parse()?;
    print_throughput("bare TCP", total_bytes, start.elapsed(), cpu_seconds() - cpu_at_start, consumer_cpu);

    let addresses = vec![Some(address.as_str()); channels];
    let (producers, _) = edge(&vec![None; channels], &addresses, capacity).connect(&exchange)?;

    let start = Instant::now();
    let cpu_at_start = cpu_seconds();
    std::thread::scope(|scope| -> BenchResult<()> {
        let tasks: Vec<_> = producers
            .into_iter()
            .flatten()
            .map(|mut producer| {
                let batches = &batches;
                scope.spawn(move || -> BenchResult<()> {
                    (0..batches_per_channel)
                        .try_for_each(|n| producer.emit(batches[n % batches.len()].clone()))?;
                    Ok(producer.broadcast(&Control::End)?)
                })
            })
            .collect();
        tasks.into_iter().try_for_each(|task| task.join().map_err(|_| "a producer panicked")?)
    })?;

    let consumer_cpu: f64 = next_line()?.parse()?;
    let rows: i64 = next_line()?.parse()?;
    print_throughput("exchange", total_bytes, start.elapsed(), cpu_seconds() - cpu_at_start, consumer_cpu);

    if rows != (batches_per_channel * channels) as i64 * ROWS_PER_BATCH {
        return Err(format!("{rows} rows arrived").into());
    }
    println!(
        "  {:.1} M rows per CPU-second of both",
        rows as f64 / 1e6 / (cpu_seconds() - cpu_at_start + consumer_cpu)
    );

    consumer_process.wait()?;
    Ok(())
}

/// Runs the consuming process. Prints its two addresses, its CPU seconds for plain TCP and for the exchange,
/// and the number of rows received.
fn run_consumer(producer_address: &str, channels: usize, capacity: usize) -> BenchResult<()> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let runtime = runtime()?;
    let exchange = runtime.block_on(NetworkEnvironment::start(&settings()))?;
    println!("{}\n{}", listener.local_addr()?, exchange.address());

    let (mut stream, _) = listener.accept()?;
    let cpu_at_start = cpu_seconds();
    let mut buffer = vec![0; CHUNK_BYTES];
    while stream.read(&mut buffer)? > 0 {}
    println!("{}", cpu_seconds() - cpu_at_start);

    let cpu_at_start = cpu_seconds();
    let producer_addresses = vec![Some(producer_address); channels];
    let (_, consumers) = edge(&producer_addresses, &vec![None; channels], capacity).connect(&exchange)?;
    let rows = std::thread::scope(|scope| -> BenchResult<usize> {
        let tasks: Vec<_> = consumers
            .into_iter()
            .flatten()
            .map(|mut consumer| {
                scope.spawn(move || -> BenchResult<usize> {
                    let mut rows = 0;
                    while let Element::Batch(batch) = consumer.receive(0, Duration::from_secs(60))? {
                        rows += batch.num_rows();
                    }
                    Ok(rows)
                })
            })
            .collect();
        tasks.into_iter().map(|task| task.join().map_err(|_| "a consumer panicked")?).sum()
    })?;
    println!("{}\n{rows}", cpu_seconds() - cpu_at_start);
    Ok(())
}

fn edge<'a>(
    producers: &'a [Option<&'a str>],
    consumers: &'a [Option<&'a str>],
    capacity_bytes: usize,
) -> Edge<'a, RecordBatch> {
    let id = EdgeId { job: [0; 16], generation: 1, index: 0 };
    Edge { id, exchange: Exchange::Forward, producers, consumers, capacity_bytes }
}

fn bid_batch(batch: i64) -> BenchResult<RecordBatch> {
    let ids = || batch * ROWS_PER_BATCH..(batch + 1) * ROWS_PER_BATCH;
    let text = |make: &dyn Fn(i64) -> String| -> ArrayRef {
        Arc::new(ids().map(|n| Some(make(n))).collect::<StringArray>())
    };
    let longs =
        |make: &dyn Fn(i64) -> i64| -> ArrayRef { Arc::new(Int64Array::from_iter_values(ids().map(make))) };
    Ok(RecordBatch::try_from_iter([
        ("auction", longs(&|n| 1000 + n * 7919 % 100_000)),
        ("bidder", longs(&|n| 1000 + n * 104_729 % 50_000)),
        ("price", longs(&|n| n * 31 % 10_000_000)),
        ("channel", text(&|n| format!("channel-{}", n % 10_000))),
        ("url", text(&|n| format!("https://www.nexmark.com/item.htm?query=1&channel_id={n:08}"))),
        ("dateTime", Arc::new(TimestampMillisecondArray::from_iter_values(ids()))),
        ("extra", text(&|n| format!("{n:016x}{n:08o}"))),
    ])?)
}

fn print_throughput(label: &str, bytes: usize, wall: Duration, producer_cpu: f64, consumer_cpu: f64) {
    let gb = bytes as f64 / 1e9;
    let wall = wall.as_secs_f64();
    let cpu = producer_cpu + consumer_cpu;
    println!(
        "{label}: {gb:.2} GB in {wall:.2} s = {:.2} GB/s; CPU {producer_cpu:.2} s + {consumer_cpu:.2} s, {:.2} GB/s per core",
        gb / wall,
        gb / cpu
    );
}

fn cpu_seconds() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()
}

fn settings() -> NetworkSettings {
    let host = "127.0.0.1".to_owned();
    let connect_timeout = Duration::from_secs(10);
    NetworkSettings { bind_host: host.clone(), port: 0, host, connect_timeout, tls: None }
}

fn parse_number(text: &str) -> BenchResult<usize> {
    Ok(text.parse().map_err(|_| format!("`{text}` is no number; GIB CHANNELS CAPACITY_KIB are wanted"))?)
}
