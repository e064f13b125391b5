//! Renders bar and line charts with text characters, for a terminal.

use super::Chart;
use crate::output::chart::axis::number;
use crate::output::results::grid;

/// Block characters from one eighth to a full character wide.
const PARTIAL_BLOCKS: [char; 8] = ['▏', '▎', '▍', '▌', '▋', '▊', '▉', '█'];
/// Labels are truncated to this length.
const MAX_LABEL_CHARS: usize = 30;

/// Draws a labelled bar for each value. A time series shows only the latest points that fit.
pub(super) fn draw(chart: &Chart, width: usize) -> String {
    let (least, most) = chart.range();
    let least = least.min(0.0);
    let names: Vec<String> =
        chart.labels.iter().map(|name| name.chars().take(MAX_LABEL_CHARS).collect()).collect();
    let widest = names.iter().map(|name| grid::width(name)).max().unwrap_or(0);
    let all_values = chart.series.iter().flat_map(|series| series.values.iter().flatten());
    let numbers = all_values.map(|value| number(*value).len()).max().unwrap_or(0);
    let room = width.saturating_sub(widest + numbers + 4).clamp(8, 80);
    let mut out = format!("{}\n", chart.title);
    for (at, name) in names.iter().enumerate() {
        for (series, of) in chart.series.iter().enumerate() {
            let Some(value) = of.values.get(at).copied().flatten() else { continue };
            let name = if series == 0 { name.as_str() } else { "" };
            let before = " ".repeat(widest - grid::width(name));
            let eighths =
                ((value.max(0.0) - least.max(0.0)) / (most - least) * room as f64 * 8.0).round() as usize;
            let mut bar: String = "█".repeat(eighths / 8);
            bar.extend((eighths % 8).checked_sub(1).map(|part| PARTIAL_BLOCKS[part]));
            let label = if chart.series.len() > 1 { format!(" {}", of.name) } else { String::new() };
            out.push_str(&format!("{before}{name} {bar} {}{label}\n", number(value)));
        }
    }
    if chart.left_out > 0 {
        out.push_str(&format!("and {} more\n", chart.left_out));
    }
    out
}
