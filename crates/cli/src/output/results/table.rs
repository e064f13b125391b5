//! Draws rows as a table while they stream in. The first rows determine the column widths.

use arrow::array::{Array, AsArray, RecordBatch};
use arrow::datatypes::{Float64Type, Int8Type};
use streamkeeper_formats::encode::plain_number;
use streamkeeper_sql_expr::expr::postgres::shown_in_postgres;
use streamkeeper_sql_expr::expr::shown;
use streamkeeper_sql_parser::parser::Dialect;
use streamkeeper_text::one_line;
use streamkeeper_types::schema::{Field, TypeKind};
use streamkeeper_types::zone::Zone;

use super::grid::{self, Column};
use crate::output::numbers::count;

/// Number of rows that are buffered to size the columns.
const WIDTH_SAMPLE_ROWS: usize = 10_000;
/// Maximum width of a text column when rows are not buffered, as in Flink's SQL client.
const MAX_WIDTH: usize = 30;
/// The text shown for NULL, as in Flink's SQL client.
const NULL: &str = "<NULL>";

/// Draws rows as a text table.
pub(super) struct TableWriter {
    columns: Vec<Field>,
    zone: Zone,
    dialect: Dialect,
    /// The terminal's width. With `None`, nothing is truncated.
    terminal_width: Option<usize>,
    /// Whether rows are a changelog, which is shown immediately with its row kinds.
    is_changelog: bool,
    /// The cells of all rows that are not drawn yet.
    pending_cells: Vec<String>,
    layout: Option<Layout>,
    /// Maximum number of rows to draw.
    max_rows: u64,
    /// The number of rows received.
    total_rows: u64,
    /// The number of rows drawn.
    drawn_rows: u64,
}

enum Layout {
    Grid(Vec<Column>),
    /// One line per cell, on request or when the table is too wide.
    Vertical {
        name_width: usize,
    },
}

impl TableWriter {
    pub(super) fn new(
        columns: &[Field],
        zone: Zone,
        terminal_width: Option<usize>,
        is_changelog: bool,
    ) -> Self {
        let mut columns = columns.to_vec();
        columns.iter_mut().for_each(|column| column.name = one_line(&column.name).into_owned());
        if is_changelog {
            columns.insert(0, Field::new("op", TypeKind::Char(2).into()));
        }
        Self {
            columns,
            zone,
            dialect: Dialect::Flink,
            terminal_width,
            is_changelog,
            pending_cells: Vec::new(),
            layout: None,
            max_rows: u64::MAX,
            total_rows: 0,
            drawn_rows: 0,
        }
    }

    /// Draws at most `max_rows` rows, and only counts the rest.
    pub(super) fn with_max_rows(self, max_rows: Option<u64>) -> Self {
        Self { max_rows: max_rows.unwrap_or(u64::MAX), ..self }
    }

    pub(super) fn in_dialect(self, dialect: Dialect) -> Self {
        Self { dialect, ..self }
    }

    /// Selects the vertical layout, with one line per cell.
    pub(super) fn vertical(self) -> Self {
        let layout = self.vertical_layout();
        Self { layout: Some(layout), ..self }
    }

    fn vertical_layout(&self) -> Layout {
        Layout::Vertical { name_width: self.columns.iter().map(|c| grid::width(&c.name)).max().unwrap_or(0) }
    }

    /// Adds a batch, and returns the text that is ready to print.
    pub(super) fn render_rows(&mut self, batch: &RecordBatch) -> String {
        let first_data_column = usize::from(self.is_changelog);
        let columns = &self.columns[first_data_column..];
        let kinds = batch.columns().get(columns.len()).and_then(|kinds| kinds.as_primitive_opt::<Int8Type>());

        let remaining = self.max_rows.saturating_sub(self.total_rows);
        self.total_rows += batch.num_rows() as u64;
        for row in 0..batch.num_rows().min(usize::try_from(remaining).unwrap_or(usize::MAX)) {
            if self.is_changelog {
                let kind = ["+I", "-U", "+U", "-D"].get(kinds.map_or(0, |kinds| kinds.value(row)) as usize);
                self.pending_cells.push((*kind.unwrap_or(&"??")).to_owned());
            }
            for (array, column) in batch.columns().iter().zip(columns) {
                let is_double = column.data_type.kind == TypeKind::Double;
                let number = if is_double { array.as_primitive_opt::<Float64Type>() } else { None };
                let text = match number {
                    Some(numbers) => numbers.is_valid(row).then(|| plain_number(numbers.value(row))),
                    None if self.dialect == Dialect::Postgres => {
                        shown_in_postgres(array, &column.data_type, row, self.zone)
                    }
                    None => shown(array, &column.data_type, row, self.zone),
                };
                self.pending_cells
                    .push(text.map_or_else(|| NULL.to_owned(), |text| one_line(&text).into_owned()));
            }
        }

        let mut out = String::new();
        let has_enough_rows = self.pending_cells.len() >= WIDTH_SAMPLE_ROWS * self.columns.len()
            || self.total_rows >= self.max_rows;
        if self.is_changelog || self.layout.is_some() || has_enough_rows {
            self.draw(&mut out);
        }
        out
    }

