//! Renders a chart as SVG for browsers and office programs, on light and dark backgrounds.

use std::fmt::Write as _;

use super::Chart;
use super::drawing::{Anchor, COLOURS, ChartElement, Drawing, WIDTH};

const STYLE: &str = "text{font:13px system-ui,sans-serif;fill:#333}.t{font-size:18px;font-weight:600}.g{stroke:#8884}\
                     @media(prefers-color-scheme:dark){svg{background:#16181c}text{fill:#ddd}}";

/// A text in a drawing.
fn escaped(text: &str) -> String {
    let text: String = text.chars().filter(|c| !c.is_control()).collect();
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

/// The drawing in a web page.
pub(super) fn page(chart: &Chart) -> String {
    format!(
        "<!doctype html>\n<meta charset=\"utf-8\">\n<meta name=\"color-scheme\" content=\"light dark\">\n<title>{}</title>\n{}",
        escaped(&chart.title),
        draw(chart)
    )
}

pub(super) fn draw(chart: &Chart) -> String {
    let drawing = Drawing::new(chart);
    let mut out = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {}\" role=\"img\">\n<style>{STYLE}</style>\n",
        drawing.height
    );
    for part in &drawing.parts {
        // A text takes whatever is written.
        let _ = match part {
            ChartElement::Title(text) => {
                writeln!(out, "<text class=\"t\" x=\"16\" y=\"28\">{}</text>", escaped(text))
            }
            ChartElement::Text { x, y, at, text } => {
                let anchor = match at {
                    Anchor::Start => "",
                    Anchor::Middle => " text-anchor=\"middle\"",
                    Anchor::End => " text-anchor=\"end\"",
                };
                writeln!(out, "<text x=\"{x:.1}\" y=\"{y:.1}\"{anchor}>{}</text>", escaped(text))
            }
            ChartElement::Grid { from, to, y } => {
                writeln!(out, "<line class=\"g\" x1=\"{from}\" x2=\"{to}\" y1=\"{y:.1}\" y2=\"{y:.1}\"/>")
            }
            ChartElement::Rect { x, y, width, height, colour } => writeln!(
                out,
                "<rect x=\"{x:.1}\" y=\"{y:.1}\" width=\"{width:.1}\" height=\"{height}\" fill=\"{}\"/>",
                COLOURS[*colour]
            ),
            ChartElement::Line { points, colour } => {
                let points: Vec<String> = points.iter().map(|(x, y)| format!("{x:.1},{y:.1}")).collect();
                writeln!(
                    out,
                    "<polyline points=\"{}\" fill=\"none\" stroke=\"{}\" stroke-width=\"2\" stroke-linejoin=\"round\"/>",
                    points.join(" "),
                    COLOURS[*colour]
                )
            }
            ChartElement::Dot { x, y, colour } => {
                writeln!(out, "<circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"4\" fill=\"{}\"/>", COLOURS[*colour])
            }
        };
    }
    out + "</svg>\n"
}
