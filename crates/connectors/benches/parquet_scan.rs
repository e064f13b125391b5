//! Measures the CPU time of a single-threaded Parquet scan, for each column alone and then for all columns.
//!
//! `PARQUET_FILE=bids.parquet cargo bench -p streamkeeper-connectors --bench parquet_scan`
use std::path::Path;
use std::time::{Duration, Instant};

use arrow::array::RecordBatch;
use streamkeeper_connector_api::table::{ScanRequest, TableDescriptor};
use streamkeeper_connectors::table::create_source;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::source::{Assignment, Poll};
use streamkeeper_formats::infer::infer_table;

/// This thread's CPU time, or the wall time since `start` if the OS does not report it.
fn cpu_time(start: Instant) -> Duration {
    std::fs::read_to_string("/proc/thread-self/schedstat")
        .ok()
        .and_then(|text| text.split(' ').next()?.parse().ok())
        .map_or_else(|| start.elapsed(), Duration::from_nanos)
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let Ok(file) = std::env::var("PARQUET_FILE") else {
        println!("set PARQUET_FILE to the file that is to be read");
        return Ok(());
    };

    let inferred = infer_table(&file, Path::new(""), &Default::default(), &Default::default())?;
    println!("{}", inferred.summary);

    let columns = inferred.columns;
    let options = inferred.options.into_iter().collect();
    let count = columns.len();
    let table = TableDescriptor { name: "file".into(), columns, options, ..TableDescriptor::default() };

    for projection in (0..count).map(|column| vec![column]).chain([(0..count).collect()]) {
        let mut best = f64::INFINITY;
        let mut rows = 0;
        for _ in 0..3 {
            let request = ScanRequest { projection: projection.clone(), ..ScanRequest::default() };
            let source = create_source(&table, &request)?.source;
            let context = OperatorContext::detached("file", 0, 1);
            let mut enumerator = source.enumerator(1, None)?;
            let mut reader = source.reader(&context)?;

            let start = Instant::now();
            let before = cpu_time(start);
            rows = 0;
            loop {
                match reader.poll(0)? {
                    Poll::Batch { batch, .. } => rows += RecordBatch::num_rows(&std::hint::black_box(batch)),
                    Poll::NeedSplit => match enumerator.next_split(0) {
                        Assignment::Split(split) => reader.add_split(split)?,
                        Assignment::NoMoreSplits => break,
                    },
                    Poll::SplitEnd(_) | Poll::WaitUntil(_) => {}
                }
            }
            best = best.min((cpu_time(start) - before).as_secs_f64());
        }

        let names: Vec<&str> = projection.iter().map(|i| table.columns[*i].name.as_str()).collect();
        println!("{rows} rows of {}: {best:.3} CPU-seconds", names.join(", "));
    }
    Ok(())
}
