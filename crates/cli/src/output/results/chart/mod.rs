//! Renders query results as charts: a time column produces lines, and a label column produces bars.
//!
//! - [`layout`]: layout for the [renderer](crate::output::chart)
//! - [`bars`]: text charts for a terminal

mod bars;
mod layout;

use std::collections::HashMap;

use arrow::array::RecordBatch;
use streamkeeper_sql::expr::shown;
use streamkeeper_sql::zone::Zone;
use streamkeeper_types::schema::{Field, TypeKind};

use self::layout::layout;
use crate::output::chart::{png, svg};

/// Maximum number of points. Further rows are only counted.
const MAX_POINTS: usize = 10_000;
/// Maximum number of labels that get a bar.
const MAX_BARS: usize = 40;
/// Maximum number of series that can be distinguished by color.
const MAX_SERIES: usize = 8;

/// The output format of a chart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChartFormat {
    Svg,
    Html,
    Png,
    /// A text chart with this width in columns.
    Characters(usize),
}

/// One data series: a numeric column, or the values of one label.
struct Series {
    name: String,
    /// The values, indexed by label.
    values: Vec<Option<f64>>,
}

/// The data of a chart.
struct Chart {
    title: String,
    /// The labels: category names, or timestamps in ascending order.
    labels: Vec<String>,
    /// Each label's offset from the first in seconds, if the labels are timestamps.
    times: Option<Vec<f64>>,
    series: Vec<Series>,
    /// The number of labels that do not fit.
    left_out: usize,
}

/// Collects a query's rows, and renders the chart at the end.
pub(super) struct ChartWriter {
    kind: ChartFormat,
    columns: Vec<Field>,
    zone: Zone,
    rows: Vec<Vec<Option<String>>>,
    all: usize,
}

impl ChartWriter {
    /// # Errors
    /// When there is no numeric column or no label column.
    pub(super) fn new(kind: ChartFormat, columns: &[Field], zone: Zone) -> Result<Self, String> {
        let numbers = columns.iter().filter(|column| is_number(&column.data_type.kind)).count();
        if numbers == 0 || columns.len() < 2 {
            return Err(
                "a chart needs a column of labels or times, followed by a numeric column: SELECT city, \
             SUM(fee) …"
                    .to_owned(),
            );
        }
        Ok(Self { kind, columns: columns.to_vec(), zone, rows: Vec::new(), all: 0 })
    }

    pub(super) fn rows(&mut self, batch: &RecordBatch) {
        self.all += batch.num_rows();
        let left = MAX_POINTS.saturating_sub(self.rows.len());
        for row in 0..batch.num_rows().min(left) {
            let cells = batch.columns().iter().zip(&self.columns);
            self.rows
                .push(cells.map(|(array, column)| shown(array, &column.data_type, row, self.zone)).collect());
        }
    }

    /// Renders the chart.
    ///
    /// # Errors
    /// When rendering fails.
    pub(super) fn finish(&self) -> Result<Vec<u8>, String> {
        let chart = Chart::new(&self.columns, &self.rows, self.all - self.rows.len());
        Ok(match self.kind {
            ChartFormat::Svg => svg::document(&layout(&chart)).into_bytes(),
            ChartFormat::Html => svg::page(&chart.title, &layout(&chart)).into_bytes(),
            ChartFormat::Png => png::draw(&layout(&chart))?,
            ChartFormat::Characters(width) => bars::draw(&chart, width).into_bytes(),
        })
    }
}

fn is_number(kind: &TypeKind) -> bool {
    use TypeKind as T;
    matches!(kind, T::TinyInt | T::SmallInt | T::Int | T::BigInt | T::Float | T::Double | T::Decimal { .. })
}

fn is_time(kind: &TypeKind) -> bool {
    matches!(kind, TypeKind::Date | TypeKind::Timestamp(_) | TypeKind::TimestampLtz(_))
}

