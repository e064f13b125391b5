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
        max_rows: usize,
    ) -> Option<(String, usize)> {
        let (first_rows, total_rows) = {
            let output = self.output.lock();
            let buffered = output.as_ref()?.buffered.as_ref()?;
            let order = buffered.in_order();
            // Skip the preview if the rows are too large for one batch.
            (buffered.gather(order.get(..max_rows).unwrap_or(&order)).ok()?, buffered.len())
        };
        let mut table = TableWriter::new(&query.columns, settings.zone, settings.width, false);
        let mut text = table.render_rows(&first_rows) + &table.finish();
        // Drop the row count footer, which covers only the rows shown.
        text.truncate(text.trim_end().rfind('\n').map_or(0, |newline| newline + 1));
        Some((text, total_rows))
    }
}
