//! Reads the rest of the sampled files, so that the inferred types fit all values of a moderately sized
//! input.
//!
//! Invariant: a scan only refines the schema. It stops silently at an I/O error or a malformed record,
//! because the job hits the same error and reports it with its location.

use std::io::{self, Read};
use std::path::PathBuf;

use streamkeeper_files::path::is_remote;
use streamkeeper_types::ConnectorError;

use crate::file::content::Content;
use crate::file::files::InputFile;
use crate::file::input;
use crate::options::Options;

const SCAN_SIZE_OPTION: &str = "source.inference.scan-size";
/// The default scan limit. A larger input is only sampled, because scanning it would noticeably delay every
/// query.
pub(super) const DEFAULT_SCAN_BYTES: u64 = 32 << 20;
const CHUNK_BYTES: u64 = 1 << 20;
/// Maximum size of a scanned record. The readers reject longer ones.
const MAX_RECORD_BYTES: usize = 16 << 20;

/// Parses the option `source.inference.scan-size`, in bytes.
///
/// # Errors
/// When the value is neither a size nor `all`.
pub fn scan_size(options: &Options<'_>) -> Result<Option<u64>, ConnectorError> {
    match options.get(SCAN_SIZE_OPTION) {
        None => Ok(None),
        Some(text) if text.eq_ignore_ascii_case("all") => Ok(Some(u64::MAX)),
        Some(text) => options
            .memory_size(SCAN_SIZE_OPTION, 0)
            .map(Some)
            .map_err(|_| options.invalid(SCAN_SIZE_OPTION, text, "a size such as '128MB', or 'all'")),
    }
}

/// The number of bytes of text that a scan of these files may read. Remote files are only scanned on request.
pub(super) fn budget_bytes(files: &[InputFile], requested: Option<u64>) -> u64 {
    let is_local = files.iter().all(|file| !is_remote(&file.path));
    let limit = requested.unwrap_or(if is_local { DEFAULT_SCAN_BYTES } else { 0 });
    let stored = files.iter().map(|file| file.length).fold(0, u64::saturating_add);
    if stored <= limit { limit } else { 0 }
}

/// A file that can be read again after it was sampled, unlike a pipe.
pub(super) struct ScanSource {
    pub(super) path: PathBuf,
    pub(super) content: Content,
}

impl ScanSource {
    /// Passes the text after `offset` to `consume` in chunks, and deducts the bytes read from `budget`. The
    /// second argument of `consume` is true for the last chunk of the file. `consume` returns how many bytes
    /// it has used, or `None` to stop. The unused bytes start the next chunk.
    pub(super) fn read(
        &self,
        offset: usize,
        budget: &mut u64,
        mut consume: impl FnMut(&[u8], bool) -> Option<usize>,
    ) -> Option<()> {
        let mut text = input::open(&self.path, 0, self.content).ok()?.text;
        io::copy(&mut (&mut text).take(offset as u64), &mut io::sink()).ok()?;
        let mut buffer = Vec::new();
        while *budget > 0 && buffer.len() <= MAX_RECORD_BYTES {
            let read = (&mut text).take(CHUNK_BYTES).read_to_end(&mut buffer).ok()? as u64;
            *budget = budget.saturating_sub(read);
            let is_last = read < CHUNK_BYTES;
            let used = consume(&buffer, is_last)?;
            if is_last {
                return Some(());
            }
            buffer.drain(..used);
        }
        None
    }
}
