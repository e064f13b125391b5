//! Decompresses zstd and Brotli pages. The `parquet` crate's support for them would pull in a C library or a
//! compressor.

use std::io::Read;

use parquet::column::page::{Page, PageMetadata, PageReader};
use parquet::errors::{ParquetError, Result};

/// A page compression codec.
#[derive(Debug, Clone, Copy)]
pub(super) enum Codec {
    Zstd,
    Brotli,
}

/// Decompresses the raw pages that `pages` returns.
pub(super) struct DecompressingPageReader<P> {
    pub(super) pages: P,
    pub(super) codec: Codec,
    /// No page is longer: the whole column is so long.
    pub(super) most: u64,
}

impl<P> DecompressingPageReader<P> {
    fn decompressed(&self, stored: &[u8], plain: usize) -> Result<Vec<u8>> {
        let damaged = |e: &dyn std::fmt::Display| ParquetError::General(format!("{:?}: {e}", self.codec));
        let (levels, compressed) =
            stored.split_at_checked(plain).ok_or_else(|| damaged(&"a page is shorter than its levels"))?;
        let mut bytes = levels.to_vec();
        if compressed.is_empty() {
            return Ok(bytes);
        }
        let frame: Box<dyn Read> = match self.codec {
            Codec::Zstd => {
                Box::new(ruzstd::decoding::StreamingDecoder::new(compressed).map_err(|e| damaged(&e))?)
            }
            Codec::Brotli => Box::new(brotli_decompressor::Decompressor::new(compressed, 64 << 10)),
        };
        frame.take(self.most + 1).read_to_end(&mut bytes).map_err(|e| damaged(&e))?;
        if bytes.len() as u64 > self.most {
            return Err(damaged(&"a page is longer than its column"));
        }
        Ok(bytes)
    }
}

impl<P: PageReader> PageReader for DecompressingPageReader<P> {
    fn get_next_page(&mut self) -> Result<Option<Page>> {
        let Some(mut page) = self.pages.get_next_page()? else { return Ok(None) };
        match &mut page {
            Page::DataPage { buf, .. } | Page::DictionaryPage { buf, .. } => {
                *buf = self.decompressed(buf, 0)?.into();
            }
            Page::DataPageV2 { buf, def_levels_byte_len, rep_levels_byte_len, is_compressed, .. } => {
                if *is_compressed {
                    let levels = *def_levels_byte_len as usize + *rep_levels_byte_len as usize;
                    *buf = self.decompressed(buf, levels)?.into();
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

impl<P: PageReader> Iterator for DecompressingPageReader<P> {
    type Item = Result<Page>;

    fn next(&mut self) -> Option<Self::Item> {
        self.get_next_page().transpose()
    }
}
