//! Previews one screenful of an updating result, whose rows may still be retracted.

use streamkeeper_sql::session::QueryRows;

use super::table::TableWriter;
use super::{Results, Settings};

impl Results {
    /// The first rows until now as a table, and how many there are in all; `None`: they are not held, but written as they come.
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
            // Too wide for a batch: then it is not shown before the end.
            (held.gather(order.get(..most).unwrap_or(&order)).ok()?, held.len())
        };
        let mut table = TableWriter::new(&query.columns, settings.zone, settings.width, false);
        let mut text = table.rows(&first.0) + &table.finish();
        // Without the number of rows, which is not that of all.
        text.truncate(text.trim_end().rfind('\n').map_or(0, |at| at + 1));
        Some((text, first.1))
    }
}
