//! Renders line charts as SVG. Colors are CSS classes that the page defines. Performs no I/O.
//!
//! Invariant: everything is drawn within the frame, whatever the values are. A point without a value is a gap
//! in its line.

use std::fmt::Write;

use super::html::escape;
use super::numbers::number;

/// The width of a chart. The following constants give its height and margins.
const WIDTH: f64 = 760.0;
const HEIGHT: f64 = 300.0;
const LEFT: f64 = 64.0;
const RIGHT: f64 = 16.0;
const TOP: f64 = 54.0;
const BOTTOM: f64 = 46.0;

/// A line chart with common axes.
#[derive(Debug, Clone, Default)]
pub(super) struct Chart {
    pub(super) title: String,
    pub(super) x_label: String,
    pub(super) y_label: String,
    pub(super) log_y: bool,
    pub(super) series: Vec<Series>,
    /// Vertical lines with their labels.
    pub(super) marks: Vec<(f64, String)>,
    /// Shaded ranges of x.
    pub(super) bands: Vec<(f64, f64)>,
}

/// One line of a chart. `None` marks a missing value.
#[derive(Debug, Clone, Default)]
pub(super) struct Series {
    pub(super) name: String,
    pub(super) points: Vec<(f64, Option<f64>)>,
}

/// Maps values to coordinates.
struct Scale {
    from: f64,
    to: f64,
    log: bool,
}

impl Scale {
    /// The share of the way from the lowest to the highest, from 0 to 1.
    fn at(&self, value: f64) -> f64 {
        let place = |value: f64| if self.log { value.max(self.from).log10() } else { value };
        let (from, to) = (place(self.from), place(self.to));
        ((place(value) - from) / (to - from)).clamp(0.0, 1.0)
    }

    /// Values to be named on the axis.
    fn ticks(&self) -> Vec<f64> {
        if self.log {
            let decades = self.from.log10().round() as i32..=self.to.log10().round() as i32;
            return decades.map(|decade| 10f64.powi(decade)).collect();
        }
        let step = nice((self.to - self.from) / 5.0);
        (0..=20)
            .map(|i| self.from + step * f64::from(i))
            .take_while(|tick| *tick <= self.to * 1.0001)
            .collect()
    }
}

/// 1, 2 or 5 times a power of ten, not below `step`.
fn nice(step: f64) -> f64 {
    let decade = 10f64.powf(step.max(1e-12).log10().floor());
    [1.0, 2.0, 5.0, 10.0]
        .map(|times| times * decade)
        .into_iter()
        .find(|nice| *nice >= step * 0.9999)
        .unwrap_or(step)
}

impl Chart {
    fn y_scale(&self) -> Option<Scale> {
        let values = || {
            let all = self.series.iter().flat_map(|series| &series.points);
            all.filter_map(|(_, y)| *y).filter(|y| y.is_finite() && (!self.log_y || *y > 0.0))
        };
        let (low, high) = (values().fold(f64::MAX, f64::min), values().fold(f64::MIN, f64::max));
        if low > high {
            return None;
        }
        if self.log_y {
            let (from, to) = (10f64.powf(low.log10().floor()), 10f64.powf(high.log10().ceil()));
            return Some(Scale { from, to: to.max(from * 10.0), log: true });
        }
        Some(Scale { from: 0.0, to: if high > 0.0 { high * 1.05 } else { 1.0 }, log: false })
    }

    fn x_scale(&self) -> Scale {
        let points = self.series.iter().flat_map(|series| &series.points).map(|(x, _)| *x);
        let most = points.chain(self.marks.iter().map(|(x, _)| *x)).fold(0.0, f64::max);
        Scale { from: 0.0, to: if most > 0.0 { most * 1.02 } else { 1.0 }, log: false }
    }

