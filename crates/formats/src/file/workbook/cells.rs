//! Parses a workbook, selects a sheet and converts its cells to CSV.

use std::fmt::Display;
use std::io::{self, Cursor, ErrorKind, Read};
use std::ops::ControlFlow;
use std::sync::Arc;

use calamine::{
    Cell, Data, DataRef, Ods, Reader, SheetType, SheetVisible, Sheets, Xls, XlsError, XlsOptions, Xlsb, Xlsx,
};
use streamkeeper_types::text::number::write_plain_f64;

use super::dense::{self, MAX_DENSE_CELLS};
use super::grid::{Bounds, Grid, Position};
use super::{Sheet, SheetName};

type Book<'a> = Sheets<Cursor<&'a [u8]>>;

/// Maximum uncompressed size of the shared strings of an `.xlsx` or `.xlsb` file, which the library loads whole.
const MAX_SHARED_STRING_BYTES: u64 = 512 << 20;

fn invalid_workbook(reason: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, reason.into())
}

fn unreadable(cause: impl Display) -> io::Error {
    invalid_workbook(format!("it is not a readable workbook ({cause}); is it protected by a password?"))
}

/// Opens a workbook by its content, since its extension may be wrong.
fn open(bytes: &[u8]) -> io::Result<Book<'_>> {
    if !bytes.starts_with(b"PK") {
        let mut options = XlsOptions::default();
        options.max_cells = MAX_DENSE_CELLS as usize;
        return match Xls::new_with_options(Cursor::new(bytes), options) {
            Ok(book) => Ok(Sheets::Xls(book)),
            Err(XlsError::CellLimitExceeded { .. }) => Err(dense::too_many_cells()),
            Err(cause) => Err(unreadable(cause)),
        };
    }

    let mut archive = zip::ZipArchive::new(Cursor::new(bytes)).map_err(unreadable)?;
    check_shared_strings(&mut archive)?;
    if let Ok(book) = Xlsx::new(Cursor::new(bytes)) {
        return Ok(Sheets::Xlsx(book));
    }
    if let Ok(book) = Xlsb::new(Cursor::new(bytes)) {
        return Ok(Sheets::Xlsb(book));
    }
    let content = archive.by_name("content.xml").map_err(|_| unreadable("its format is unknown"))?;
    dense::check_ods(io::BufReader::new(content))?;
    Ods::new(Cursor::new(bytes)).map(Sheets::Ods).map_err(unreadable)
}

/// Measures the shared strings by decompressing them, because an archive can understate their size.
fn check_shared_strings(archive: &mut zip::ZipArchive<Cursor<&[u8]>>) -> io::Result<()> {
    for index in 0..archive.len() {
        let entry = archive.by_index(index).map_err(unreadable)?;
        if !String::from_utf8_lossy(entry.name_raw()).to_lowercase().contains("sharedstrings") {
            continue;
        }

        let size =
            io::copy(&mut entry.take(MAX_SHARED_STRING_BYTES + 1), &mut io::sink()).map_err(unreadable)?;
        if size > MAX_SHARED_STRING_BYTES {
            let reason = format!(
                "its distinct texts take more than {} MiB: save it as CSV",
                MAX_SHARED_STRING_BYTES >> 20
            );
            return Err(io::Error::new(ErrorKind::FileTooLarge, reason));
        }
    }
    Ok(())
}

