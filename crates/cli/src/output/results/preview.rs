//! Previews one screenful of an updating result, whose rows may still be retracted.

use streamkeeper_sql::session::QueryRows;

use super::table::TableWriter;
use super::{Results, Settings};

impl Results {
    /// Returns a table of the first current rows, and the total row count. Returns `None` if rows are
    /// streamed instead of buffered.
    pub(crate) fn preview(
        &self,
        query: &QueryRows,
        settings: &Settings,
        most: usize,
    ) -> Option<(String, usize)> {
        let first = {
            let shown = self.shown();
            let held = shown.as_ref()?.held.as_ref()?;
            let order = held.in_order();
            // Skip the preview if the rows are too large for one batch.
            (held.gather(order.get(..most).unwrap_or(&order)).ok()?, held.len())
        };
        let mut table = TableWriter::new(&query.columns, settings.zone, settings.width, false);
        let mut text = table.rows(&first.0) + &table.finish();
        // Drop the row count footer, which covers only the rows shown.
        text.truncate(text.trim_end().rfind('\n').map_or(0, |at| at + 1));
        Some((text, first.1))
    }
}
