//! Compresses the pages of a column chunk, and appends them to a row group with their metadata and page indexes.
//!
//! Invariant: the dictionary page comes first in the file, although it is the last to be complete.

use std::collections::VecDeque;
use std::io::{self, Read, Write};

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use parquet::basic::{BoundaryOrder, Compression, Encoding, EncodingMask, PageType, Type as PhysicalType};
use parquet::column::page::{CompressedPage, Page, PageWriter};
use parquet::column::writer::ColumnCloseResult;
use parquet::errors::{ParquetError, Result};
use parquet::file::metadata::{
    ColumnChunkMetaData, ColumnIndexBuilder, LevelHistogram, OffsetIndexBuilder, PageEncodingStats,
};
use parquet::file::page_index::column_index::ColumnIndexMetaData;
use parquet::file::page_index::offset_index::OffsetIndexMetaData;
use parquet::file::reader::{ChunkReader, Length};
use parquet::file::writer::{SerializedPageWriter, SerializedRowGroupWriter, TrackedWrite};
use parquet::schema::types::ColumnDescPtr;

use super::bounds::{Bounds, statistics};

/// An upper bound on the size of a page header, which has no statistics.
const PAGE_HEADER_BYTES: usize = 64;

/// The codec of a file, and the scratch buffers that its columns share.
pub(in crate::parquet) struct PageCompressor {
    compression: Compression,
    codec: Codec,
    /// The uncompressed contents of the next page.
    pub(super) body: Vec<u8>,
    compressed: Vec<u8>,
}

enum Codec {
    Uncompressed,
    Snappy(Box<snap::raw::Encoder>),
    Zstd(zstd::bulk::Compressor<'static>),
}

impl PageCompressor {
    /// Creates a compressor. Returns `None` if only the `parquet` crate supports this compression.
    pub(in crate::parquet) fn new(compression: Compression) -> Result<Option<Self>> {
        let codec = match compression {
            Compression::UNCOMPRESSED => Codec::Uncompressed,
            Compression::SNAPPY => Codec::Snappy(Box::new(snap::raw::Encoder::new())),
            Compression::ZSTD(level) => Codec::Zstd(zstd::bulk::Compressor::new(level.compression_level())?),
            _ => return Ok(None),
        };
        Ok(Some(Self { compression, codec, body: Vec::new(), compressed: Vec::new() }))
    }

    pub(in crate::parquet) fn memory_bytes(&self) -> usize {
        self.body.capacity() + self.compressed.capacity()
    }