/// Parses a displayed `yyyy-MM-dd[ HH:mm:ss[.fraction]]` timestamp into seconds.
fn seconds(text: &str) -> Option<f64> {
    let text = if text.len() == 10 { format!("{text} 00:00:00") } else { text.to_owned() };
    let time = chrono::NaiveDateTime::parse_from_str(&text, "%Y-%m-%d %H:%M:%S%.f").ok()?;
    Some(time.and_utc().timestamp_millis() as f64 / 1000.0)
}

impl Chart {
    fn new(columns: &[Field], rows: &[Vec<Option<String>>], mut left_out: usize) -> Self {
        let kind = |at: usize| &columns[at].data_type.kind;
        let of_times = (0..columns.len()).find(|at| is_time(kind(*at)));
        // The label is the time column, else the first non-numeric column, else the first column.
        let label = of_times.or_else(|| (0..columns.len()).find(|at| !is_number(kind(*at)))).unwrap_or(0);
        let numbers: Vec<usize> =
            (0..columns.len()).filter(|at| *at != label && is_number(kind(*at))).take(MAX_SERIES).collect();
        // For (time, name, number) rows, draw one line per name.
        let name = (0..columns.len())
            .find(|at| *at != label && !is_number(kind(*at)))
            .filter(|_| numbers.len() == 1);
        let (mut labels, mut series): (Vec<String>, Vec<Series>) = (Vec::new(), Vec::new());
        let mut places: HashMap<String, usize> = HashMap::new();
        for row in rows {
            let mut values = Vec::with_capacity(numbers.len());
            for at in &numbers {
                let of = name
                    .map_or_else(|| columns[*at].name.clone(), |name| row[name].clone().unwrap_or_default());
                let found = series.iter().position(|known| known.name == of).unwrap_or(series.len());
                if found == MAX_SERIES {
                    continue;
                }
                if found == series.len() {
                    series.push(Series { name: of, values: Vec::new() });
                }
                values.push((found, row[*at].as_deref().and_then(|text| text.parse::<f64>().ok())));
            }
            let text = row[label].clone().unwrap_or_else(|| "NULL".to_owned());
            // A second value for the same label gets a separate entry.
            let is_free = |place: &usize| {
                values.iter().all(|(at, _)| series[*at].values.get(*place).copied().flatten().is_none())
            };
            let place = places.get(&text).copied().filter(is_free).unwrap_or(labels.len());
            if place == labels.len() {
                labels.push(text.clone());
                places.insert(text, place);
            }
            for (at, value) in values {
                let of = &mut series[at].values;
                of.resize(of.len().max(place + 1), None);
                of[place] = value;
            }
        }
        let times =
            of_times.and_then(|_| labels.iter().map(|text| seconds(text)).collect::<Option<Vec<f64>>>());
        if times.is_none() && labels.len() > MAX_BARS {
            left_out += labels.len() - MAX_BARS;
            labels.truncate(MAX_BARS);
        }
        series.iter_mut().for_each(|series| series.values.resize(labels.len(), None));
        let names: Vec<&str> = numbers.iter().map(|at| columns[*at].name.as_str()).collect();
        let title = format!("{} by {}", names.join(", "), columns[label].name);
        Self { title, labels, times, series, left_out }
    }

    /// The minimum and maximum value. For bars, the range includes 0.
    fn range(&self) -> (f64, f64) {
        let values = self.series.iter().flat_map(|series| series.values.iter().flatten().copied());
        let values = values.filter(|value| value.is_finite());
        let start = if self.times.is_some() { (f64::INFINITY, f64::NEG_INFINITY) } else { (0.0, 0.0) };
        let (least, most) = values.fold(start, |(least, most), value| (least.min(value), most.max(value)));
        match most - least {
            spread if spread > 0.0 => (least, most),
            _ if least.is_finite() => (least.min(0.0), most.max(least + 1.0)),
            _ => (0.0, 1.0),
        }
    }
}

#[cfg(test)]
mod tests;
