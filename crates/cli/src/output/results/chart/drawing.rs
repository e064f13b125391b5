//! Chart layout: positions each part of a chart. [`svg`](super::svg) and [`png`](super::png) render the
//! parts.

use super::{Chart, number, ticks};

pub(super) const WIDTH: f64 = 960.0;
/// The height of a line chart. A bar chart's height depends on its number of bars.
const HEIGHT: f64 = 480.0;
const TOP: f64 = 64.0;
const BOTTOM: f64 = 40.0;
const RIGHT: f64 = 24.0;
/// The approximate width of a character.
const CHAR_WIDTH: f64 = 7.0;
/// A colorblind-safe palette for light and dark backgrounds.
pub(super) const COLOURS: [&str; 8] =
    ["#4c8fd6", "#e8853d", "#3fa37a", "#c9619f", "#b59a2b", "#7f78d2", "#5bb3c9", "#d0605e"];

pub(super) struct Drawing {
    pub(super) height: f64,
    pub(super) parts: Vec<ChartElement>,
}

/// One element of a chart. Colors are indexes into [`COLOURS`].
pub(super) enum ChartElement {
    Title(String),
    Text {
        x: f64,
        y: f64,
        at: Anchor,
        text: String,
    },
    /// A horizontal line behind the others.
    Grid {
        from: f64,
        to: f64,
        y: f64,
    },
    Rect {
        x: f64,
        y: f64,
        width: f64,
        height: f64,
        colour: usize,
    },
    Line {
        points: Vec<(f64, f64)>,
        colour: usize,
    },
    Dot {
        x: f64,
        y: f64,
        colour: usize,
    },
}

/// Which part of a text is aligned with its x coordinate.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Anchor {
    Start,
    Middle,
    End,
}

fn text(x: f64, y: f64, at: Anchor, text: impl Into<String>) -> ChartElement {
    ChartElement::Text { x, y, at, text: text.into() }
}

fn cut(text: &str) -> String {
    if text.chars().count() <= 32 { text.to_owned() } else { text.chars().take(31).chain(['…']).collect() }
}

impl Drawing {
    pub(super) fn new(chart: &Chart) -> Self {
        let mut parts = vec![ChartElement::Title(chart.title.clone())];
        if chart.series.len() > 1 {
            let mut x = 16.0;
            for (colour, series) in chart.series.iter().enumerate() {
                let name = cut(&series.name);
                let letters = name.chars().count() as f64;
                parts.push(ChartElement::Rect { x, y: 40.0, width: 12.0, height: 12.0, colour });
                parts.push(text(x + 17.0, 51.0, Anchor::Start, name));
                x += 34.0 + letters * CHAR_WIDTH;
            }
        }
        let height = match &chart.times {
            Some(times) => lines(chart, times, &mut parts),
            None => bars(chart, &mut parts),
        };
        if chart.left_out > 0 {
            parts.push(text(16.0, height - 8.0, Anchor::Start, format!("and {} more", chart.left_out)));
        }
        Self { height, parts }
    }
}

/// The height that the lines take.
fn lines(chart: &Chart, times: &[f64], parts: &mut Vec<ChartElement>) -> f64 {
    let (least, most) = chart.range();
    let marks = ticks(least, most, 6);
    let widest = marks.iter().map(|mark| number(*mark).len()).max().unwrap_or(1);
    let left = 24.0 + widest as f64 * CHAR_WIDTH;
    let (first, last) =
        times.iter().fold((f64::INFINITY, f64::NEG_INFINITY), |(a, b), t| (a.min(*t), b.max(*t)));
    let x = |time: f64| left + (time - first) / (last - first).max(1.0) * (WIDTH - left - RIGHT);
    let y = |value: f64| HEIGHT - BOTTOM - (value - least) / (most - least) * (HEIGHT - BOTTOM - TOP);
    for mark in marks {
        parts.push(ChartElement::Grid { from: left, to: WIDTH - RIGHT, y: y(mark) });
        parts.push(text(left - 8.0, y(mark) + 4.0, Anchor::End, number(mark)));
    }
    // The times of some rows name the others.
    let mut order: Vec<usize> = (0..times.len()).collect();
    order.sort_by(|a, b| times[*a].total_cmp(&times[*b]));
    let longest = chart.labels.iter().map(|label| label.chars().count()).max().unwrap_or(1) as f64;
    let (half, mut free) = (longest * CHAR_WIDTH / 2.0, f64::NEG_INFINITY);
    for at in &order {
        let middle = x(times[*at]).clamp(left + half, (WIDTH - RIGHT - half).max(left + half));
        if middle - half > free {
            free = middle + half + 16.0;
            parts.push(text(middle, HEIGHT - 16.0, Anchor::Middle, &chart.labels[*at]));
        }
    }
    for (colour, series) in chart.series.iter().enumerate() {
        let points = order.iter().filter_map(|at| Some((x(times[*at]), y(series.values[*at]?))));
        let points: Vec<(f64, f64)> = points.collect();
        parts.push(match points.as_slice() {
            [(x, y)] => ChartElement::Dot { x: *x, y: *y, colour },
            _ => ChartElement::Line { points, colour },
        });
    }
    HEIGHT
}

/// The height that the bars take.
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
                let (from, to) = (x(value.min(0.0)), x(value.max(0.0)));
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
