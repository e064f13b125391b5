//! Decompresses Brotli pages. The `parquet` crate's support for them would also build a compressor.

use std::io::Read;

use parquet::column::page::{Page, PageMetadata, PageReader};
use parquet::errors::{ParquetError, Result};

/// Decompresses the raw pages that `pages` returns.
pub(super) struct BrotliPageReader<P> {
    pub(super) pages: P,
    /// The uncompressed size of the column chunk, which bounds each page.
    pub(super) max_bytes: u64,
}

impl<P> BrotliPageReader<P> {
    fn decompress_page(&self, stored: &[u8], level_bytes: usize) -> Result<Vec<u8>> {
        let corrupt = |e: &dyn std::fmt::Display| ParquetError::General(format!("Brotli: {e}"));
        let (levels, compressed) = stored
            .split_at_checked(level_bytes)
            .ok_or_else(|| corrupt(&"a page is shorter than its levels"))?;
        let mut bytes = levels.to_vec();
        if compressed.is_empty() {
            return Ok(bytes);
        }
        let frame = brotli_decompressor::Decompressor::new(compressed, 64 << 10);
        frame.take(self.max_bytes + 1).read_to_end(&mut bytes).map_err(|e| corrupt(&e))?;
        if bytes.len() as u64 > self.max_bytes {
            return Err(corrupt(&"a page is longer than its column"));
        }
        Ok(bytes)
    }
}

impl<P: PageReader> PageReader for BrotliPageReader<P> {
    fn get_next_page(&mut self) -> Result<Option<Page>> {
        let Some(mut page) = self.pages.get_next_page()? else { return Ok(None) };
        match &mut page {
            Page::DataPage { buf, .. } | Page::DictionaryPage { buf, .. } => {
                *buf = self.decompress_page(buf, 0)?.into();
            }
            Page::DataPageV2 { buf, def_levels_byte_len, rep_levels_byte_len, is_compressed, .. } => {
                if *is_compressed {
                    let levels = *def_levels_byte_len as usize + *rep_levels_byte_len as usize;
                    *buf = self.decompress_page(buf, levels)?.into();
                }
            }
        }
        Ok(Some(page))
    }

    fn peek_next_page(&mut self) -> Result<Option<PageMetadata>> {
        self.pages.peek_next_page()
    }

    fn skip_next_page(&mut self) -> Result<()> {
        self.pages.skip_next_page()
    }

    fn at_record_boundary(&mut self) -> Result<bool> {
        self.pages.at_record_boundary()
    }
}

impl<P: PageReader> Iterator for BrotliPageReader<P> {
    type Item = Result<Page>;

    fn next(&mut self) -> Option<Self::Item> {
        self.get_next_page().transpose()
    }
}
