//! Converts a sheet of a workbook (`.xlsx`, `.xls`, `.ods`) to CSV text, with dates and numbers in
//! machine-readable form.
//!
//! Invariant: a date cell becomes a date, whatever its display format; a text cell is unchanged; an error
//! cell has no value.

#[cfg(feature = "xlsx")]
mod cells;
#[cfg(feature = "xlsx")]
mod dense;
#[cfg(feature = "xlsx")]
mod grid;

use std::collections::VecDeque;
use std::io::{self, Cursor, ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;

#[cfg(feature = "xlsx")]
use self::cells::read;

/// Maximum size of a workbook, which is held in memory.
const MAX_WORKBOOK_BYTES: u64 = 512 << 20;
/// The number of sheets whose text is cached, because a read usually follows schema inference.
const MAX_CACHED_SHEETS: usize = 4;
/// Maximum text size of a cached sheet.
const MAX_CACHED_SHEET_BYTES: usize = 64 << 20;

/// The error of a build that cannot read or write workbooks.
#[cfg(not(feature = "xlsx"))]
pub(crate) const XLSX_DISABLED: &str =
    "workbook support is not included in this build: rebuild with the Cargo feature `xlsx`, or use CSV";

/// A sheet name, with enough bytes for Excel's maximum name length in any language.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SheetName {
    bytes: [u8; 124],
    length: u8,
}

impl SheetName {
    /// Returns `None` if the name is not valid for a sheet.
    pub(crate) fn new(name: &str) -> Option<Self> {
        let mut bytes = [0; 124];
        bytes.get_mut(..name.len())?.copy_from_slice(name.as_bytes());
        Some(Self { bytes, length: name.len() as u8 })
    }

    #[cfg(feature = "xlsx")]
    fn as_str(&self) -> &str {
        std::str::from_utf8(&self.bytes[..usize::from(self.length)]).unwrap_or_default()
    }
}

/// A sheet that was read.
#[derive(Clone)]
pub struct Sheet {
    pub name: String,
    /// The names of the other non-empty sheets.
    pub others: Vec<String>,
    text: Arc<Vec<u8>>,
}

type SheetCacheKey = (PathBuf, Option<SheetName>, u64, Option<SystemTime>);
static SHEET_CACHE: Mutex<VecDeque<(SheetCacheKey, Sheet)>> = Mutex::new(VecDeque::new());

/// Whether a file has a workbook extension.
pub fn is_workbook(path: &Path) -> bool {
    let extension = path.extension().and_then(|extension| extension.to_str()).map(str::to_ascii_lowercase);
    matches!(extension.as_deref(), Some("xlsx" | "xlsm" | "xlsb" | "xls" | "ods"))
}

/// Reads the named sheet. Without a name, reads the first sheet that contains a table.
///
/// # Errors
/// When the workbook cannot be read, or has no such sheet.
pub(crate) fn sheet(path: &Path, name: Option<SheetName>) -> io::Result<Sheet> {
    let (mut file, about) = streamkeeper_files::object::open(path)?;
    let key = (path.to_owned(), name, about.length, about.modified);
    let cache = || SHEET_CACHE.lock();
    if let Some((_, sheet)) = cache().iter().find(|(cached, _)| *cached == key) {
        return Ok(sheet.clone());
    }

    if about.length > MAX_WORKBOOK_BYTES {
        let reason = format!("it is larger than {} MiB: save its sheet as CSV", MAX_WORKBOOK_BYTES >> 20);
        return Err(io::Error::new(ErrorKind::FileTooLarge, reason));
    }

    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    let sheet = read(&bytes, name)?;

    if sheet.text.len() <= MAX_CACHED_SHEET_BYTES {
        let mut cache = cache();
        if cache.len() == MAX_CACHED_SHEETS {
            cache.pop_front();
        }
        cache.push_back((key, sheet.clone()));
    }
    Ok(sheet)
}

/// Opens a sheet as CSV text.
pub(super) fn open(path: &Path, name: Option<SheetName>) -> io::Result<Box<dyn Read + Send>> {
    struct Text(Arc<Vec<u8>>);
    impl AsRef<[u8]> for Text {
        fn as_ref(&self) -> &[u8] {
            &self.0
        }
    }
    Ok(Box::new(Cursor::new(Text(sheet(path, name)?.text))))
}

#[cfg(not(feature = "xlsx"))]
fn read(_: &[u8], _: Option<SheetName>) -> io::Result<Sheet> {
    Err(io::Error::new(ErrorKind::Unsupported, XLSX_DISABLED))
}