    /// Compresses and clears `self.body`, wraps the result with `build_page`, and serializes that page.
    fn finish_page(&mut self, build_page: impl FnOnce(Bytes) -> Page) -> Result<StoredPage> {
        let Self { codec, body, compressed, .. } = self;
        let mut grow = |bytes: usize| compressed.resize(bytes.max(compressed.len()), 0);
        let data = match codec {
            Codec::Uncompressed => &body[..],
            Codec::Snappy(encoder) => {
                grow(snap::raw::max_compress_len(body.len()));
                let len = encoder.compress(body, compressed).map_err(io::Error::from)?;
                &compressed[..len]
            }
            Codec::Zstd(compressor) => {
                grow(zstd::zstd_safe::compress_bound(body.len()));
                let len = compressor.compress_to_buffer(body, &mut compressed[..])?;
                &compressed[..len]
            }
        };

        let page = CompressedPage::new(build_page(Bytes::copy_from_slice(data)), body.len());
        let mut sink = TrackedWrite::new(Vec::with_capacity(PAGE_HEADER_BYTES + data.len()));
        let written = SerializedPageWriter::new(&mut sink).write_page(page)?;
        body.clear();
        Ok(StoredPage { bytes: sink.into_inner()?.into(), uncompressed_bytes: written.uncompressed_size })
    }
}

/// A serialized page, including its header.
struct StoredPage {
    bytes: Bytes,
    uncompressed_bytes: usize,
}

/// The row counts and statistics of a data page.
#[derive(Default)]
pub(super) struct PageSummary {
    pub(super) row_count: usize,
    pub(super) null_count: usize,
    /// The total length of the page's byte array values.
    pub(super) byte_array_bytes: usize,
    pub(super) bounds: Option<Bounds>,
}

impl PageSummary {
    fn level_histogram(&self) -> Option<LevelHistogram> {
        Some(vec![self.null_count as i64, (self.row_count - self.null_count) as i64].into())
    }
}

/// The finished pages of a column chunk.
pub(super) struct ChunkPages {
    descriptor: ColumnDescPtr,
    /// The dictionary page, if there is one, and the data pages.
    stored_pages: VecDeque<StoredPage>,
    stored_bytes: usize,
    encodings: Vec<PageEncodingStats>,
    summaries: Vec<PageSummary>,
}

impl ChunkPages {
    pub(super) fn new(descriptor: ColumnDescPtr) -> Self {
        Self {
            descriptor,
            stored_pages: VecDeque::new(),
            stored_bytes: 0,
            encodings: Vec::new(),
            summaries: Vec::new(),
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.stored_bytes
    }

    /// Compresses `compressor.body` and adds it as a data page.
    pub(super) fn add_data_page(
        &mut self,
        compressor: &mut PageCompressor,
        encoding: Encoding,
        summary: PageSummary,
    ) -> Result<()> {
        let page = compressor.finish_page(|buf| Page::DataPage {
            buf,
            num_values: summary.row_count as u32,
            encoding,
            def_level_encoding: Encoding::RLE,
            rep_level_encoding: Encoding::RLE,
            statistics: None,
        })?;
        self.stored_bytes += page.bytes.len();
        self.stored_pages.push_back(page);
        self.summaries.push(summary);

        match self.encodings.last_mut() {
            Some(last) if last.page_type == PageType::DATA_PAGE && last.encoding == encoding => {
                last.count += 1
            }
            _ => {
                self.encodings.push(PageEncodingStats { page_type: PageType::DATA_PAGE, encoding, count: 1 })
            }
        }
        Ok(())
    }

    /// Compresses `compressor.body` and adds it as the dictionary page.
    pub(super) fn add_dictionary_page(
        &mut self,
        compressor: &mut PageCompressor,
        num_values: u32,
    ) -> Result<()> {
        let encoding = Encoding::PLAIN;
        let page = compressor.finish_page(|buf| Page::DictionaryPage {
            buf,
            num_values,
            encoding,
            is_sorted: false,
        })?;
        self.stored_bytes += page.bytes.len();
        self.stored_pages.push_front(page);
        self.encodings
            .insert(0, PageEncodingStats { page_type: PageType::DICTIONARY_PAGE, encoding, count: 1 });
        Ok(())
    }

    pub(super) fn append_to<W: Write + Send>(
        self,
        compressor: &PageCompressor,
        row_group: &mut SerializedRowGroupWriter<'_, W>,
    ) -> Result<()> {
        let metadata = self.metadata(compressor.compression)?;
        let chunk = ColumnCloseResult {
            bytes_written: self.stored_bytes as u64,
            rows_written: metadata.num_values() as u64,
            metadata,
            bloom_filter: None,
            column_index: self.has_statistics().then(|| self.column_index()).transpose()?,
            offset_index: Some(self.offset_index()),
        };
        let pages = self.stored_pages.into_iter().map(|page| page.bytes).collect();
        row_group.append_column(&PageSource { pages: Mutex::new(pages), bytes: chunk.bytes_written }, chunk)
    }

    /// Whether the chunk gets statistics. An INT96 column gets none, because it has no defined sort order.
    fn has_statistics(&self) -> bool {
        self.descriptor.physical_type() != PhysicalType::INT96
    }

    fn dictionary_page(&self) -> Option<&StoredPage> {
        if self.stored_pages.len() > self.summaries.len() { self.stored_pages.front() } else { None }
    }

    fn first_data_page_offset(&self) -> i64 {
        self.dictionary_page().map_or(0, |page| page.bytes.len() as i64)
    }

    fn byte_array_bytes(&self, summary: &PageSummary) -> Option<i64> {
        (self.descriptor.physical_type() == PhysicalType::BYTE_ARRAY)
            .then_some(summary.byte_array_bytes as i64)
    }

    fn metadata(&self, compression: Compression) -> Result<ColumnChunkMetaData> {
        let mut total = PageSummary::default();
        for page in &self.summaries {
            total.row_count += page.row_count;
            total.null_count += page.null_count;
            total.byte_array_bytes += page.byte_array_bytes;
            Bounds::extend(&mut total.bounds, page.bounds.clone());
        }

        let encodings = self.encodings.iter().map(|pages| &pages.encoding).chain([&Encoding::RLE]);
        let mut builder = ColumnChunkMetaData::builder(self.descriptor.clone())
            .set_compression(compression)
            .set_encodings_mask(EncodingMask::new_from_encodings(encodings))
            .set_page_encoding_stats(self.encodings.clone())
            .set_total_compressed_size(self.stored_bytes as i64)
            .set_total_uncompressed_size(
                self.stored_pages.iter().map(|page| page.uncompressed_bytes as i64).sum(),
            )
            .set_num_values(total.row_count as i64)
            .set_dictionary_page_offset(self.dictionary_page().map(|_| 0))
            .set_data_page_offset(self.first_data_page_offset());
        if self.has_statistics() {
            let physical_type = self.descriptor.physical_type();
            builder = builder
                .set_statistics(statistics(physical_type, total.bounds.as_ref(), total.null_count as u64))
                .set_unencoded_byte_array_data_bytes(self.byte_array_bytes(&total))
                .set_definition_level_histogram(total.level_histogram());
        }
        builder.build()
    }

    fn column_index(&self) -> Result<ColumnIndexMetaData> {
        let mut index = ColumnIndexBuilder::new(self.descriptor.physical_type());
        for page in &self.summaries {
            let bounds = page.bounds.as_ref().map(|bounds| (bounds.stored_min(), bounds.stored_max()));
            let (min, max) = bounds.unwrap_or_default();
            index.append(page.bounds.is_none(), min, max, page.null_count as i64, None);
            index.append_histograms(&None, &page.level_histogram());
        }

        let bounds = || self.summaries.iter().filter_map(|page| page.bounds.as_ref());
        let order = if bounds().is_sorted_by(|one, next| one.min <= next.min && one.max <= next.max) {
            BoundaryOrder::ASCENDING
        } else if bounds().is_sorted_by(|one, next| one.min >= next.min && one.max >= next.max) {
            BoundaryOrder::DESCENDING
        } else {
            BoundaryOrder::UNORDERED
        };
        index.set_boundary_order(order);
        index.build()
    }

    fn offset_index(&self) -> OffsetIndexMetaData {
        let mut index = OffsetIndexBuilder::new();
        let mut offset = self.first_data_page_offset();
        let data_pages = self.stored_pages.iter().skip(self.stored_pages.len() - self.summaries.len());
        for (page, summary) in data_pages.zip(&self.summaries) {
            index.append_offset_and_size(offset, page.bytes.len() as i32);
            index.append_row_count(summary.row_count as i64);
            index.append_unencoded_byte_array_data_bytes(self.byte_array_bytes(summary));
            offset += page.bytes.len() as i64;
        }
        index.build()
    }
}

/// Hands the pages of a chunk to the file writer, which reads them once and from the start.
struct PageSource {
    pages: Mutex<VecDeque<Bytes>>,
    bytes: u64,
}

impl Length for PageSource {
    fn len(&self) -> u64 {
        self.bytes
    }
}

impl ChunkReader for PageSource {
    type T = PageReader;

    fn get_read(&self, start: u64) -> Result<PageReader> {
        debug_assert_eq!(start, 0);
        Ok(PageReader(std::mem::take(&mut *self.pages.lock())))
    }

    fn get_bytes(&self, _start: u64, _length: usize) -> Result<Bytes> {
        Err(ParquetError::NYI("random access to a column chunk that is being written".to_owned()))
    }
}

/// Reads a sequence of non-empty pages, and frees each page after its last byte.
struct PageReader(VecDeque<Bytes>);

impl Read for PageReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let Some(page) = self.0.front_mut() else { return Ok(0) };
        let count = page.len().min(into.len());
        page.copy_to_slice(&mut into[..count]);
        if page.is_empty() {
            self.0.pop_front();
        }
        Ok(count)
    }
}
