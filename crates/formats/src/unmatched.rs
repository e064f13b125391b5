//! Warns about declared columns that match no field of the input, and are therefore always NULL.
//!
//! A column is matched once any reader of the source has seen its field or a value. An optional field may
//! appear late, so the warning waits for the end of the input or for [`GRACE_PERIOD`], unless the input has a
//! field with nearly the same name. A field whose name differs only in case or word separators is an error.
//! Matched columns cost nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arrow::array::{Array, ArrayRef, AsArray, RecordBatch};
use parking_lot::{Mutex, MutexGuard};
use serde_json::Value;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::{Limit, warn};
use streamkeeper_text::{nearest, one_line};
use streamkeeper_types::schema::{Field, TypeKind};

/// How long a column may be absent from a stream before it is reported.
const GRACE_PERIOD: Duration = Duration::from_secs(30);
/// The number of messages or file chunks whose field names a reader samples.
const MAX_SAMPLES: usize = 32;
/// Maximum size of one sample of JSON.
const MAX_SAMPLE_BYTES: usize = 256 << 10;
const MAX_SAMPLE_RECORDS: usize = 16;
/// Maximum number of names that a warning lists.
const MAX_LISTED_NAMES: usize = 12;

/// The names of a record's fields, each with those of its nested fields.
#[derive(Debug, Default)]
pub struct FieldNames(BTreeMap<String, FieldNames>);

impl FieldNames {
    /// Adds a name, and returns its nested names.
    pub(crate) fn add(&mut self, name: &str) -> &mut Self {
        self.0.entry(name.to_owned()).or_default()
    }

    /// Adds the columns of a schema.
    pub fn add_columns(&mut self, columns: &[Field]) {
        for Field { name, data_type } in columns {
            let nested = self.add(name);
            let mut kind = &data_type.kind;
            while let TypeKind::Array(item) = kind {
                kind = &item.kind;
            }
            if let TypeKind::Row(fields) = kind {
                nested.add_columns(fields);
            }
        }
    }

    /// Adds the fields of the first JSON records in `text`. `row` finds the row in a record.
    pub(crate) fn add_json(&mut self, text: &[u8], row: impl Fn(&Value) -> &Value) {
        let mut rest = &text[..text.len().min(MAX_SAMPLE_BYTES)];
        for _ in 0..MAX_SAMPLE_RECORDS {
            let Some(start) = memchr::memchr(b'{', rest) else { return };
            let mut records = serde_json::Deserializer::from_slice(&rest[start..]).into_iter();
            let Some(Ok(record)) = records.next() else { return };
            self.add_value(row(&record));
            rest = &rest[start + records.byte_offset()..];
        }
    }

    fn add_value(&mut self, value: &Value) {
        match value {
            Value::Object(fields) => fields.iter().for_each(|(name, value)| self.add(name).add_value(value)),
            Value::Array(items) => items.iter().for_each(|item| self.add_value(item)),
            _ => {}
        }
    }

    fn get(&self, path: &[String]) -> Option<&Self> {
        path.iter().try_fold(self, |names, name| names.0.get(name))
    }

    fn paths(&self) -> Vec<Vec<String>> {
        let mut paths = Vec::new();
        for (name, nested) in &self.0 {
            paths.push(vec![name.clone()]);
            paths.extend(nested.paths().into_iter().map(|path| [vec![name.clone()], path].concat()));
        }
        paths
    }
}

#[derive(Debug, Default)]
struct State {
    table: String,
    declared: FieldNames,
    seen: FieldNames,
    /// The paths of the columns and nested fields that are read, and are neither matched nor reported.
    pending: Vec<Vec<String>>,
    rows: usize,
    first_row_at: Option<Instant>,
    readers: usize,
}

impl State {
    /// Logs the warnings that are due. Unless `is_final`, those are the likely misspellings.
    fn report(&mut self, is_final: bool) {
        for path in std::mem::take(&mut self.pending) {
            match self.warning(&path, is_final) {
                Some(warning) => warn!(Limit(Limit::AbsentField), "{warning}"),
                None => self.pending.push(path),
            }
        }
    }

    /// Fails if the input has a field that differs from an unmatched column only in case or word separators, and
    /// is no column itself.
    fn check_spelling(&self, path: &[String]) -> OperatorResult<()> {
        let Some((name, parent)) = path.split_last() else { return Ok(()) };
        let normalize = |name: &str| name.replace(['_', '-', ' '], "").to_lowercase();
        // A leading underscore marks another field, such as MongoDB's `_id`.
        let is_respelling = |field: &&str| {
            normalize(field) == normalize(name) && field.starts_with('_') == name.starts_with('_')
        };
        match self.unread_fields(parent).find(is_respelling) {
            Some(field) => Err(OperatorError::fatal(format!(
                "table `{}`: column `{}` would be NULL, because names must match exactly, and the input has `{}`. \
                 Rename the column; if they are different fields, declare both",
                self.table,
                path.join("."),
                one_line(field)
            ))),
            None => Ok(()),
        }
    }

