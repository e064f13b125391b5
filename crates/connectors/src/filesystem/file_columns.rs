//! Columns that are constant per file: metadata such as its name, size and modification time, and the
//! partition values in its path (`dt=2024-05-01/kind=a`).

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use arrow::array::{
    ArrayRef, Int64Array, RecordBatch, RecordBatchOptions, StringArray, TimestampMillisecondArray,
    UInt32Array,
};
use arrow::compute::take;
use arrow::datatypes::Schema;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_files::disk;
use streamkeeper_formats::column::Column;
use streamkeeper_formats::file::partition_path::{escaped, unescaped};
use streamkeeper_formats::file::zip;
use streamkeeper_formats::json;
use streamkeeper_types::predicate::{Bounds, Predicate};
use streamkeeper_types::pushdown::Pushdown;
use streamkeeper_types::schema::{DataType, Field, TypeKind};
use streamkeeper_types::text::time::TimestampFormat;

/// The valid `METADATA FROM` keys, listed for error messages.
pub(crate) const METADATA_KEYS: &str =
    "'file.path', 'file.name', 'file.size' and 'file.modification-time', and those of its format";

/// The type of a file's metadata, by its key.
pub(crate) fn metadata_type(key: &str) -> Option<DataType> {
    let kind = match key {
        "file.path" | "file.name" => DataType::string().kind,
        "file.size" => TypeKind::BigInt,
        "file.modification-time" => TypeKind::TimestampLtz(3),
        _ => return metadata_type_of_format(key),
    };
    Some(DataType::from(kind).not_null())
}

fn metadata_type_of_format(key: &str) -> Option<DataType> {
    json::metadata_type(format_metadata_key(key)?)
}

/// The key of metadata that the format provides, without the optional `value.` prefix that Kafka tables use.
pub(crate) fn format_metadata_key(key: &str) -> Option<&str> {
    (!key.starts_with("file.")).then(|| key.strip_prefix("value.").unwrap_or(key))
}

/// A column whose value is the same for all rows of a file.
#[derive(Debug, Clone)]
pub(crate) enum FileConstant {
    Metadata(String),
    Partition(Field),
}

/// Whether an output column comes from the file's rows or is constant per file.
#[derive(Debug, Clone, Copy)]
pub(crate) enum FileColumnSource {
    /// An index into the decoder's columns.
    Rows(usize),
    /// An index into [`FileColumns::constants`].
    File(usize),
}

/// The output columns of a scan, some of which are constant per file.
#[derive(Debug, Clone, Default)]
pub(crate) struct FileColumns {
    pub(crate) constants: Vec<FileConstant>,
    pub(crate) output: Vec<FileColumnSource>,
    /// The partition name that represents NULL.
    pub(crate) default_partition: String,
}

impl FileColumns {
    /// The constants of one file, each as a single-row array.
    pub(crate) fn constants_for_file(&self, path: &Path) -> OperatorResult<Vec<ArrayRef>> {
        self.constants.iter().map(|constant| self.constant_value(constant, path)).collect()
    }

    /// Evaluates a pushdown on a file's constant columns, and returns the remaining pushdown for the
    /// decoder's columns. The returned predicate is FALSE if the file has no matching row.
    pub(crate) fn residual_pushdown(&self, pushdown: &Pushdown, constants: &[ArrayRef]) -> Pushdown {
        let predicate = pushdown.predicate.rewrite(&|column, domain| match self.output.get(column) {
            Some(FileColumnSource::File(constant)) => {
                Predicate::constant(domain.may_overlap(&Bounds::exactly(&constants[*constant])))
            }
            _ => Predicate::Column(column, domain.clone()),
        });
        let residual = Pushdown {
            predicate,
            filters_rows: pushdown.filters_rows,
            field_paths: pushdown.field_paths.clone(),
        };
        residual.remap_columns(|column| match self.output.get(column) {
            Some(FileColumnSource::Rows(decoded)) => Some(*decoded),
            _ => None,
        })
    }

