//! Writes a query result to a file, in the format that its extension indicates.
//!
//! Invariant: for a bounded result, the file either contains the complete result or is left unchanged.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use streamkeeper_files::path::is_remote;
use streamkeeper_formats::file::{files, zip};

use super::Format;

/// The format that a file's extension implies. With `None`, rows are drawn as on a terminal.
///
/// # Errors
/// When the extension is that of an unsupported format, for which a text table would be an invalid file.
pub(crate) fn format_of(path: &Path) -> Result<Option<Format>, String> {
    const UNSUPPORTED_EXTENSIONS: [&str; 17] = [
        "xlsm", "xls", "ods", "numbers", "pdf", "doc", "docx", "jpg", "jpeg", "gif", "xml", "yaml", "avro",
        "orc", "gz", "zip", "zst",
    ];
    let extension = path.extension().and_then(|extension| extension.to_str()).map(str::to_ascii_lowercase);
    match extension.as_deref() {
        Some("csv") => Ok(Some(Format::Csv)),
        Some("tsv" | "tab") => Ok(Some(Format::Tsv)),
        Some("json" | "jsonl" | "ndjson") => Ok(Some(Format::Json)),
        Some("arrow" | "feather") => Ok(Some(Format::ArrowFile)),
        Some("parquet") => Ok(Some(Format::Parquet)),
        Some("xlsx") => Ok(Some(Format::Workbook)),
        Some("svg") => Ok(Some(Format::Svg)),
        Some("html" | "htm") => Ok(Some(Format::Html)),
        Some("png") => Ok(Some(Format::Png)),
        Some(other) if UNSUPPORTED_EXTENSIONS.contains(&other) => Err(format!(
            "{}: results cannot be written as .{other}; use .csv, .tsv, .json, .xlsx, .parquet or \
             .arrow, .svg, .png or .html for a chart, or .txt for a table",
            path.display()
        )),
        _ => Ok(None),
    }
}

/// Whether `output` is one of the files that `input` stands for, under any name.
pub(crate) fn is_among(output: &Path, input: &Path) -> bool {
    let identity = |path: &Path| {
        std::fs::metadata(path).ok().filter(std::fs::Metadata::is_file).map(|file| (file.dev(), file.ino()))
    };
    // The job reports an input that cannot be listed.
    let inputs = || files::list(input).unwrap_or_default();
    let Some(output) = identity(output).filter(|_| !is_remote(input)) else { return false };
    inputs().iter().any(|file| identity(zip::stored_at(&file.path)) == Some(output))
}

/// An output file that appears under its final name once the result is complete.
pub(crate) struct OutputFile {
    path: PathBuf,
    /// The temporary file. `None` if the target is not a regular file, or must be readable while it grows.
    part: Option<PathBuf>,
}

impl OutputFile {
    /// # Errors
    /// When the file cannot be written.
    pub(crate) fn create(path: &Path, is_shown_at_once: bool) -> io::Result<(Self, Box<dyn Write + Send>)> {
        let is_other = std::fs::metadata(path).is_ok_and(|about| !about.is_file());
        if is_other || is_shown_at_once {
            let file = File::create(path)?;
            return Ok((Self { path: path.to_owned(), part: None }, Box::new(file)));
        }
        // Resolve symbolic links, so that the rename does not replace the link itself.
        let path = std::fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        let name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?.to_string_lossy().into_owned();
        let part = path.with_file_name(format!(".{name}.{}.part", std::process::id()));
        let file = File::create(&part)?;
        Ok((Self { path, part: Some(part) }, Box::new(io::BufWriter::new(file))))
    }

    /// Renames the file to its final name.
    ///
    /// # Errors
    /// When the rename fails.
    pub(crate) fn keep(mut self) -> io::Result<()> {
        match self.part.take() {
            Some(part) => {
                std::fs::rename(&part, &self.path).inspect_err(|_| drop(std::fs::remove_file(&part)))
            }
            None => Ok(()),
        }
    }
}

impl Drop for OutputFile {
    fn drop(&mut self) {
        if let Some(part) = &self.part {
            // Discard the incomplete result. The failure is reported elsewhere.
            let _ = std::fs::remove_file(part);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_extension_selects_the_format() {
        let of = |name: &str| format_of(Path::new(name));
        assert_eq!(of("a.CSV"), Ok(Some(Format::Csv)));
        assert_eq!(of("a.txt"), Ok(None));
        assert!(of("a.pdf").unwrap_err().contains(".parquet"));
    }

    #[test]
    fn existing_file_is_unchanged_until_the_result_is_complete() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.csv");
        std::fs::write(&path, "before").unwrap();
        let (place, mut file) = OutputFile::create(&path, false).unwrap();
        file.write_all(b"half").unwrap();
        drop((place, file));
        assert_eq!(std::fs::read(&path).unwrap(), b"before");
        let (place, mut file) = OutputFile::create(&path, false).unwrap();
        file.write_all(b"whole").unwrap();
        drop(file);
        place.keep().unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"whole");
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
    }
}