    /// As SVG. Without any value, a sentence says so instead of lines.
    pub(super) fn svg(&self) -> String {
        let mut out = format!(
            "<svg viewBox=\"0 0 {WIDTH} {HEIGHT}\" role=\"img\" aria-label=\"{}\">\n<text class=\"title\" x=\"{LEFT}\" y=\"16\">{}</text>\n",
            escape(&self.title),
            escape(&self.title)
        );
        let Some(y_scale) = self.y_scale() else {
            let _ = write!(
                out,
                "<text x=\"{LEFT}\" y=\"{}\">There are no values.</text>\n</svg>\n",
                HEIGHT / 2.0
            );
            return out;
        };
        let x_scale = self.x_scale();
        let (right, bottom) = (WIDTH - RIGHT, HEIGHT - BOTTOM);
        let x = |value: f64| LEFT + x_scale.at(value) * (right - LEFT);
        let y = |value: f64| bottom - y_scale.at(value) * (bottom - TOP);
        for (from, to) in &self.bands {
            let (from, to) = (x(*from), x(*to));
            let _ = writeln!(
                out,
                "<rect class=\"band\" x=\"{from:.1}\" y=\"{TOP}\" width=\"{:.1}\" height=\"{:.1}\"/>",
                to - from,
                bottom - TOP
            );
        }
        for tick in y_scale.ticks() {
            let at = y(tick);
            let _ = writeln!(
                out,
                "<line class=\"grid\" x1=\"{LEFT}\" y1=\"{at:.1}\" x2=\"{right}\" y2=\"{at:.1}\"/><text class=\"tick\" x=\"{:.1}\" y=\"{:.1}\" text-anchor=\"end\">{}</text>",
                LEFT - 6.0,
                at + 4.0,
                number(tick)
            );
        }
        for tick in x_scale.ticks() {
            let _ = writeln!(
                out,
                "<text class=\"tick\" x=\"{:.1}\" y=\"{:.1}\" text-anchor=\"middle\">{}</text>",
                x(tick),
                bottom + 16.0,
                number(tick)
            );
        }
        let _ = writeln!(
            out,
            "<text class=\"label\" x=\"{:.1}\" y=\"{:.1}\" text-anchor=\"middle\">{}</text><text class=\"label\" x=\"4\" y=\"{:.1}\">{}</text>",
            f64::midpoint(LEFT, right),
            HEIGHT - 8.0,
            escape(&self.x_label),
            TOP - 10.0,
            escape(&self.y_label)
        );
        for (at, label) in &self.marks {
            let at = x(*at);
            // A label at the right end stands left of its line.
            let (shift, anchor) = if at > right - 160.0 { (-4.0, "end") } else { (4.0, "start") };
            let _ = writeln!(
                out,
                "<line class=\"mark\" x1=\"{at:.1}\" y1=\"{TOP}\" x2=\"{at:.1}\" y2=\"{bottom}\"/><text class=\"mark-label\" x=\"{:.1}\" y=\"{:.1}\" text-anchor=\"{anchor}\">{}</text>",
                at + shift,
                TOP - 5.0,
                escape(label)
            );
        }
        for (index, series) in self.series.iter().enumerate() {
            self.line(&mut out, index, series, &x, &y);
        }
        out.push_str("</svg>\n");
        out
    }

    fn line(
        &self,
        out: &mut String,
        index: usize,
        series: &Series,
        x: &dyn Fn(f64) -> f64,
        y: &dyn Fn(f64) -> f64,
    ) {
        let (mut path, mut down) = (String::new(), false);
        for (at, value) in &series.points {
            match value.filter(|value| value.is_finite()) {
                Some(value) => {
                    let _ = write!(path, "{}{:.1} {:.1}", if down { " L" } else { " M" }, x(*at), y(value));
                    down = true;
                }
                None => down = false,
            }
        }
        let _ = writeln!(out, "<path class=\"line c{index}\" d=\"{}\"/>", path.trim_start());
        if series.points.len() <= 20 {
            for (at, value) in series
                .points
                .iter()
                .filter_map(|(at, value)| Some((at, value.filter(|value| value.is_finite())?)))
            {
                let (at, value, told) = (x(*at), y(value), number(value));
                let _ = writeln!(
                    out,
                    "<circle class=\"dot c{index}\" cx=\"{at:.1}\" cy=\"{value:.1}\" r=\"3\"><title>{} {told}</title></circle>",
                    escape(&series.name)
                );
            }
        }
        // The legend, above the frame.
        let at = LEFT + 90.0 * index as f64;
        let _ = writeln!(
            out,
            "<line class=\"line c{index}\" x1=\"{at}\" y1=\"28\" x2=\"{}\" y2=\"28\"/><text class=\"tick\" x=\"{}\" y=\"32\">{}</text>",
            at + 18.0,
            at + 24.0,
            escape(&series.name)
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chart(points: &[(f64, Option<f64>)], log_y: bool) -> Chart {
        let series = vec![Series { name: "a<b".into(), points: points.to_vec() }];
        Chart { title: "T".into(), log_y, series, ..Chart::default() }
    }

    #[test]
    fn axes_have_round_numbers() {
        assert_eq!([0.3, 1.0, 1.1, 4.0, 70.0].map(nice), [0.5, 1.0, 2.0, 5.0, 100.0]);
        let scale = chart(&[(0.0, Some(0.7)), (1.0, Some(250.0))], true).y_scale().expect("values");
        assert_eq!((scale.from, scale.to), (0.1, 1000.0));
        assert_eq!(scale.ticks(), [0.1, 1.0, 10.0, 100.0, 1000.0]);
        assert!((scale.at(10.0) - 0.5).abs() < 1e-9);
    }

    #[test]
    fn a_missing_value_is_a_gap_and_text_is_escaped() {
        let svg = chart(&[(0.0, Some(1.0)), (1.0, None), (2.0, Some(2.0)), (3.0, Some(2.0))], false).svg();
        let path = svg.split("d=\"").nth(1).and_then(|rest| rest.split('"').next()).expect("a path");
        assert_eq!((path.matches('M').count(), path.matches('L').count()), (2, 1), "{path}");
        assert!(svg.contains("a&lt;b") && !svg.contains("a<b"));
    }

    #[test]
    fn strange_numbers_stay_in_the_frame() {
        for values in [[f64::NAN, 0.0], [f64::INFINITY, 1.0], [0.0, 0.0], [-5.0, 1e300]] {
            for log_y in [true, false] {
                let svg = chart(&[(0.0, Some(values[0])), (1.0, Some(values[1]))], log_y).svg();
                assert!(!svg.contains("NaN") && !svg.contains("inf"), "{values:?}: {svg}");
            }
        }
        assert!(chart(&[], true).svg().contains("There are no values."));
    }
}
