//! Lays out a query's chart: lines over time, or bars by label.

use super::{Chart, Series};
use crate::output::chart::axis::number;
use crate::output::chart::drawing::{
    Anchor, CHAR_WIDTH, ChartElement, Drawing, RIGHT, TOP, WIDTH, cut, text,
};
use crate::output::chart::{LineChart, LineSeries};

pub(super) fn layout(chart: &Chart) -> Drawing {
    let mut drawing = match &chart.times {
        Some(times) => lines(chart, times).layout(),
        None => {
            let names: Vec<&str> = chart.series.iter().map(|series| series.name.as_str()).collect();
            let mut drawing = Drawing::new(&chart.title, &names, 0.0);
            drawing.height = bars(chart, &mut drawing.parts);
            drawing
        }
    };
    if chart.left_out > 0 {
        let note = format!("and {} more", chart.left_out);
        drawing.parts.push(text(16.0, drawing.height - 3.0, Anchor::Start, note));
    }
    drawing
}

fn lines(chart: &Chart, times: &[f64]) -> LineChart {
    let mut order: Vec<usize> = (0..times.len()).collect();
    order.sort_by(|a, b| times[*a].total_cmp(&times[*b]));
    // The series need not share their times, so a line continues across the times that it lacks.
    let line = |series: &Series| LineSeries {
        name: series.name.clone(),
        points: order
            .iter()
            .map(|at| (times[*at], series.values[*at]))
            .filter(|(_, y)| y.is_some())
            .collect(),
    };
    LineChart {
        title: chart.title.clone(),
        x_ticks: order.iter().map(|at| (times[*at], chart.labels[*at].clone())).collect(),
        series: chart.series.iter().map(line).collect(),
        ..LineChart::default()
    }
}

/// Draws the bars, and returns the height of the chart.
fn bars(chart: &Chart, parts: &mut Vec<ChartElement>) -> f64 {
    let (least, most) = chart.range();
    let names: Vec<String> = chart.labels.iter().map(|name| cut(name)).collect();
    let widest = names.iter().map(|name| name.chars().count()).max().unwrap_or(1) as f64;
    let left = 24.0 + widest * CHAR_WIDTH;
    let values = chart.series.iter().flat_map(|series| series.values.iter().flatten());
    let behind = values.map(|value| number(*value).len()).max().unwrap_or(1) as f64 * CHAR_WIDTH + 12.0;
    let x = |value: f64| left + (value - least) / (most - least) * (WIDTH - left - RIGHT - behind);
    let (thick, gap) = (if chart.series.len() == 1 { 20.0 } else { 14.0 }, 10.0);
    let mut y = TOP;
    for (at, name) in names.into_iter().enumerate() {
        let middle = y + thick * chart.series.len() as f64 / 2.0 + 4.0;
        parts.push(text(left - 8.0, middle, Anchor::End, name));
        for (colour, series) in chart.series.iter().enumerate() {
            if let Some(value) = series.values[at] {
                let (from, to) = (x(value.min(0.0).max(least)), x(value.max(0.0).min(most)));
                parts.push(ChartElement::Rect {
                    x: from,
                    y,
                    width: (to - from).max(1.0),
                    height: thick - 2.0,
                    colour,
                });
                parts.push(text(to + 6.0, y + thick / 2.0 + 4.0, Anchor::Start, number(value)));
            }
            y += thick;
        }
        y += gap;
    }
    y + if chart.left_out > 0 { 32.0 } else { 12.0 }
}