    /// Returns the remaining rows and the footer.
    pub(super) fn finish(&mut self) -> String {
        let mut out = String::new();
        self.draw(&mut out);
        if let Some(Layout::Grid(columns)) = &self.layout
            && self.drawn_rows > 0
        {
            grid::push_border(columns, &mut out);
        }

        if self.is_changelog {
            let rows = if self.drawn_rows == 1 { "row" } else { "rows" };
            return out + &format!("Received a total of {} {rows}\n", self.drawn_rows);
        }
        if self.total_rows > self.drawn_rows {
            return out
                + &format!(
                    "The first {} of {} rows. \\o FILE or --output FILE writes all of them, --format table shows them\n",
                    self.drawn_rows,
                    count(self.total_rows)
                );
        }
        out + &grid::row_count_footer(self.drawn_rows)
    }

    fn draw(&mut self, out: &mut String) {
        let pending_cells = std::mem::take(&mut self.pending_cells);
        if pending_cells.is_empty() {
            return;
        }
        let layout = match self.layout.take() {
            Some(layout) => layout,
            None => self.draw_header(&pending_cells, out),
        };
        for cells in pending_cells.chunks(self.columns.len()) {
            self.drawn_rows += 1;
            match &layout {
                Layout::Grid(columns) => grid::push_row(columns, cells.iter().map(String::as_str), out),
                Layout::Vertical { name_width } => {
                    let stars = "*".repeat(27);
                    out.push_str(&format!("{stars} {}. row {stars}\n", self.drawn_rows));
                    for (column, cell) in self.columns.iter().zip(cells) {
                        let padding = " ".repeat(name_width - grid::width(&column.name));
                        out.push_str(&format!("{padding}{}: {cell}\n", column.name));
                    }
                }
            }
        }
        self.layout = Some(layout);
    }

    /// Chooses a layout from these cells, and draws the header.
    fn draw_header(&self, cells: &[String], out: &mut String) -> Layout {
        let count = self.columns.len();
        let column = |(index, column): (usize, &Field)| {
            let kind = &column.data_type.kind;
            let widest =
                cells.iter().skip(index).step_by(count).map(|cell| grid::width(cell)).max().unwrap_or(0);
            // Leave room for wider values in later rows.
            let widest =
                if self.is_changelog { widest.max(typical_width(kind)).min(max_width(kind)) } else { widest };
            let is_right_aligned = is_number(kind);
            let can_truncate = is_text(kind) && self.terminal_width.is_some();
            Column { width: widest.max(grid::width(&column.name)), is_right_aligned, can_truncate }
        };
        let mut columns: Vec<Column> = self.columns.iter().enumerate().map(column).collect();
        if self.terminal_width.is_some_and(|terminal_width| !grid::fit_to_width(&mut columns, terminal_width))
        {
            return self.vertical_layout();
        }

        grid::push_border(&columns, out);
        grid::push_row(&columns, self.columns.iter().map(|column| column.name.as_str()), out);
        grid::push_border(&columns, out);
        Layout::Grid(columns)
    }
}

pub(super) fn is_number(kind: &TypeKind) -> bool {
    use TypeKind as T;
    matches!(kind, T::TinyInt | T::SmallInt | T::Int | T::BigInt | T::Float | T::Double | T::Decimal { .. })
}

/// Whether values of this type are still useful when truncated.
fn is_text(kind: &TypeKind) -> bool {
    use TypeKind as T;
    match kind {
        T::Char(length) => *length > 2,
        T::Varchar(_) | T::Binary(_) | T::Varbinary(_) => true,
        T::Array(_) | T::Map(..) | T::Multiset(_) | T::Row(_) => true,
        _ => false,
    }
}

/// The typical display width of a type's values.
fn typical_width(kind: &TypeKind) -> usize {
    use TypeKind as T;
    match kind {
        T::Char(length) => (*length as usize).min(MAX_WIDTH),
        T::Boolean | T::TinyInt | T::SmallInt | T::Null => NULL.len(),
        T::Int => 11,
        T::BigInt | T::Double => 20,
        T::Float => 15,
        T::Decimal { precision, .. } => usize::from(*precision) + 2,
        T::Date => 10,
        T::Time(precision) => 9 + usize::from(*precision),
        T::Timestamp(precision) | T::TimestampLtz(precision) => 20 + usize::from(*precision),
        _ => MAX_WIDTH,
    }
}

fn max_width(kind: &TypeKind) -> usize {
    if is_text(kind) { MAX_WIDTH } else { usize::MAX }
}
