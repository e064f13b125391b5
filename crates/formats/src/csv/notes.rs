//! Detects the lines of a CSV file that are not data rows: empty lines, and totals and footnotes at its end.

use streamkeeper_types::text::number::trim;

use super::CsvOptions;
use super::scan::{Scan, scan_field};
use super::sums::ends_with_totals;

/// Totals and footnotes must be within this many bytes of the file's end.
pub(crate) const TAIL_BYTES: usize = 64 << 10;

/// Labels of a totals row, in lower case.
const TOTALS: [&str; 22] = [
    "total",
    "totals",
    "grand total",
    "subtotal",
    "sum",
    "overall",
    "all",
    "summe",
    "gesamt",
    "gesamtsumme",
    "insgesamt",
    "zusammen",
    "total général",
    "total general",
    "somme",
    "totale",
    "suma",
    "totaal",
    "totalt",
    "soma",
    "ogółem",
    "итого",
];

/// Whether a text names a row of totals: `Summe:`, `Total 2025`.
fn is_total(text: &[u8]) -> bool {
    let text = String::from_utf8_lossy(text).to_lowercase();
    let text = text.trim_matches(|c: char| c.is_whitespace() || matches!(c, ':' | '=' | '*' | '-' | '.'));
    let text = text.trim_end_matches(|c: char| c.is_ascii_digit()).trim_end();
    TOTALS.contains(&text)
}

/// The length of an empty line at the beginning of these bytes, without its end: one of nothing but blanks and delimiters.
pub(crate) fn is_blank(bytes: &[u8], delimiter: u8) -> Option<usize> {
    let end = bytes
        .iter()
        .position(|byte| *byte != delimiter && !matches!(byte, b' ' | b'\t'))
        .unwrap_or(bytes.len());
    matches!(bytes.get(end), None | Some(b'\n' | b'\r')).then_some(end)
}

/// A record near the end of a file.
struct TrailingRecord {
    start: usize,
    end: usize,
    fields: usize,
    filled: usize,
    is_total: bool,
    /// Its first value reads as a note and not as a name or a number.
    is_sentence: bool,
    is_marked: bool,
    begins_empty: bool,
}

/// `Source: …`, `(2 rows affected)`, `* provisional`, `As of 31 December`.
fn is_sentence(text: &[u8]) -> bool {
    text.iter().any(|byte| byte.is_ascii_alphabetic() || !byte.is_ascii())
        && text.trim_ascii().contains(&b' ')
        || text.starts_with(b"```")
}

/// Whether it can only be a note, whatever stands beside it.
fn is_marked(text: &[u8]) -> bool {
    let has_colon = memchr::memmem::find(text, b": ").is_some_and(|at| at < 20);
    is_sentence(text) && (has_colon || matches!(text.first(), Some(b'*' | b'(')))
}

/// Where the totals and notes begin that end a file with records of `width` fields; `tail` begins with a record and is the end of the file.
///
/// A note is a few words with no fields beside them, not even empty ones, or below an empty line, or marked as one: `Source: …`. A row of totals calls
/// itself so, or is the sum of those above it.
pub(crate) fn notes(options: &CsvOptions, tail: &[u8], width: usize) -> Option<usize> {
    let (mut records, mut at, mut scratch) = (Vec::new(), 0, Vec::new());
    while at < tail.len() {
        let mut record = TrailingRecord {
            start: at,
            end: at,
            fields: 0,
            filled: 0,
            is_total: false,
            is_sentence: false,
            is_marked: false,
            begins_empty: false,
        };
        loop {
            let Ok((Scan::Field(end), unescaped)) = scan_field(options, tail, at, true, &mut scratch) else {
                return None;
            };
            let value = trim(if unescaped { &scratch } else { &tail[at..end] });
            if record.filled == 0 {
                record.is_total = is_total(value);
                record.is_sentence = is_sentence(value);
                record.is_marked = is_marked(value);
            }
            record.begins_empty |= record.fields == 0 && value.is_empty();
            record.filled += usize::from(!value.is_empty());
            record.fields += 1;
            at = end + 1;
            if tail.get(end) != Some(&options.delimiter) {
                at += usize::from(tail[end.min(tail.len())..].starts_with(b"\r\n"));
                break;
            }
        }
        record.end = at.min(tail.len());
        records.push(record);
    }
    let mut begin = None;
    for (at, record) in records.iter().enumerate().rev() {
        let below_gap = at.checked_sub(1).is_some_and(|above| records[above].filled == 0);
        let stands_apart = record.fields == 1 || (width > 2 && (below_gap || record.is_marked));
        let is_note = record.filled == 1 && width > 1 && record.is_sentence && stands_apart;
        match record.filled {
            0 => {}
            _ if record.is_total || is_note => begin = Some(record.start),
            _ if record.begins_empty && ends_with_totals(options, &tail[..record.end]) => {
                begin = Some(record.start);
                break;
            }
            _ => break,
        }
    }
    begin
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_ends_a_file_is_told_from_its_rows() {
        let kept = |text: &str, width| {
            let options = CsvOptions { delimiter: b';', ..CsvOptions::default() };
            notes(&options, text.as_bytes(), width).map(|begin| text[..begin].to_owned())
        };
        assert_eq!(kept("1;a;3\n;;\nSumme;;3\n", 3).as_deref(), Some("1;a;3\n;;\n"));
        assert_eq!(kept("1;a;3\r\nGesamt: ;;3\r\n\r\nStand: 1.1.2025\r\n", 3).as_deref(), Some("1;a;3\r\n"));
        assert_eq!(kept("1;a;3\n2;;\n", 3), None, "a row may have nothing but its id");
        assert_eq!(kept("1;a;3\nTotalEnergies;b;4", 3), None);
        assert_eq!(kept("1;a;3\n2;b;4\nQuelle: Amt;;\n", 3).as_deref(), Some("1;a;3\n2;b;4\n"));
        assert_eq!(kept("a;3\nb", 2), None, "a line that was cut off");
        assert_eq!(kept("Brot;a;3\nBrot und Butter;;\n", 3), None);
        assert_eq!(kept("a\nb\n", 1), None);
        assert_eq!(is_blank(b" ;;\r\n1", b';'), Some(3));
        assert_eq!(is_blank(b";;1\n", b';'), None);
    }
}
