//! Formats the keys of a hash exchange as text, so that hot keys can be reported to users.

use arrow::array::RecordBatch;
use serde_json::Value;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::data::key_group::KeySelector;
use streamkeeper_diagnostics::secret::hidden;
use streamkeeper_formats::encode::{RowEncoder, TextForm, columns_of};
use streamkeeper_sql_operators::keys::HashKeys;
use streamkeeper_types::schema::Field;

/// Like [`HashKeys`], but can also format each key as text.
pub struct NamedKeys(pub HashKeys);

impl KeySelector<RecordBatch> for NamedKeys {
    fn hash(&self, batch: &RecordBatch, hashes: &mut Vec<u64>) -> OperatorResult<()> {
        self.0.hash(batch, hashes)
    }

    fn show(&self, batch: &RecordBatch, row: usize) -> Option<String> {
        let key = batch.project(&self.0.columns).ok()?.slice(row, 1);
        let columns: Option<Vec<_>> = columns_of(&key.schema()).into_iter().collect();
        let columns = columns?;
        let mut text = Vec::new();
        RowEncoder::new(TextForm::Json, &columns).ok()?.encode(&key, &mut text).ok()?;
        let values: Value = serde_json::from_slice(&text).ok()?;
        let shown = columns.iter().map(|Field { name, .. }| match &values[name] {
            Value::String(text) => format!("{name} = '{text}'"),
            value => format!("{name} = {value}"),
        });
        let text = shown.collect::<Vec<_>>().join(", ");
        // Redact secrets, because the key appears in the web UI and in alerts.
        Some(hidden(&text).into_owned())
    }
}