    /// The fields below `parent` that the input has, and the table does not declare.
    fn unread_fields<'a>(&'a self, parent: &[String]) -> impl Iterator<Item = &'a str> {
        let columns = self.declared.get(parent);
        let fields = self.seen.get(parent).into_iter().flat_map(|fields| fields.0.keys().map(String::as_str));
        fields.filter(move |field| columns.is_some_and(|columns| !columns.0.contains_key(*field)))
    }

    fn warning(&self, path: &[String], is_final: bool) -> Option<String> {
        let (name, parent) = path.split_last()?;
        let fields = self.seen.get(parent).filter(|fields| !fields.0.is_empty() && self.rows > 0)?;
        let advice = match nearest(name, self.unread_fields(parent), name.chars().count() / 4) {
            Some(similar) => format!("names must match exactly: did you mean `{similar}`?"),
            None if is_final => {
                let names: Vec<&str> = fields.0.keys().take(MAX_LISTED_NAMES).map(String::as_str).collect();
                format!("the fields include `{}`", names.join("`, `"))
            }
            None => return None,
        };
        Some(format!(
            "table `{}`: column `{}` has matched no field in {} rows, and is NULL; {}",
            self.table,
            path.join("."),
            self.rows,
            one_line(&advice)
        ))
    }
}

/// The unmatched columns of one source, shared by its readers in this process. The default has none.
#[derive(Debug, Clone, Default)]
pub struct UnmatchedColumns(Arc<Mutex<State>>);

impl UnmatchedColumns {
    /// Tracks the `projection` of a table's `columns`. Indices beyond them are metadata, and are ignored.
    pub fn new(table: &str, columns: &[Field], projection: &[usize]) -> Self {
        let mut declared = FieldNames::default();
        declared.add_columns(columns);

        let is_read = |name: &String| {
            projection.iter().filter_map(|at| columns.get(*at)).any(|column| column.name == *name)
        };
        let pending = declared.paths().into_iter().filter(|path| is_read(&path[0])).collect();
        Self(Arc::new(Mutex::new(State { table: table.to_owned(), declared, pending, ..State::default() })))
    }

    /// Registers a reader. The remaining columns are reported when the last reader is dropped.
    pub fn watch(&self) -> ColumnWatch {
        self.lock().readers += 1;
        ColumnWatch { shared: self.clone(), remaining_samples: MAX_SAMPLES, is_done: false }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

/// One reader's access to [`UnmatchedColumns`].
#[derive(Debug)]
pub struct ColumnWatch {
    shared: UnmatchedColumns,
    remaining_samples: usize,
    is_done: bool,
}

impl ColumnWatch {
    /// Whether [`ColumnWatch::sample`] needs more input.
    #[inline]
    pub(crate) fn is_sampling(&self) -> bool {
        !self.is_done && self.remaining_samples > 0
    }

    /// Lets `add` record the field names of some input, unless there are enough samples.
    #[inline]
    pub fn sample(&mut self, add: impl FnOnce(&mut FieldNames)) {
        if !self.is_sampling() {
            return;
        }
        self.remaining_samples -= 1;

        let State { seen, pending, .. } = &mut *self.shared.lock();
        if !pending.is_empty() {
            add(seen);
            pending.retain(|path| seen.get(path).is_none());
        }
        self.is_done = pending.is_empty();
    }

    /// Marks the columns that have a value in this batch as matched, and logs the warnings that are due.
    ///
    /// # Errors
    /// When a column has matched no field because of the spelling of its name.
    pub fn observe(&mut self, batch: &RecordBatch) -> OperatorResult<()> {
        if self.is_done || batch.num_rows() == 0 {
            return Ok(());
        }

        let mut state = self.shared.lock();
        state.rows += batch.num_rows();
        state.pending.retain(|path| {
            batch.column_by_name(&path[0]).is_some_and(|array| is_all_null(array, &path[1..]))
        });

        state.pending.iter().try_for_each(|path| state.check_spelling(path))?;

        let is_final = state.first_row_at.get_or_insert_with(Instant::now).elapsed() >= GRACE_PERIOD;
        state.report(is_final);
        self.is_done = is_final || state.pending.is_empty();
        if is_final {
            state.pending.clear();
        }
        Ok(())
    }
}

impl Drop for ColumnWatch {
    fn drop(&mut self) {
        let mut state = self.shared.lock();
        state.readers -= 1;
        if state.readers == 0 {
            state.report(true);
        }
    }
}

/// Whether the nested field at `path` exists in an array, and has no value.
fn is_all_null(array: &ArrayRef, path: &[String]) -> bool {
    let Some((name, rest)) = path.split_first() else { return array.logical_null_count() == array.len() };
    if let Some(list) = array.as_list_opt::<i32>() {
        return is_all_null(list.values(), path);
    }
    array
        .as_struct_opt()
        .and_then(|row| row.column_by_name(name))
        .is_some_and(|field| is_all_null(field, rest))
}
