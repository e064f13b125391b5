//! Reads the schema of Parquet and Arrow files, which are self-describing.

use streamkeeper_types::schema::Field;

use super::{InferredFormat, MAX_SAMPLED_FILES};
use crate::file::files::InputFile;
use crate::file::input;
use crate::{ipc, parquet};

/// A self-describing file format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Parquet,
    Arrow,
}

impl Kind {
    /// What the first file that is not empty is; `None`: another one.
    pub(super) fn of(files: &[InputFile]) -> Option<Self> {
        let first = files.iter().find(|file| file.length > 0).or(files.first())?;
        match &input::magic(&first.path)? {
            b"PAR1" => Some(Self::Parquet),
            // A text does not begin with them, whatever its encoding.
            b"ARRO" | [0xff, 0xff, 0xff, 0xff] => Some(Self::Arrow),
            _ => None,
        }
    }

    fn columns_of(self, file: &InputFile) -> Result<(Vec<Field>, Vec<String>), String> {
        match self {
            Self::Parquet => {
                let opened = parquet::ParquetFile::open(&file.path).map_err(|e| e.to_string())?;
                parquet::columns_of(opened.schema()).map_err(|e| format!("{}: {e}", file.path.display()))
            }
            Self::Arrow => ipc::columns_of(&file.path).map_err(|e| e.to_string()),
        }
    }
}

/// All columns that are in one of the files.
///
/// # Errors
/// When a file is damaged, or has no column that a table can have.
pub(super) fn infer(kind: Kind, files: &[InputFile]) -> Result<InferredFormat, String> {
    let (mut columns, mut left_out): (Vec<Field>, Vec<String>) = (Vec::new(), Vec::new());
    // A pipe has no length.
    for file in files.iter().filter(|file| file.length > 0 || files.len() == 1).take(MAX_SAMPLED_FILES) {
        let (found, unknown) = kind.columns_of(file)?;
        for column in found {
            if !columns.iter().any(|known| known.name == column.name) {
                columns.push(column);
            }
        }
        left_out.extend(unknown);
    }
    if columns.is_empty() {
        return Err(match left_out.first() {
            Some(column) => format!("the only column, `{column}`, has no SQL type"),
            None => "there are no columns".to_owned(),
        });
    }
    if let Some(column) = left_out.first() {
        tracing::warn!("column `{column}` is skipped: it has no SQL type");
    }
    let (name, format) = match kind {
        Kind::Parquet => ("Parquet", "parquet"),
        Kind::Arrow => ("Arrow", "arrow"),
    };
    let options = vec![("format", format.to_owned())];
    Ok(InferredFormat { format: name.to_owned(), options, columns, remarks: Vec::new() })
}
