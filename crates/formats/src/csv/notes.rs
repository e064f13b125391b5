//! Detects the lines of a CSV file that are not data rows: empty lines, and totals and footnotes at its end.

use streamkeeper_types::text::notation::{DateOrder, moment};
use streamkeeper_types::text::number::trim;

use super::sums::TotalsCandidate;
use super::{CsvOptions, Records};
use crate::codec::shorten;

/// Maximum number of records in a footer.
const MAX_FOOTER_RECORDS: usize = 100;

/// Totals and footnotes must be within this many bytes of the file's end.
pub(crate) const TAIL_BYTES: usize = 64 << 10;

/// Labels of a totals row, in lower case.
const TOTAL_LABELS: [&str; 22] = [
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

/// Endings of a totals label in Chinese, Japanese and Korean, which may follow a qualifier: `人民币合计`.
const TOTAL_ENDINGS: [&str; 24] = [
    "合计",
    "总计",
    "小计",
    "共计",
    "累计",
    "汇总",
    "总和",
    "总额",
    "总金额",
    "合計",
    "總計",
    "小計",
    "共計",
    "累計",
    "總和",
    "總額",
    "総計",
    "総額",
    "합계",
    "총계",
    "소계",
    "누계",
    "총액",
    "총합",
];
/// Words that may follow such an ending: `合计金额`.
const AMOUNT_WORDS: [&str; 5] = ["金额", "金額", "額", "금액", "数"];
/// Labels that are too short to be recognized as an ending.
const SHORT_TOTAL_LABELS: [&str; 3] = ["计", "計", "계"];

/// Whether a text is an East Asian totals label. It may be spaced out, in brackets, or followed by details, as in
/// `合　計`, `【合计】` or `合计：3笔`.
fn is_east_asian_total_label(text: &str) -> bool {
    let from_first_letter = text.chars().filter(|c| !c.is_whitespace()).skip_while(|c| !c.is_alphanumeric());
    let word: String = from_first_letter.take_while(|c| c.is_alphanumeric()).collect();
    let stem = AMOUNT_WORDS.iter().find_map(|amount| word.strip_suffix(amount)).unwrap_or(&word);
    SHORT_TOTAL_LABELS.contains(&stem)
        || TOTAL_ENDINGS.iter().any(|ending| word.ends_with(ending) || stem.ends_with(ending))
}

/// Whether a text names a row of totals: `Summe:`, `Total 2025`.
fn is_total_label(text: &[u8]) -> bool {
    let text = String::from_utf8_lossy(text).to_lowercase();
    let text = text.trim_matches(|c: char| c.is_whitespace() || matches!(c, ':' | '=' | '*' | '-' | '.'));
    let text = text.trim_end_matches(|c: char| c.is_ascii_digit()).trim_end();
    TOTAL_LABELS.contains(&text) || !text.is_ascii() && is_east_asian_total_label(text)
}

/// The length of a leading line that has only whitespace and delimiters, excluding its line end.
pub(crate) fn blank_line_length(bytes: &[u8], delimiter: u8) -> Option<usize> {
    let end = bytes
        .iter()
        .position(|byte| *byte != delimiter && !matches!(byte, b' ' | b'\t'))
        .unwrap_or(bytes.len());
    matches!(bytes.get(end), None | Some(b'\n' | b'\r')).then_some(end)
}

/// Whether a field looks like prose: `Source: …`, `(2 rows affected)`, `* provisional`, `As of 31 December`.
fn is_sentence(text: &[u8]) -> bool {
    text.iter().any(|byte| byte.is_ascii_alphabetic() || !byte.is_ascii())
        && text.trim_ascii().contains(&b' ')
        || text.starts_with(b"```")
        || is_east_asian_note(text)
}

/// Whether a field is a note in a script without spaces, or the rule above one: `注：…`, `※…`, `共3笔记录`.
fn is_east_asian_note(text: &[u8]) -> bool {
    let text = String::from_utf8_lossy(text);
    let has_colon = text.contains(':') && text.starts_with(|c: char| c >= '\u{3040}');
    let is_count = text.strip_prefix('共').is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
    has_colon
        || is_count
        || text.contains(['：', '。', '※'])
        || text == "以上"
        || text.trim_start_matches('#').starts_with("-----")
}

/// Whether a field is clearly marked as a note, regardless of the other fields.
fn is_marked_as_note(text: &[u8]) -> bool {
    let has_colon = memchr::memmem::find(text, b": ").is_some_and(|at| at < 20);
    is_sentence(text) && (has_colon || matches!(text.first(), Some(b'*' | b'('))) || is_east_asian_note(text)
}

/// The rows of a file that the footer search can see. They determine how a totals row is verified.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Coverage {
    /// All rows, without the header: a totals row must be their sum.
    AllRows,
    /// The last rows: a totals row must not be less than their sum.
    LastRows,
    /// The header has not been found yet, so a label is enough.
    Unknown,
}

