//! A query's stream has no result of half a source transaction.

use std::sync::Arc;

use arrow::array::RecordBatch;
use serde::{Deserialize, Serialize};
use streamkeeper_connector_api::capabilities::Capabilities;
use streamkeeper_connector_api::connector::{Connector, SourceConnector};
use streamkeeper_connector_api::sharing::Sharing;
use streamkeeper_connector_api::table::ScanTable;
use streamkeeper_connectors::registry::register_with;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::bad_rows::BadRows;
use streamkeeper_dataflow::api::fencing::Fencing;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::shared_source::{SharedReader, SharedSource, TableBatch};
use streamkeeper_dataflow::api::source::{Poll, SourceReader, Split, SplitEnumerator};
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::task::table_router::TableRouter;
use streamkeeper_derive::Record;
use streamkeeper_sql_operators::harness::batch;
use streamkeeper_sql_parser::parser::parse_script;
use streamkeeper_table::bridge::add_query;
use streamkeeper_types::record::Changelog;
use streamkeeper_types::schema::{Field, TypeKind};

use crate::support::{Job, SingleSplitEnumerator};

const ENTRY_INTERVAL_MS: Timestamp = 20;

const LEDGER: Connector = Connector {
    source: Some(SourceConnector::new(Fencing::Unneeded, |_, _, _| {
        let source = Arc::new(TableRouter::of_single_table(Arc::new(Ledger::default())));
        Ok(ScanTable { source, description: "a ledger".to_owned() })
    })),
    ..Connector::new("ledger")
};

/// An unbounded log whose transactions consist of a credit and a debit, in separate batches.
#[derive(Default)]
struct Ledger {
    split: Option<Split>,
    is_in_transaction: bool,
    next_entry_ms: Timestamp,
}

impl SharedSource for Ledger {
    fn enumerator(&self, _: Option<&[u8]>) -> OperatorResult<Box<dyn SplitEnumerator>> {
        Ok(Box::new(SingleSplitEnumerator::default()))
    }

    fn reader(&self, _: &OperatorContext, _: &[&str], _: Vec<Option<Split>>) -> OperatorResult<SharedReader> {
        Ok(Box::new(Self::default()))
    }

    fn screen(&self, batch: TableBatch, _: &BadRows) -> OperatorResult<RecordBatch> {
        Ok(batch.rows)
    }

    fn is_bounded(&self) -> bool {
        false
    }
}

impl SourceReader<Vec<TableBatch>> for Ledger {
    fn add_split(&mut self, split: Split) -> OperatorResult<()> {
        self.split = Some(split);
        Ok(())
    }

    fn poll(&mut self, now_ms: Timestamp) -> OperatorResult<Poll<Vec<TableBatch>>> {
        let Some(split) = &self.split else { return Ok(Poll::NeedSplit) };
        if now_ms < self.next_entry_ms {
            return Ok(Poll::WaitUntil(self.next_entry_ms));
        }
        self.next_entry_ms = now_ms + ENTRY_INTERVAL_MS;
        self.is_in_transaction = !self.is_in_transaction;

        let amount = if self.is_in_transaction { "1" } else { "-1" };
        let rows = batch(&[Field::new("amount", TypeKind::Int.into())], false, &[amount])?;
        let entry = TableBatch { table: 0, rows, position: String::new() };
        Ok(Poll::Batch { split: split.id.clone(), batch: vec![entry] })
    }

    fn is_in_transaction(&self) -> bool {
        self.is_in_transaction
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        Ok(Vec::from_iter(self.split.clone()))
    }
}

#[derive(Debug, Clone, Serialize, Deserialize, Record)]
struct Total {
    entries: i64,
    balance: Option<i32>,
}

#[test]
fn changelog_stream_of_a_total_is_always_in_balance() {
    let mut capabilities = Capabilities::new();
    capabilities.sharing = Some(Sharing {
        key: |_| Some(String::new()),
        slot_option: None,
        create: |_, _| Ok(Arc::new(Ledger::default())),
    });
    register_with(&LEDGER, capabilities).unwrap();

    let mut job = Job::new(2);
    let script = parse_script("CREATE TABLE ledger (amount INT) WITH ('connector' = 'ledger')").unwrap();
    job.session.execute(&script[0].node).unwrap();
    let query = job.query("SELECT COUNT(*) AS entries, SUM(amount) AS balance FROM ledger").unwrap();
    let totals = add_query::<Changelog<Total>>(&job.session, &mut job.graph, &query).unwrap();

    for (change, _) in job.collect_at_least(&totals, 5) {
        assert_eq!(change.value.balance.unwrap_or(0), 0, "after {} entries", change.value.entries);
    }
}
