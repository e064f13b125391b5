//! An update under an unchanged key reaches an upsert sink's writer as one upsert.

use std::sync::{Arc, Mutex};

use arrow::array::RecordBatch;
use streamkeeper_connector_api::table::SinkRequest;
use streamkeeper_connectors::upsert::merging_updates;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::sink::{Committable, Sink, SinkWriter};
use streamkeeper_sql_operators::harness::{batch, rows};
use streamkeeper_types::schema::{DataType, Field};

#[derive(Clone, Default)]
struct RecordingSink(Arc<Mutex<Vec<RecordBatch>>>);

impl RecordingSink {
    fn merging_writer(&self) -> Box<dyn SinkWriter<RecordBatch>> {
        let request = SinkRequest { changelog: true, ..SinkRequest::default() };
        let sink = merging_updates(Arc::new(self.clone()), &[0], &request);
        sink.writer(&OperatorContext::detached("sink", 0, 1)).unwrap()
    }

    fn written_rows(&self) -> Vec<String> {
        rows(&self.0.lock().unwrap())
    }
}

impl Sink<RecordBatch> for RecordingSink {
    fn writer(&self, _: &OperatorContext) -> OperatorResult<Box<dyn SinkWriter<RecordBatch>>> {
        Ok(Box::new(self.clone()))
    }
}

impl SinkWriter<RecordBatch> for RecordingSink {
    fn write(&mut self, batch: RecordBatch) -> OperatorResult<()> {
        self.0.lock().unwrap().push(batch);
        Ok(())
    }

    fn prepare_commit(&mut self, _: u64) -> OperatorResult<Vec<Committable>> {
        Ok(Vec::new())
    }
}

fn changes(lines: &[&str]) -> RecordBatch {
    let fields = ["k", "v"].map(|name| Field::new(name, DataType::string()));
    batch(&fields, true, lines).unwrap()
}

#[test]
fn update_with_unchanged_key_writes_no_delete_at_any_batch_size() {
    let input = ["+I|a|1", "-U|a|1", "+U|a|2", "-U|a|2", "+U|b|2", "-D|b|2", "+I|b|3", "-U|b|3"];
    for batch_size in 1..=input.len() {
        let sink = RecordingSink::default();
        let mut writer = sink.merging_writer();
        for lines in input.chunks(batch_size) {
            writer.write(changes(lines)).unwrap();
        }
        writer.prepare_commit(1).unwrap();

        let expected = ["+I[a, 1]", "+U[a, 2]", "-U[a, 2]", "+U[b, 2]", "-D[b, 2]", "+I[b, 3]", "-U[b, 3]"];
        assert_eq!(sink.written_rows(), expected, "batches of {batch_size}");
    }
}

#[test]
fn lone_retraction_is_written_after_a_timeout() {
    let sink = RecordingSink::default();
    let mut writer = sink.merging_writer();
    writer.write(changes(&["-U|a|1"])).unwrap();
    let timeout = writer.next_processing_time().unwrap();
    writer.on_processing_time(timeout).unwrap();

    assert_eq!(sink.written_rows(), ["-U[a, 1]"]);
    assert_eq!(writer.next_processing_time(), None);
}
