//! ZooKeeper tables as lookup sources.

use std::collections::BTreeMap;

use arrow::array::{AsArray, RecordBatch};
use arrow::datatypes::Int8Type;
use streamkeeper_connector_api::lookup::LookupTable;
use streamkeeper_connector_api::table::{ScanRequest, TableDescriptor};
use streamkeeper_connectors::table::create_lookup;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_types::schema::{DataType, Field};
use streamkeeper_zookeeper::{CreateMode, block_on};

use super::server::{ExternalClient, quorum, start_server};
use crate::harness::context;

struct LookupDriver {
    table: Box<dyn LookupTable>,
    context: OperatorContext,
}

impl LookupDriver {
    fn follow(quorum: &str) -> Self {
        let options = [
            ("connector", "zookeeper"),
            ("zookeeper.quorum", quorum),
            ("path", "/t"),
            ("mode", "children"),
            ("format", "raw"),
            ("zookeeper.session-timeout", "20 s"),
        ];
        let options: BTreeMap<_, _> =
            options.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        let columns = vec![Field::new("name", DataType::string()), Field::new("v", DataType::string())];
        let table = TableDescriptor {
            name: "t".into(),
            columns,
            options,
            primary_key: vec![0],
            ..Default::default()
        };
        let request = ScanRequest { projection: vec![0, 1], ..ScanRequest::default() };
        let context = context(2, 3);
        let table = create_lookup(&table, &request)
            .expect("a table")
            .follow(&context)
            .expect("the subscription starts");
        Self { table, context }
    }

    /// Collects changes up to and including `last`, blocking as a task does.
    fn read_until(&mut self, last: &str) -> Vec<String> {
        let mut all = Vec::new();
        while all.last().is_none_or(|seen| seen != last) {
            match self.table.changes().expect("the subscription has not failed") {
                Some(batch) => all.extend(render_rows(&batch)),
                None => self.wait(),
            }
        }
        all
    }

    /// Blocks until changes are available.
    fn wait(&self) {
        while !self.table.has_changes() {
            self.context.waker.wait(None);
        }
    }
}

fn render_rows(batch: &RecordBatch) -> Vec<String> {
    let names = batch.column(0).as_string::<i32>();
    let values = batch.column(1).as_string::<i32>();
    let kinds = batch.column(2).as_primitive::<Int8Type>();
    let row = |row| {
        let kind = ["+I", "-U", "+U", "-D"][kinds.value(row) as usize];
        format!("{kind} {}={}", names.value(row), values.value(row))
    };
    (0..batch.num_rows()).map(row).collect()
}

#[test]
fn each_subtask_receives_the_whole_table_and_then_its_changes() {
    let directory = tempfile::tempdir().unwrap();
    let keeper = start_server(None, Some(directory.path()));
    let address = keeper.client_address();
    let client = ExternalClient::connect(&keeper);
    client.create("/t", "");
    client.create("/t/a", "1");
    client.create("/t/b", "2");

    let mut lookup = LookupDriver::follow(&quorum(&keeper));
    assert!(!lookup.table.is_complete());
    assert_eq!(lookup.read_until("+I b=2"), ["+I a=1", "+I b=2"]);
    assert!(lookup.table.is_complete());

    client.set("/t/a", "3");
    assert_eq!(lookup.read_until("+U a=3"), ["-U a=1", "+U a=3"]);

    // While the server is down, there are no changes and no error.
    keeper.stop().unwrap();
    assert!(!lookup.table.has_changes());
    assert!(lookup.table.changes().unwrap().is_none() && lookup.table.is_complete());

    let keeper = start_server(address, Some(directory.path()));
    client.delete("/t/b");
    assert_eq!(lookup.read_until("-D b=2"), ["-D b=2"]);
    drop(keeper);
}

#[test]
fn lookup_table_of_a_missing_path_finishes_its_initial_load() {
    let keeper = start_server(None, None);
    let client = ExternalClient::connect(&keeper);
    let mut lookup = LookupDriver::follow(&quorum(&keeper));
    while !lookup.table.is_complete() {
        lookup.wait();
        assert!(lookup.table.changes().unwrap().is_none());
    }
    block_on(client.0.create("/t", "", CreateMode::Persistent)).unwrap();
    client.create("/t/a", "1");
    assert_eq!(lookup.read_until("+I a=1"), ["+I a=1"]);
}

#[test]
fn connector_without_lookup_support_is_rejected() {
    let options = BTreeMap::from([("connector".to_owned(), "datagen".to_owned())]);
    let table = TableDescriptor { name: "t".into(), options, ..Default::default() };
    let Err(error) = create_lookup(&table, &ScanRequest::default()) else {
        panic!("expected an error: the connector has no lookup support")
    };
    assert!(error.to_string().contains("cannot be used for lookups"), "{error}");
}
