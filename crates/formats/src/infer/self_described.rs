//! Merges the schemas of Parquet, Arrow and Avro files, which are self-describing.

use streamkeeper_files::path::is_remote;
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use super::scan::DEFAULT_SCAN_BYTES;
use super::{InferredFormat, MAX_SAMPLED_FILES, MAX_SCANNED_FILES};
use crate::file::files::InputFile;
use crate::file::input;
use crate::widening::{limit_precision, merge_columns};
use crate::{avro, ipc, parquet};

/// A self-describing file format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SelfDescribingFormat {
    Parquet,
    Arrow,
    Avro,
}

impl SelfDescribingFormat {
    /// The format of the first file that is not empty, if it is self-describing.
    pub(super) fn detect(files: &[InputFile]) -> Option<Self> {
        let first = files.iter().find(|file| file.length > 0).or(files.first())?;
        match &input::read_magic(&first.path)? {
            b"PAR1" => Some(Self::Parquet),
            // Four 0xff bytes start an Arrow stream; no text starts with them, in any encoding.
            b"ARRO" | [0xff, 0xff, 0xff, 0xff] => Some(Self::Arrow),
            b"Obj\x01" => Some(Self::Avro),
            _ => None,
        }
    }
}

/// The union of the schemas read so far.
#[derive(Default)]
struct MergedSchema {
    columns: Vec<Field>,
    /// The names of the columns without a SQL type.
    unsupported_columns: Vec<String>,
    /// The names of the columns that occur more than once in a file.
    duplicate_columns: Vec<String>,
    /// The names of the INT96 columns with dates outside the range of nanosecond timestamps.
    distant_date_columns: Vec<String>,
}

impl MergedSchema {
    fn add(
        &mut self,
        kind: SelfDescribingFormat,
        file: &InputFile,
        int96_budget: &mut u64,
    ) -> Result<(), String> {
        let (found, unsupported) = match kind {
            SelfDescribingFormat::Parquet => {
                let opened = parquet::ParquetFile::open(&file.path).map_err(|e| e.to_string())?;
                add_names(&mut self.distant_date_columns, opened.columns_with_distant_dates(int96_budget));
                parquet::columns_of(opened.schema()).map_err(|e| format!("{}: {e}", file.path.display()))?
            }
            SelfDescribingFormat::Arrow => ipc::columns_of(&file.path).map_err(|e| e.to_string())?,
            SelfDescribingFormat::Avro => avro::columns_of(&file.path).map_err(|e| e.to_string())?,
        };
        let mut unique: Vec<Field> = Vec::with_capacity(found.len());
        for column in found {
            if unique.iter().any(|earlier| earlier.name == column.name) {
                add_names(&mut self.duplicate_columns, [column.name]);
            } else {
                unique.push(column);
            }
        }
        // Incompatible types are no error here: they fail only the queries that read the column.
        merge_columns(&mut self.columns, &unique);
        add_names(&mut self.unsupported_columns, unsupported);
        Ok(())
    }

    fn warnings(&self) -> Vec<String> {
        // Do not warn about a column that lacks a SQL type in one file but has one in another.
        let skipped =
            self.unsupported_columns.iter().filter(|name| self.columns.iter().all(|c| c.name != **name));
        skipped.map(|name| format!("column `{name}` is skipped: it has no SQL type")).collect()
    }
}

fn add_names(names: &mut Vec<String>, new_names: impl IntoIterator<Item = String>) {
    for name in new_names {
        if !names.contains(&name) {
            names.push(name);
        }
    }
}

/// Infers the union of the files' columns. Each column gets a type that holds its values from all files.
///
/// # Errors
/// When a file is corrupt, or has no column that a table can have.
pub(super) fn infer(
    kind: SelfDescribingFormat,
    files: &[InputFile],
    scan_size: Option<u64>,
) -> Result<InferredFormat, String> {
    let max_files = match scan_size {
        Some(u64::MAX) => usize::MAX,
        Some(0) => MAX_SAMPLED_FILES,
        None if files.iter().any(|file| is_remote(&file.path)) => MAX_SAMPLED_FILES,
        _ => MAX_SCANNED_FILES,
    };

    let mut schema = MergedSchema::default();
    let mut int96_budget = scan_size.unwrap_or(DEFAULT_SCAN_BYTES);
    // Skip empty files, unless there is only one file: it may be a pipe, whose length is reported as 0.
    for file in files.iter().filter(|file| file.length > 0 || files.len() == 1).take(max_files) {
        schema.add(kind, file, &mut int96_budget)?;
    }
    if let Some(name) = schema.duplicate_columns.first() {
        return Err(format!("several columns are named `{name}`, and a table can read only the first"));
    }
    if schema.columns.is_empty() {
        return Err(match schema.unsupported_columns.first() {
            Some(column) => format!("the only column, `{column}`, has no SQL type"),
            None => "there are no columns".to_owned(),
        });
    }

    // Use STRING for a column that is NULL in all files, and so has no type.
    for column in schema.columns.iter_mut().filter(|column| column.data_type.kind == TypeKind::Null) {
        column.data_type = DataType::string();
    }
    for column in
        schema.columns.iter_mut().filter(|column| schema.distant_date_columns.contains(&column.name))
    {
        limit_precision(&mut column.data_type, 6);
    }

    let (name, format) = match kind {
        SelfDescribingFormat::Parquet => ("Parquet", "parquet"),
        SelfDescribingFormat::Arrow => ("Arrow", "arrow"),
        SelfDescribingFormat::Avro => ("Avro", "avro"),
    };
    Ok(InferredFormat {
        format: name.to_owned(),
        options: vec![("format", format.to_owned())],
        warnings: schema.warnings(),
        columns: schema.columns,
        remarks: Vec::new(),
    })
}
