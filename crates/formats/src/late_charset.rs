//! Handles non-Unicode text that appears late in a file whose start was valid UTF-8: the first `ü` of a large
//! export may lie beyond the sample.

use streamkeeper_text::Charset;

use super::column::{Bytes, Column};
use crate::codec::{ParseWarning, ParseWarnings, RecordError};

/// Converts each non-UTF-8 value of a column to UTF-8. Used for inferred tables.
pub(super) fn transcode_to_utf8(
    column: &mut Column,
    detected_charset: &mut Option<Charset>,
    parse_warnings: &mut ParseWarnings,
) {
    let Column::Text(texts) = column else { return };
    if std::str::from_utf8(&texts.values).is_ok() {
        return;
    }

    let rows = texts.rows();
    let is_not_utf8 = |texts: &Bytes, row: usize| std::str::from_utf8(texts.value(row)).is_err();
    let charset = *detected_charset.get_or_insert_with(|| {
        let invalid_rows = (0..rows).filter(|row| is_not_utf8(texts, *row));
        let lines: Vec<&[u8]> = invalid_rows.map(|row| texts.value(row)).collect();
        // End the last line, so that its last byte is not taken for a truncated character.
        Charset::guess(&[lines.join(&b'\n'), vec![b'\n']].concat())
    });

    let mut text = String::new();
    texts.replace(|value, out| {
        if value.is_ascii() || charset.is_contradicted_by(value) {
            return out.extend_from_slice(value);
        }
        text.clear();
        charset.decode(value, &mut text);
        out.extend_from_slice(text.as_bytes());
    });

    if !parse_warnings.seen_kinds.contains(&ParseWarning::Charset) {
        parse_warnings.seen_kinds.push(ParseWarning::Charset);
        let reason = format!(
            "some strings are not Unicode and are read as {}; select another encoding with /*+ \
             OPTIONS('csv.charset' = '…') */, or 'raw.charset' for lines",
            charset.name()
        );
        parse_warnings.pending.push((ParseWarning::Charset, RecordError { offset: 0, end: 0, reason }));
    }
}

#[cfg(test)]
mod tests {
    use arrow::array::AsArray;
    use streamkeeper_types::schema::DataType;

    use super::*;

    #[test]
    fn legacy_charset_values_are_converted_and_utf8_is_unchanged() {
        let mut column = Column::new(&DataType::string());
        let Column::Text(texts) = &mut column else { panic!() };
        [&b"M\xfcnchner Stra\xdfe"[..], "Zürich".as_bytes(), b"Ulm", b""]
            .iter()
            .for_each(|text| texts.push(text));
        column.push_null();
        let mut detected_charset = None;
        let mut parse_warnings = ParseWarnings::default();
        transcode_to_utf8(&mut column, &mut detected_charset, &mut parse_warnings);
        let array = column.finish().unwrap();
        let values: Vec<_> = array.as_string::<i32>().iter().collect();
        assert_eq!(values, [Some("Münchner Straße"), Some("Zürich"), Some("Ulm"), Some(""), None]);
        assert!(parse_warnings.pending[0].1.reason.contains("windows-1252"));
    }
}
