//! Decodes a large text file in parallel, for tables with an inferred schema.
//!
//! Invariant: batches are returned in file order, with the same rows as sequential decoding. Anything
//! unusual, including the end of the file, falls back to the sequential reader, which reports the location of
//! errors.

use std::collections::VecDeque;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};

use arrow::array::RecordBatch;
use parking_lot::Mutex;
use streamkeeper_files::path::is_remote;
use streamkeeper_formats::codec::{BATCH_ROWS, Decoder, ReportedWarnings};
use streamkeeper_formats::csv::end_of_records;
use streamkeeper_formats::file::input;
use streamkeeper_formats::format::Format;
use streamkeeper_types::schema::Field;

use super::source::FileRange;

/// The size of the chunk that one thread decodes at a time.
const CHUNK_BYTES: usize = 1 << 20;
/// The minimum unread size of a file for which decoder threads are worth starting.
const MIN_PARALLEL_BYTES: u64 = if cfg!(test) { 0 } else { 32 << 20 };
/// Maximum number of decoder threads. More would only wait for the thread that consumes the rows.
const MAX_DECODER_THREADS: usize = 8;

/// Decoded batches, each with its end offset in the chunk; `None` if the chunk needs the sequential reader.
type DecodedChunk = Option<Vec<(RecordBatch, u64)>>;

struct Chunk {
    text: Vec<u8>,
    reply: Sender<DecodedChunk>,
}

pub(super) struct ParallelDecoder {
    pub(super) range: FileRange,
    format: Format,
    text: Box<dyn Read + Send>,
    /// The bytes that were read but not yet dispatched. They start with a record, at the file offset
    /// `undispatched_offset`.
    undispatched_text: Vec<u8>,
    undispatched_offset: u64,
    is_at_end: bool,
    /// The chunks being decoded, each with its start offset.
    in_flight: VecDeque<(u64, Receiver<DecodedChunk>)>,
    ready: VecDeque<(RecordBatch, u64)>,
    cores: usize,
    work: Sender<Chunk>,
}

/// The next result of parallel decoding.
pub(super) enum ParallelPoll {
    Batch(RecordBatch),
    /// The sequential reader must continue from the range's position.
    FallBack,
}

impl ParallelDecoder {
    /// Starts parallel decoding at the range's position. Returns `None` if that is unsupported or not
    /// worthwhile.
    pub(super) fn new(
        format: &Format,
        columns: &[Field],
        projection: &[usize],
        range: &FileRange,
        reported_warnings: &ReportedWarnings,
    ) -> Option<Self> {
        let cores = std::thread::available_parallelism().map_or(1, usize::from).min(MAX_DECODER_THREADS);
        let position = range.position?;
        let length = std::fs::metadata(&range.path).ok()?.len();
        let is_supported =
            cores > 1 && !is_remote(&range.path) && range.end.is_none() && has_independent_records(format);
        if !is_supported || length < position + MIN_PARALLEL_BYTES {
            return None;
        }

        let content = format.content(columns);
        let input = input::open(&range.path, position, content).ok().filter(|input| input.is_plain)?;
        let (work, chunks) = channel::<Chunk>();
        let chunks = Arc::new(Mutex::new(chunks));
        for _ in 0..cores {
            let mut decoder = format.decoder(columns, projection);
            if decoder.needs_header() {
                let (start, _) = input::first_bytes(&range.path, CHUNK_BYTES, content).ok()?;
                decoder.read_header(&start).ok()?;
            }
            decoder.stay_within();
            let chunks = chunks.clone();
            let reported_warnings = reported_warnings.clone();
            let path = range.path.clone();
            let decode = move || {
                loop {
                    let next = chunks.lock().recv();
                    // A closed channel means that the reader was dropped.
                    let Ok(Chunk { text, reply }) = next else { return };
                    let _ = reply.send(decode_chunk(&mut *decoder, &text, &path, &reported_warnings));
                }
            };
            std::thread::Builder::new().name("decode".into()).spawn(decode).ok()?;
        }

        Some(Self {
            range: range.clone(),
            format: format.clone(),
            text: input.text,
            undispatched_text: Vec::new(),
            undispatched_offset: position,
            is_at_end: false,
            in_flight: VecDeque::new(),
            ready: VecDeque::new(),
            cores,
            work,
        })
    }