pub(super) fn read(bytes: &[u8], requested: Option<SheetName>) -> io::Result<Sheet> {
    let mut book = open(bytes)?;
    let (name, others) = match requested {
        Some(requested) => (find_sheet(&book, requested.as_str())?, Vec::new()),
        None => choose_sheet(&mut book)?,
    };

    let mut grid = Grid::default();
    for_each_cell(&mut book, &name, |position, cell| {
        grid.push(position, |out| write_cell(cell, out))?;
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(Sheet { name, others, text: Arc::new(grid.into_csv()?) })
}

fn find_sheet(book: &Book<'_>, requested: &str) -> io::Result<String> {
    let all = book.sheet_names();
    let found = all.iter().find(|sheet| sheet.to_lowercase() == requested.to_lowercase());
    found.cloned().ok_or_else(|| {
        invalid_workbook(format!("there is no sheet '{requested}'; the sheets are {}", all.join(", ")))
    })
}

/// Returns the first visible sheet with a table, or else the first with notes, and the other non-empty ones.
fn choose_sheet(book: &mut Book<'_>) -> io::Result<(String, Vec<String>)> {
    let is_visible = |sheet: &&calamine::Sheet| {
        sheet.typ == SheetType::WorkSheet && sheet.visible == SheetVisible::Visible
    };
    let names: Vec<String> =
        book.sheets_metadata().iter().filter(is_visible).map(|sheet| sheet.name.clone()).collect();

    let mut non_empty = Vec::new();
    let mut first_table = None;
    for name in names {
        let mut bounds = Bounds::default();
        for_each_cell(book, &name, |position, _| {
            bounds.include(position);
            Ok(if bounds.is_table() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;
        if bounds.is_table() {
            first_table.get_or_insert(non_empty.len());
        }
        if !bounds.is_empty() {
            non_empty.push(name);
        }
    }

    if non_empty.is_empty() {
        return Err(invalid_workbook("all of its sheets are empty"));
    }
    let chosen = non_empty.remove(first_table.unwrap_or(0));
    Ok((chosen, non_empty))
}

/// Visits the cells that have a value. The library's ranges would allocate the empty cells between them too, but
/// it has no other interface for `.xls` and `.ods`, which are therefore [limited](dense).
fn for_each_cell(
    book: &mut Book<'_>,
    sheet: &str,
    mut visit: impl FnMut(Position, &Data) -> io::Result<ControlFlow<()>>,
) -> io::Result<()> {
    match book {
        Sheets::Xlsx(book) => {
            let mut cells = book.worksheet_cells_reader(sheet).map_err(unreadable)?;
            visit_stream(|| cells.next_cell().map_err(unreadable), visit)
        }
        Sheets::Xlsb(book) => {
            let mut cells = book.worksheet_cells_reader(sheet).map_err(unreadable)?;
            visit_stream(|| cells.next_cell().map_err(unreadable), visit)
        }
        _ => {
            let range = book.worksheet_range(sheet).map_err(unreadable)?;
            let (first_row, first_column) = range.start().unwrap_or_default();
            for (row, column, cell) in range.used_cells() {
                let position = Position { row: first_row + row as u32, column: first_column + column as u32 };
                if visit(position, cell)?.is_break() {
                    break;
                }
            }
            Ok(())
        }
    }
}

fn visit_stream<'a>(
    mut next_cell: impl FnMut() -> io::Result<Option<Cell<DataRef<'a>>>>,
    mut visit: impl FnMut(Position, &Data) -> io::Result<ControlFlow<()>>,
) -> io::Result<()> {
    while let Some(cell) = next_cell()? {
        let (row, column) = cell.get_position();
        let value = Data::from(cell.get_value().clone());
        if value != Data::Empty && visit(Position { row, column }, &value)?.is_break() {
            break;
        }
    }
    Ok(())
}

fn write_cell(cell: &Data, out: &mut Vec<u8>) {
    match cell {
        Data::Int(number) => out.extend_from_slice(number.to_string().as_bytes()),
        Data::Float(number) => write_number(*number, out),
        Data::Bool(value) => out.extend_from_slice(if *value { b"true" } else { b"false" }),
        Data::DateTime(time) if time.is_datetime() && time.as_f64() >= 1.0 => {
            let (year, month, day, hour, minute, second, milli) = time.to_ymd_hms_milli();
            let mut text = format!("{year:04}-{month:02}-{day:02}");
            if (hour, minute, second, milli) != (0, 0, 0, 0) {
                text += &format!(" {hour:02}:{minute:02}:{second:02}");
            }
            if milli != 0 {
                text += &format!(".{milli:03}");
            }
            out.extend_from_slice(text.as_bytes());
        }
        // A time of day or a duration.
        Data::DateTime(time) => {
            let seconds = (time.as_f64() * 86_400.0).round() as i64;
            let hours = seconds / 3600;
            let rest = seconds.abs() % 3600;
            out.extend_from_slice(format!("{hours:02}:{:02}:{:02}", rest / 60, rest % 60).as_bytes());
        }
        Data::DateTimeIso(text) | Data::DurationIso(text) => write_text(text, out),
        Data::String(text) => write_text(text, out),
        Data::Error(_) | Data::Empty => {}
    }
}

/// Writes a number with 15 significant digits, as a spreadsheet shows it: 0.1 + 0.2 is 0.3.
fn write_number(number: f64, out: &mut Vec<u8>) {
    if number.fract() == 0.0 && number.abs() < 1e15 {
        return out.extend_from_slice(format!("{number:.0}").as_bytes());
    }
    let rounded: f64 = format!("{number:.14e}").parse().unwrap_or(number);
    write_plain_f64(rounded, out);
}

fn write_text(text: &str, out: &mut Vec<u8>) {
    if text.contains([',', '"', '\n', '\r']) {
        out.push(b'"');
        out.extend_from_slice(text.replace('"', "\"\"").as_bytes());
        out.push(b'"');
    } else {
        out.extend_from_slice(text.as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use rust_xlsxwriter::{Format, Workbook};

    use super::*;

    #[test]
    fn sheet_cells_are_converted_to_machine_readable_text() {
        let mut book = Workbook::new();
        let date = Format::new().set_num_format("dd.mm.yyyy");
        let time = Format::new().set_num_format("dd.mm.yyyy hh:mm");

        let notes = book.add_worksheet().set_name("Read me").unwrap();
        notes.write_string(0, 0, "Exported today").unwrap();
        let data = book.add_worksheet().set_name("Umsätze").unwrap();
        for (column, name) in ["id", "am", "um", "Betrag", "Notiz"].into_iter().enumerate() {
            data.write_string(1, column as u16 + 1, name).unwrap();
        }
        data.write_number(2, 1, 7.0).unwrap();
        data.write_number_with_format(2, 2, 46_022.0, &date).unwrap();
        data.write_number_with_format(2, 3, 46_022.5, &time).unwrap();
        data.write_number(2, 4, 0.1 + 0.2).unwrap();
        data.write_string(2, 5, "a, \"b\"").unwrap();
        let bytes = book.save_to_buffer().unwrap();

        let sheet = read(&bytes, None).unwrap();
        assert_eq!(
            String::from_utf8_lossy(&sheet.text),
            "id,am,um,Betrag,Notiz\n7,2025-12-31,2025-12-31 12:00:00,0.3,\"a, \"\"b\"\"\"\n"
        );
        assert_eq!((sheet.name.as_str(), sheet.others.as_slice()), ("Umsätze", &["Read me".to_owned()][..]));

        let notes = read(&bytes, SheetName::new("read ME")).unwrap();
        assert_eq!(*notes.text, b"Exported today\n");

        let missing = read(&bytes, SheetName::new("x")).err().unwrap().to_string();
        assert_eq!(missing, "there is no sheet 'x'; the sheets are Read me, Umsätze");
        assert!(read(b"PK\x03\x04", None).is_err());
    }

    #[test]
    fn distant_cell_is_rejected_only_in_the_sheet_that_is_read() {
        let mut book = Workbook::new();
        for name in ["table", "stray"] {
            let sheet = book.add_worksheet().set_name(name).unwrap();
            sheet.write_string(0, 0, "a").unwrap();
            sheet.write_number(2, 2, 1.0).unwrap();
        }
        book.worksheet_from_name("stray").unwrap().write_number(1_048_575, 16_383, 1.0).unwrap();
        let bytes = book.save_to_buffer().unwrap();

        assert_eq!(*read(&bytes, None).unwrap().text, b"a,,\n,,\n,,1\n");
        let error = read(&bytes, SheetName::new("stray")).err().unwrap();
        assert_eq!(error.kind(), ErrorKind::FileTooLarge);
        assert!(error.to_string().contains("A1 to XFD1048576"), "{error}");
    }
}