/// The totals and notes at the end of a file.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Footer {
    /// The offset of the footer's first record, if the file has a footer.
    pub(crate) start: Option<usize>,
    /// The number of records in the footer.
    pub(crate) records: usize,
    /// The label of the last row, if that row is labelled as a total but is not the sum of the rows above.
    pub(crate) unverified_total: Option<String>,
    /// A record of the footer that could also be a row of the table.
    pub(crate) ambiguous_record: Option<String>,
}

/// Finds the footer of a file with records of `width` fields. `tail` starts with a record and ends the file.
///
/// A note is a few words alone in their record. The record must have a single field, follow an empty line, or
/// be marked as in `Source: …`. A totals row has a label such as `Total`, or none at all, and is the sum of
/// the rows above it.
pub(crate) fn find_footer(options: &CsvOptions, tail: &[u8], width: usize, coverage: Coverage) -> Footer {
    let mut footer = Footer::default();
    let records = Records::read(options, tail, true, usize::MAX);
    if !options.skips_footer || records.malformed.is_some() {
        return footer;
    }

    for at in (0..records.len()).rev().filter(|at| !records.is_blank(*at)).take(MAX_FOOTER_RECORDS) {
        let label = first_value(&records, at);
        let is_alone = records.get(at).filter(|field| !trim(field).is_empty()).count() == 1;
        let follows_gap = at > 0 && records.is_blank(at - 1);
        let stands_apart =
            records.get(at).len() == 1 || (width > 2 && (follows_gap || is_marked_as_note(label)));

        let mut is_ambiguous = false;
        let is_footer =
            if is_alone && width > 1 && (is_total_label(label) || is_sentence(label) && stands_apart) {
                is_ambiguous = !follows_gap && !is_total_label(label) && resembles_rows_above(&records, at);
                true
            } else if is_total_label(label) && width > 1 {
                let adds_up =
                    is_labelled_total(&records, at, coverage) || follows_gap && is_below_dates(&records, at);
                if !adds_up && footer.start.is_none() {
                    footer.unverified_total = Some(String::from_utf8_lossy(label).into_owned());
                }
                adds_up
            } else {
                let totals = unlabelled_totals(&records, at, follows_gap, coverage);
                is_ambiguous = totals == Totals::Possibly;
                totals != Totals::No
            };
        if !is_footer {
            break;
        }
        if is_ambiguous {
            footer.ambiguous_record =
                Some(shorten(&Vec::from_iter(records.get(at)).join(&options.delimiter)));
        }
        (footer.start, footer.records) = (Some(records.offset(at)), records.len() - at);
    }
    footer
}

/// The first field of a record that is not blank.
fn first_value(records: &Records, at: usize) -> &[u8] {
    records.get(at).map(trim).find(|field| !field.is_empty()).unwrap_or_default()
}

/// Whether a note could be a row whose other fields are missing: it has the form of the first field of a row above.
fn resembles_rows_above(records: &Records, note: usize) -> bool {
    let form = |at: usize| {
        let text = first_value(records, at);
        (is_sentence(text), is_marked_as_note(text))
    };
    (0..note).any(|at| records.filled_width(at) > 1 && form(at) == form(note))
}

/// Whether all rows above `row` start with a date. A labelled row below them is no transaction, even if it sums
/// up a longer period than the file has.
fn is_below_dates(records: &Records, row: usize) -> bool {
    let is_date = |at: usize| moment(first_value(records, at), DateOrder::Ymd).is_some();
    let mut above = (0..row).filter(|at| !records.is_blank(*at)).peekable();
    above.peek().is_some() && above.all(is_date)
}

/// Whether a labelled row adds up all rows above it, or those since the previous subtotal.
fn is_labelled_total(records: &Records, row: usize, coverage: Coverage) -> bool {
    if coverage == Coverage::Unknown {
        return true;
    }
    let is_labelled: Vec<bool> = (0..row).map(|at| is_total_label(first_value(records, at))).collect();
    let all = TotalsCandidate { records, row, addends: 0..row, is_addend: &|at| !is_labelled[at] };
    let group_start = is_labelled.iter().rposition(|is_labelled| *is_labelled).map(|subtotal| subtotal + 1);
    all.is_sum()
        || group_start.is_some_and(|start| TotalsCandidate { addends: start..row, ..all }.is_sum())
        || coverage == Coverage::LastRows && all.may_be_sum()
}

