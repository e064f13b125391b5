//! Restores the deltas, edits and chunks of release 0.2.0, whose writers no longer exist.
//!
//! The fixture has a row for each frame of the last checkpoint that [`run_until_checkpoint`] took with those
//! writers. It cannot be regenerated, so that function and the input generator must keep their output.

use std::collections::BTreeSet;
use std::time::Duration;

use arrow::array::{AsArray, RecordBatch};
use arrow::datatypes::Int64Type;
use arrow::ipc::reader::StreamReader;
use streamkeeper_dataflow::snapshot::state::{StateSegment, StateWriter};

use super::Job;
use super::cases::{Case, Inputs, Retention, cases};
use super::input::Generator;

const FIXTURE: &[u8] = include_bytes!("../../data/deltas-0.2.0.arrows");

/// The name of each case in the fixture, with the memory budget and the TTL in milliseconds of its job.
const JOBS: [(&str, usize, u64); 9] = [
    ("COUNT(DISTINCT) with retractions", usize::MAX, 500),
    ("COUNT(DISTINCT)", 1, 0),
    ("CUMULATE that fires", usize::MAX, 0),
    ("HOP", 1, 0),
    ("inner join with retractions", 1, 0),
    ("Top-N with retractions", usize::MAX, 0),
    ("window join that fires", usize::MAX, 0),
    ("hash join that flags build rows", usize::MAX, 0),
    ("ORDER BY time", usize::MAX, 0),
];

fn run_until_checkpoint(case: &Case, memory: usize, ttl_ms: u64) -> (Job<'_>, Generator) {
    let retention = Retention { span_ms: 400, ttl: Duration::from_millis(ttl_ms) };
    let mut input = Generator::new(case, retention, 2, 7);
    let mut job = Job::new(case, retention, false);
    job.restart(&[], 1, memory);
    for (step, rows) in [200, 10, 10, 10].into_iter().enumerate() {
        job.step(&input.batches([rows, 1], if step == 0 { 0 } else { 30 }), input.now);
        if step == 0 && case.inputs == Inputs::BuildThenProbe {
            input.end_build();
            job.end_build();
        }
        job.checkpoint(true);
    }
    job.output();
    (job, input)
}

fn stored_segments(frames: &RecordBatch, case: &str) -> Vec<StateSegment> {
    let text = |column: &str, row| frames[column].as_string::<i32>().value(row);
    let number = |column: &str, row| frames[column].as_primitive::<Int64Type>().value(row);

    let mut segments = Vec::new();
    for row in (0..frames.num_rows()).filter(|row| text("case", *row) == case) {
        let mut writer = StateWriter::new("operator");
        let frame = frames["frame"].as_binary::<i32>().value(row).to_vec();
        writer.keyed(text("state", row), text("fingerprint", row), number("key_group", row) as u16, frame);
        let mut segment = writer.into_segments().remove(0);
        segment.layer = number("layer", row) as u64;
        segments.push(segment);
    }
    segments
}

#[test]
fn released_deltas_are_restored_and_continue_as_runs() {
    let frames = StreamReader::try_new(FIXTURE, None).unwrap().next().unwrap().unwrap();
    let cases = cases();
    let mut states = BTreeSet::new();
    for (name, memory, ttl_ms) in JOBS {
        let case = cases.iter().find(|case| case.name == name).unwrap();
        let (mut reference, mut input) = run_until_checkpoint(case, memory, ttl_ms);
        let (mut job, _) = run_until_checkpoint(case, memory, ttl_ms);
        let mut state = stored_segments(&frames, name);
        assert!(state.iter().any(|segment| segment.layer > 0), "{name}");
        states.extend(state.iter().map(|segment| segment.name.clone()));

        for parallelism in [2, 1] {
            job.restart(&state, if case.keys.is_empty() { 1 } else { parallelism }, memory);
            let batches = input.batches([50, 2], 30);
            job.step(&batches, input.now);
            reference.step(&batches, input.now);
            assert!(job.output_rows() == reference.output_rows(), "{name}");
            state = job.checkpoint(true);
        }
        job.finish();
        reference.finish();
        assert!(job.output_rows() == reference.output_rows(), "{name}");
    }

    for state in ["key-edits", "wide-keys", "left-chunks", "hash-join-matches", "accState-access-times"] {
        assert!(states.contains(state), "{state} is not in {states:?}");
    }
}
