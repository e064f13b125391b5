//! File input for decoders and schema inference, however a file is stored.
//!
//! - [`files`]: lists the files of a path, directory or glob
//! - [`partition_path`]: partition values in directory names
//! - [`content`]: what a format reads from a file
//! - [`input`]: a file's text, decompressed and in UTF-8; [`line_ends`]: lines that end with CR
//! - [`zip`], [`workbook`], [`pipe`]: archives, spreadsheets, and files that can be read only once
//! - [`ranges`]: random access, for columnar formats

pub mod content;
pub mod files;
pub mod input;
mod line_ends;
pub mod partition_path;
pub mod pipe;
pub mod ranges;
pub mod workbook;
pub mod zip;