/// Whether a row holds totals.
#[derive(PartialEq, Eq)]
enum Totals {
    No,
    /// It adds up, but may be a row with a NULL key, as at the end of a sorted `GROUP BY`.
    Possibly,
    Yes,
}

/// Whether a row is a totals row without a label. Its first field must be empty, unlike in the rows above,
/// and it must hold their sum.
fn unlabelled_totals(records: &Records, row: usize, follows_gap: bool, coverage: Coverage) -> Totals {
    let has_key = |at: usize| records.field(at, 0).is_some_and(|field| !trim(field).is_empty());
    let above = (0..row).rev().filter(|at| !records.is_blank(*at));
    if has_key(row) || above.take(2).filter(|at| has_key(*at)).count() < 2 {
        return Totals::No;
    }
    let totals = TotalsCandidate { records, row, addends: 0..row, is_addend: &has_key };
    if !(totals.is_sum() || coverage != Coverage::AllRows && follows_gap && totals.may_be_sum()) {
        return Totals::No;
    }
    if follows_gap || totals.is_distinctive_sum() { Totals::Yes } else { Totals::Possibly }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn footer_is_distinguished_from_data_rows() {
        let without_footer = |text: &str, width| {
            let options = CsvOptions { delimiter: b';', ..CsvOptions::default() };
            find_footer(&options, text.as_bytes(), width, Coverage::AllRows)
                .start
                .map(|begin| text[..begin].to_owned())
        };

        assert_eq!(without_footer("1;a;3\n;;\nSumme;;3\n", 3).as_deref(), Some("1;a;3\n;;\n"));
        assert_eq!(
            without_footer("1;a;3\r\nGesamt: ;;3\r\n\r\nStand: 1.1.2025\r\n", 3).as_deref(),
            Some("1;a;3\r\n")
        );
        assert_eq!(without_footer("1;a;3\n2;;\n", 3), None, "a row may have nothing but its id");
        assert_eq!(without_footer("1;a;3\nTotalEnergies;b;4", 3), None);
        assert_eq!(without_footer("1;a;3\n2;b;4\nQuelle: Amt;;\n", 3).as_deref(), Some("1;a;3\n2;b;4\n"));
        assert_eq!(without_footer("a;3\nb", 2), None, "a line that was cut off");
        assert_eq!(without_footer("Brot;a;3\nBrot und Butter;;\n", 3), None);
        assert_eq!(without_footer("a\nb\n", 1), None);

        assert_eq!(blank_line_length(b" ;;\r\n1", b';'), Some(3));
        assert_eq!(blank_line_length(b";;1\n", b';'), None);
    }

    #[test]
    fn totals_row_is_skipped_only_if_it_can_be_the_sum_of_the_rows() {
        let skipped = |text: &str, coverage| {
            let options = CsvOptions { delimiter: b';', ..CsvOptions::default() };
            find_footer(&options, text.as_bytes(), 2, coverage).records
        };
        for (text, with_all_rows, with_last_rows) in [
            ("a;100\nb;150\nTotal;250\n", 1, 1),
            ("a;100\nb;150\nTotal;260\n", 0, 1),
            ("a;100\nb;150\nAll;150\n", 0, 0),
            ("a;100\nb;NA\nc;150\nTotal;250\n", 1, 1),
            ("a;33.33\nb;33.33\nc;33.33\nTotal;100.00\n", 1, 1),
            ("a;0;3\nb;0;4\nAll;0;2\n", 0, 0),
            ("a;x\nall;y\n", 0, 0),
            ("a;1\nSubtotal;1\nb;2\nc;3\nSubtotal;5\nTotal;6\n", 2, 2),
            ("Jan;1.000,50\nFeb;2,25\n;1.002,75\n", 1, 1),
            ("Jan;10\nFeb;20\n\n;31\n", 0, 1),
            ("Jan;10\nFeb;20\n;31\n", 0, 0),
            (";10\n;20\n;30\n", 0, 0),
            ("Jan;10\n;10\n", 0, 0),
        ] {
            let found = (skipped(text, Coverage::AllRows), skipped(text, Coverage::LastRows));
            assert_eq!(found, (with_all_rows, with_last_rows), "{text}");
        }
    }
}
