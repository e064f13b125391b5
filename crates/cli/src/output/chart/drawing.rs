//! The positioned elements of a chart, which [`svg`](super::svg) and [`png`](super::png) render.

pub(crate) const WIDTH: f64 = 960.0;
/// The space above the plot area, for the title and the legend.
pub(crate) const TOP_MARGIN: f64 = 64.0;
pub(crate) const RIGHT_MARGIN: f64 = 24.0;
/// The approximate width of a character.
pub(crate) const CHAR_WIDTH: f64 = 7.0;
/// A colorblind-safe palette for light and dark backgrounds.
pub(crate) const COLOURS: [&str; 8] =
    ["#4c8fd6", "#e8853d", "#3fa37a", "#c9619f", "#b59a2b", "#7f78d2", "#5bb3c9", "#d0605e"];

/// A chart as elements, from back to front.
pub(crate) struct Drawing {
    pub(crate) height: f64,
    pub(crate) elements: Vec<ChartElement>,
}

/// One element of a chart. Colors are indexes into [`COLOURS`].
pub(crate) enum ChartElement {
    Title(String),
    Text {
        x: f64,
        y: f64,
        anchor: Anchor,
        text: String,
    },
    /// A horizontal grid line.
    Grid {
        from: f64,
        to: f64,
        y: f64,
    },
    /// A dashed vertical line that marks an event.
    Marker {
        x: f64,
        top: f64,
        bottom: f64,
    },
    /// A shaded range of the x axis.
    Band {
        from: f64,
        to: f64,
        top: f64,
        bottom: f64,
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
pub(crate) enum Anchor {
    Start,
    Middle,
    End,
}

pub(crate) fn text(x: f64, y: f64, anchor: Anchor, text: impl Into<String>) -> ChartElement {
    ChartElement::Text { x, y, anchor, text: text.into() }
}

pub(crate) fn truncate_label(text: &str) -> String {
    if text.chars().count() <= 32 { text.to_owned() } else { text.chars().take(31).chain(['…']).collect() }
}

impl Drawing {
    /// Begins a chart with its title, and with a legend if it has several series.
    pub(crate) fn new(title: &str, series: &[&str], height: f64) -> Self {
        let mut elements = vec![ChartElement::Title(title.to_owned())];
        if series.len() > 1 {
            let mut x = 16.0;
            for (colour, name) in series.iter().enumerate() {
                let name = truncate_label(name);
                let char_count = name.chars().count() as f64;
                elements.push(ChartElement::Rect { x, y: 40.0, width: 12.0, height: 12.0, colour });
                elements.push(text(x + 17.0, 51.0, Anchor::Start, name));
                x += 34.0 + char_count * CHAR_WIDTH;
            }
        }
        Self { height, elements }
    }
}
