//! Collects the cells of a sheet in any order, and writes them as CSV.
//!
//! Invariant: until the limits are checked, memory is proportional to the cells that have a value.

use std::collections::TryReserveError;
use std::fmt;
use std::io::{self, ErrorKind};
use std::ops::Range;

/// Maximum memory for the cells of a sheet. A file can repeat one long string in any number of cells.
const MAX_SHEET_BYTES: usize = 2 << 30;
/// Maximum number of empty cells between the others. Each becomes a field.
const MAX_EMPTY_CELLS: u64 = 100_000_000;
/// The size of 32,767 characters of three bytes, in quotes.
const MAX_CELL_BYTES: usize = 100 << 10;

fn out_of_memory(_: TryReserveError) -> io::Error {
    io::Error::new(ErrorKind::OutOfMemory, "its sheet does not fit into the free memory: save it as CSV")
}

/// The position of a cell, from 0. Positions are ordered as a table is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    pub row: u32,
    pub column: u32,
}

/// Writes a reference such as `AB12`.
impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut letters = String::new();
        let mut rest = u64::from(self.column) + 1;
        while rest > 0 {
            letters.insert(0, char::from(b'A' + ((rest - 1) % 26) as u8));
            rest = (rest - 1) / 26;
        }
        write!(f, "{letters}{}", u64::from(self.row) + 1)
    }
}

/// The first and the last corner of the smallest rectangle around some cells.
#[derive(Default)]
pub(super) struct Bounds(Option<(Position, Position)>);

impl Bounds {
    pub(super) fn include(&mut self, position: Position) {
        let (first, last) = self.0.get_or_insert((position, position));
        *first = Position { row: first.row.min(position.row), column: first.column.min(position.column) };
        *last = Position { row: last.row.max(position.row), column: last.column.max(position.column) };
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Whether there are several rows and several columns, unlike in a sheet of notes.
    pub(super) fn is_table(&self) -> bool {
        self.0.is_some_and(|(first, last)| first.row < last.row && first.column < last.column)
    }
}

#[derive(Default)]
pub(super) struct Grid {
    bounds: Bounds,
    /// Each cell with a value, and its CSV field in `fields`.
    cells: Vec<(Position, Range<u32>)>,
    fields: Vec<u8>,
}

impl Grid {
    /// Adds a cell, whose CSV field `write` appends.
    pub(super) fn push(&mut self, position: Position, write: impl FnOnce(&mut Vec<u8>)) -> io::Result<()> {
        // Reserve room for a cell of Excel's maximum length, so that a failed allocation is an error.
        self.fields.try_reserve(MAX_CELL_BYTES).and(self.cells.try_reserve(1)).map_err(out_of_memory)?;

        let start = self.fields.len();
        write(&mut self.fields);
        if self.fields.len() + size_of_val(self.cells.as_slice()) > MAX_SHEET_BYTES {
            let reason = format!("its sheet needs more than {} GiB: save it as CSV", MAX_SHEET_BYTES >> 30);
            return Err(io::Error::new(ErrorKind::FileTooLarge, reason));
        }

        self.bounds.include(position);
        self.cells.push((position, start as u32..self.fields.len() as u32));
        Ok(())
    }

    pub(super) fn into_csv(mut self) -> io::Result<Vec<u8>> {
        let Some((first, last)) = self.bounds.0 else { return Ok(Vec::new()) };
        let area =
            (u64::from(last.row - first.row) + 1).saturating_mul(u64::from(last.column - first.column) + 1);
        if area.saturating_sub(self.cells.len() as u64) > MAX_EMPTY_CELLS {
            let reason = format!(
                "its sheet reaches from {first} to {last}, with more than {MAX_EMPTY_CELLS} empty cells: delete \
                 the stray cells beyond its table"
            );
            return Err(io::Error::new(ErrorKind::FileTooLarge, reason));
        }

        // The sort is stable, so the last value of a repeated cell is the one that remains.
        if !self.cells.is_sorted_by_key(|(position, _)| *position) {
            self.cells.sort_by_key(|(position, _)| *position);
        }
        let mut cells = self.cells.into_iter().peekable();
        let mut out = Vec::new();
        out.try_reserve_exact(area as usize + self.fields.len()).map_err(out_of_memory)?;
        for row in first.row..=last.row {
            for column in first.column..=last.column {
                let mut field = 0..0;
                while let Some((_, next)) = cells.next_if(|(at, _)| *at == Position { row, column }) {
                    field = next;
                }
                out.extend_from_slice(&self.fields[field.start as usize..field.end as usize]);
                out.push(if column == last.column { b'\n' } else { b',' });
            }
        }
        Ok(out)
    }
}