    pub(super) fn next(&mut self) -> ParallelPoll {
        loop {
            if let Some((batch, position)) = self.ready.pop_front() {
                self.range.position = Some(position);
                return ParallelPoll::Batch(batch);
            }
            while self.in_flight.len() < self.cores * 2 && self.dispatch_chunk() {}
            let Some((start, reply)) = self.in_flight.pop_front() else {
                self.range.position = Some(self.undispatched_offset);
                return ParallelPoll::FallBack;
            };
            let Ok(Some(batches)) = reply.recv() else {
                self.range.position = Some(start);
                return ParallelPoll::FallBack;
            };
            self.ready.extend(batches.into_iter().map(|(batch, end)| (batch, start + end)));
        }
    }

    /// Sends the next chunk to a decoder thread. Returns false if the rest is left to the sequential reader.
    fn dispatch_chunk(&mut self) -> bool {
        // Read one chunk ahead, because only the data that follows distinguishes a file's rows from its
        // footer.
        while !self.is_at_end && self.undispatched_text.len() < 2 * CHUNK_BYTES {
            let read = (&mut self.text).take(CHUNK_BYTES as u64).read_to_end(&mut self.undispatched_text);
            // Stop at an error too: the sequential reader repeats the failed read, and reports the error.
            self.is_at_end = !matches!(read, Ok(1..));
        }

        if self.is_at_end {
            return false;
        }

        let end = match &self.format {
            Format::Csv(options) => end_of_records(options, &self.undispatched_text[..CHUNK_BYTES]),
            _ => memchr::memrchr(b'\n', &self.undispatched_text[..CHUNK_BYTES]).map_or(0, |end| end + 1),
        };

        let (reply, result) = channel();
        let following = self.undispatched_text.split_off(end);
        let text = std::mem::replace(&mut self.undispatched_text, following);
        if end == 0 || self.work.send(Chunk { text, reply }).is_err() {
            self.is_at_end = true;
            return false;
        }

        self.in_flight.push_back((self.undispatched_offset, result));
        self.undispatched_offset += end as u64;
        true
    }
}

/// Whether the format's records can be decoded independently of each other.
fn has_independent_records(format: &Format) -> bool {
    match format {
        Format::Csv(options) => !options.ignore_parse_errors && !options.allow_comments,
        Format::Json(options) => !options.ignore_parse_errors && !options.multi_line,
        _ => false,
    }
}

fn decode_chunk(
    decoder: &mut dyn Decoder,
    text: &[u8],
    path: &Path,
    reported_warnings: &ReportedWarnings,
) -> DecodedChunk {
    let mut at = 0;
    let mut batches = Vec::new();
    while at < text.len() {
        let used = decoder.decode(&text[at..], false, usize::MAX, BATCH_ROWS).ok()?;
        if used == 0 || !decoder.take_doubts().is_empty() {
            return None;
        }
        at += used;
        if decoder.rows() > 0 {
            batches.push((decoder.finish().ok()?, at as u64));
            // Warnings about a whole batch are reported directly, without a fallback to sequential decoding.
            decoder
                .take_doubts()
                .iter()
                .for_each(|(doubt, details)| reported_warnings.tell(*doubt, path, details));
        }
    }
    Some(batches)
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;

    use streamkeeper_formats::csv::CsvOptions;
    use streamkeeper_types::schema::{DataType, TypeKind};

    use super::*;

    #[test]
    fn parallel_decoding_returns_rows_in_file_order() {
        let mut text = String::from("Title\nt,n\n");
        for n in 0..200_000 {
            let _ = writeln!(text, "\"line\n{n}, \"\"quoted\"\"\",{n}");
        }
        text.push_str("Total,7\n");
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.csv");
        std::fs::write(&path, &text).unwrap();

        let columns = [Field::new("n", TypeKind::BigInt.into()), Field::new("t", DataType::string())];
        let format = Format::Csv(CsvOptions { by_name: true, ..CsvOptions::default() });
        let start = text.find("\"line").unwrap() as u64;
        let range = FileRange {
            path,
            start: 0,
            end: None,
            position: Some(start),
            version: None,
            is_transcoded: false,
        };
        let Some(mut parallel) =
            ParallelDecoder::new(&format, &columns, &[0], &range, &ReportedWarnings::default())
        else {
            // Skip the test on a single-core machine, which has no parallel decoder.
            return;
        };

        let mut next = 0;
        while let ParallelPoll::Batch(batch) = parallel.next() {
            for number in
                arrow::array::AsArray::as_primitive::<arrow::datatypes::Int64Type>(batch.column(0)).values()
            {
                assert_eq!(*number, next);
                next += 1;
            }
        }

        let left = &text[parallel.range.position.unwrap() as usize..];
        assert!(next > 50_000 && left.starts_with(&format!("\"line\n{next}, ")), "{next}: {}", &left[..20]);
    }
}
