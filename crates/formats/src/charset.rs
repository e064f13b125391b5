//! The `charset` option of the text formats, and the error that tells the user how to set it.

use std::path::Path;

use streamkeeper_text::{Charset, InvalidText};
use streamkeeper_types::ConnectorError;

use crate::file::input;
use crate::options::Options;

/// Parses the option `<format>.charset`.
pub(crate) fn parse(options: &Options<'_>, format: &str) -> Result<Charset, ConnectorError> {
    let option = format!("{format}.charset");
    let Some(name) = options.get(&option) else { return Ok(Charset::UTF_8) };
    Charset::named(name).ok_or_else(|| options.invalid(&option, name, "an encoding such as windows-1252"))
}

/// Like [`parse`], for a format whose messages are always UTF-8.
pub(crate) fn parse_for_files(options: &Options<'_>, format: &str) -> Result<Charset, ConnectorError> {
    let charset = parse(options, format)?;
    if charset != Charset::UTF_8 && !options.is_of("filesystem") {
        let option = format!("{format}.charset");
        return Err(options.invalid(&option, charset.name(), "UTF-8, the only charset supported"));
    }
    Ok(charset)
}

/// Where the user declares the charset of a table's files.
#[derive(Debug, Clone)]
pub struct CharsetRemedy {
    /// The option's name. `None` if the source has no options.
    pub option: Option<String>,
    /// The path as the query spells it, if the query names the files instead of a table.
    pub queried_path: Option<String>,
}

impl CharsetRemedy {
    /// Describes the invalid text of a file, with the option or hint to paste.
    pub fn describe(&self, file: &Path, invalid: InvalidText) -> String {
        if let Some(charset) = input::bom_charset(file) {
            let invalid = InvalidText { charset, ..invalid };
            return format!(
                "{invalid}; correct that line, since the file's byte order mark names its charset"
            );
        }

        let Some(option) = &self.option else { return format!("{invalid}; save the file as UTF-8") };
        let (example, others) = match invalid.byte {
            0 => ("UTF-16LE", "UTF-16BE"),
            _ => ("windows-1252", "GBK, Big5, Shift_JIS, EUC-KR, windows-1251"),
        };
        let option = format!("'{option}' = '{example}'");
        let declaration = match &self.queried_path {
            Some(path) => format!("in a hint, as in '{}' /*+ OPTIONS({option}) */", path.replace('\'', "''")),
            None => format!("in the table's options, as in {option}"),
        };
        format!("{invalid}; declare the file's charset {declaration} (others: {others}), or save it as UTF-8")
    }
}
