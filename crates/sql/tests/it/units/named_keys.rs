//! Tests of `sql/src/physical/named_keys.rs`.

use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::array::{Int64Array, StringArray};
use streamkeeper_dataflow::data::key_group::KeySelector;
use streamkeeper_sql::physical::named_keys::NamedKeys;
use streamkeeper_sql_operators::keys::HashKeys;

#[test]
fn key_is_shown_with_its_column_names_and_values() {
    let columns: [(&str, arrow::array::ArrayRef); 3] = [
        ("delay", Arc::new(Int64Array::from(vec![1, 2]))),
        ("origin", Arc::new(StringArray::from(vec![Some("JFK"), None]))),
        ("day", Arc::new(Int64Array::from(vec![5, 6]))),
    ];
    let batch = RecordBatch::try_from_iter_with_nullable(columns.map(|(name, values)| (name, values, true)));
    let batch = batch.expect("a batch");
    let keys = NamedKeys(HashKeys::new([1, 2]));
    assert_eq!(keys.show(&batch, 0).as_deref(), Some("origin = 'JFK', day = 5"));
    assert_eq!(keys.show(&batch, 1).as_deref(), Some("origin = null, day = 6"));
}
