//! Rejects samples whose invalid bytes could distort the inferred table. The reader reports all others, if the
//! query reads them.

use std::io::{self, BufReader};

use streamkeeper_text::{Charset, InvalidText};
use streamkeeper_types::ConnectorError;

use super::{InferredFormat, Layout, Sample, UserOptions, detect_layout};
use crate::charset::CharsetRemedy;
use crate::file::input;

/// The maximum length of a character, of which a partial sample may end with a part.
const MAX_CHARACTER_BYTES: usize = 4;

/// Checks the samples of `path`. `inferred` is `None` if inference has failed.
pub(super) fn check(
    path: &str,
    samples: &[Sample],
    user_options: &UserOptions,
    inferred: Option<&InferredFormat>,
) -> Result<(), ConnectorError> {
    let format = inferred.and_then(|inferred| inferred.options.iter().find(|(name, _)| *name == "format"));
    let format = format.map(|(_, format)| format.as_str()).or(user_options.value("format"));

    // In CSV, text decides which lines are notes or totals, also if the query reads none of it.
    let accepts_bad_rows = user_options.charset.is_some()
        || user_options.csv.as_ref().is_some_and(|csv| csv.ignore_parse_errors);
    let needs_valid_text = format == Some("csv") && !accepts_bad_rows;
    if !needs_valid_text && inferred.is_some_and(has_valid_names) {
        return Ok(());
    }

    for sample in samples {
        let failed = |reason| ConnectorError::Io { action: "cannot read", path: sample.name.clone(), reason };
        let Some(invalid) = find(sample, user_options).map_err(failed)? else { continue };
        let Some(format) = format.or_else(|| format_of(sample, invalid, user_options)) else { continue };
        let queried_path = (!user_options.has("connector")).then(|| path.to_owned());
        let remedy = CharsetRemedy { option: Some(format!("{format}.charset")), queried_path };
        return Err(ConnectorError::invalid(format!(
            "{}: {}",
            sample.name,
            remedy.describe(&sample.path, invalid)
        )));
    }
    Ok(())
}

/// Whether no name of a column or of a nested field was made from invalid bytes.
fn has_valid_names(inferred: &InferredFormat) -> bool {
    let is_valid = |text: &str| !text.contains([char::REPLACEMENT_CHARACTER, '\0']);
    inferred.columns.iter().all(|column| is_valid(&column.name) && is_valid(&column.data_type.to_string()))
}

fn find(sample: &Sample, user_options: &UserOptions) -> io::Result<Option<InvalidText>> {
    let charset = user_options.charset.unwrap_or(Charset::UTF_8);
    let is_cut = |invalid: &InvalidText| {
        !sample.is_whole_file && invalid.offset as usize + MAX_CHARACTER_BYTES > sample.bytes.len()
    };
    let in_sample =
        InvalidText::find(sample.bytes.as_slice(), charset, 0, 1)?.filter(|invalid| !is_cut(invalid));
    let has_invalid_tail = std::str::from_utf8(&sample.tail).is_err_and(|error| error.error_len().is_some());
    if in_sample.is_none() && !has_invalid_tail {
        return Ok(None);
    }
    if in_sample.is_some() && input::bom_charset(&sample.path).is_none() {
        return Ok(in_sample);
    }

    // Only the file has the offset of a byte in its tail, or after a byte order mark.
    let input = input::open(&sample.path, 0, user_options.content()).map_err(io::Error::other)?;
    InvalidText::find(BufReader::new(input.text), charset, input.position, 1)
}

/// The format whose option applies to a sample that inference has rejected. `None` for a binary file.
fn format_of(sample: &Sample, invalid: InvalidText, user_options: &UserOptions) -> Option<&'static str> {
    let mut bytes = sample.bytes.clone();
    if invalid.byte == 0 {
        bytes.retain(|byte| *byte != 0);
    }
    let text =
        Sample { name: sample.name.clone(), bytes, is_whole_file: sample.is_whole_file, ..Sample::default() };
    Some(match detect_layout(&text).ok()? {
        _ if user_options.csv.is_some() => "csv",
        Layout::Csv(_) => "csv",
        Layout::Json => "json",
        Layout::Lines => "raw",
    })
}