    fn constant_value(&self, constant: &FileConstant, path: &Path) -> OperatorResult<ArrayRef> {
        let meta = || {
            let meta = disk::about(zip::stored_at(path));
            meta.map_err(|e| OperatorError::io(format!("cannot read {}", path.display()), &e))
        };
        match constant {
            FileConstant::Partition(field) => self.partition_value(field, path),
            FileConstant::Metadata(key) => Ok(match key.as_str() {
                "file.size" => Arc::new(Int64Array::from(vec![meta()?.length as i64])),
                "file.modification-time" => {
                    let modified = meta()?.modified.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
                    let ms = modified.map(|since| since.as_millis() as i64);
                    Arc::new(TimestampMillisecondArray::from(vec![ms]).with_timezone("UTC"))
                }
                "file.name" => {
                    let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
                    Arc::new(StringArray::from(vec![name]))
                }
                _ => Arc::new(StringArray::from(vec![path.display().to_string()])),
            }),
        }
    }

    fn partition_value(&self, field: &Field, path: &Path) -> OperatorResult<ArrayRef> {
        let name = &field.name;
        let text = path.ancestors().skip(1).find_map(|directory| {
            let (key, value) = directory.file_name()?.to_str()?.split_once('=')?;
            (unescaped(key) == *name).then(|| unescaped(value))
        });
        let text = text.ok_or_else(|| {
            let path = path.display();
            OperatorError::fatal(format!("{path} is not below a partition directory `{name}=…`"))
        })?;

        let mut column = Column::new(&field.data_type);
        let bytes = text.as_bytes();
        let is_valid = match &mut column {
            _ if text == self.default_partition => {
                column.push_null();
                true
            }
            Column::Text(texts) => {
                texts.push(bytes);
                true
            }
            Column::Boolean(_) => column.push_boolean(bytes),
            Column::Date(_) | Column::Time(_) | Column::Timestamp { .. } => {
                // Add the seconds if they are missing: like Java, the sink omits them for a whole minute.
                let seconds = if text.matches(':').count() == 1 { ":00" } else { "" };
                column.push_time((text.replacen('T', " ", 1) + seconds).as_bytes(), TimestampFormat::Sql)
            }
            _ => column.push_number(bytes),
        };
        if !is_valid {
            let path = path.display();
            let data_type = &field.data_type;
            return Err(OperatorError::fatal(format!(
                "{path}: the value of partition `{name}` is not a valid {data_type}: {text}"
            )));
        }
        Ok(column.finish()?)
    }

    /// Builds the output batch from the decoder's batch and the file's constants.
    pub(crate) fn with_constants(
        &self,
        batch: RecordBatch,
        values: &[ArrayRef],
        columns: &[Field],
    ) -> OperatorResult<RecordBatch> {
        if self.constants.is_empty() {
            return Ok(batch);
        }

        let schema = batch.schema();
        let rows = batch.num_rows();
        let zero_indices = UInt32Array::from(vec![0; rows]);
        let decoded_count =
            self.output.iter().filter(|source| matches!(source, FileColumnSource::Rows(_))).count();

        let mut fields = Vec::new();
        let mut arrays = Vec::new();
        for (source, column) in self.output.iter().zip(columns) {
            match source {
                FileColumnSource::Rows(at) => {
                    fields.push(schema.fields()[*at].clone());
                    arrays.push(batch.column(*at).clone());
                }
                FileColumnSource::File(at) => {
                    fields.push(Arc::new(column.data_type.to_arrow_field(&column.name)));
                    arrays.push(take(&values[*at], &zero_indices, None)?);
                }
            }
        }

        // Append the row-kind column, if there is one.
        fields.extend(schema.fields()[decoded_count..].iter().cloned());
        arrays.extend_from_slice(&batch.columns()[decoded_count..]);
        let options = RecordBatchOptions::new().with_row_count(Some(rows));
        Ok(RecordBatch::try_new_with_options(Arc::new(Schema::new(fields)), arrays, &options)?)
    }
}

/// The directory of a partition, as Flink names it.
pub(crate) fn partition_directory<'a>(values: impl Iterator<Item = (&'a str, &'a str)>) -> PathBuf {
    values.map(|(key, value)| format!("{}={}", escaped(key), escaped(value))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_partitions_are_escaped_as_in_flink() {
        let named = partition_directory([("dt", "2024-05-01 08:00"), ("a/b", "é=%")].into_iter());
        assert_eq!(named, Path::new("dt=2024-05-01 08%3A00/a%2Fb=é%3D%25"));
        let part = named.file_name().unwrap().to_str().unwrap().split_once('=').unwrap();
        assert_eq!([unescaped(part.0), unescaped(part.1)], ["a/b", "é=%"]);
    }
}
