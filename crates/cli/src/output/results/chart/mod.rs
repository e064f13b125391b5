//! Renders query results as charts: a time column produces lines, and a label column produces bars.
//!
//! - [`layout`]: layout for the [renderer](crate::output::chart)
//! - [`bars`]: text charts for a terminal

mod bars;
mod layout;

use std::collections::HashMap;

use arrow::array::RecordBatch;
use streamkeeper_sql_expr::expr::shown;
use streamkeeper_types::schema::{Field, TypeKind};
use streamkeeper_types::zone::Zone;

use self::layout::layout;
use super::table::is_number;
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

/// One data series: a numeric column, or the numbers of the rows that share a series name.
struct Series {
    name: String,
    /// The values, indexed by label.
    values: Vec<Option<f64>>,
}

/// The data of a chart.
struct Chart {
    title: String,
    /// The labels, in row order: category names or timestamps.
    labels: Vec<String>,
    /// Each label's time in seconds since the epoch, if the labels are timestamps.
    times: Option<Vec<f64>>,
    series: Vec<Series>,
    /// The number of labels that do not fit.
    omitted_labels: usize,
}

/// Collects a query's rows, and renders the chart at the end.
pub(super) struct ChartWriter {
    kind: ChartFormat,
    columns: Vec<Field>,
    zone: Zone,
    rows: Vec<Vec<Option<String>>>,
    total_rows: usize,
}

impl ChartWriter {
    /// Creates a writer for rows with these columns.
    ///
    /// # Errors
    /// When there is no numeric column or no label column.
    pub(super) fn new(kind: ChartFormat, columns: &[Field], zone: Zone) -> Result<Self, String> {
        let numeric_column_count = columns.iter().filter(|column| is_number(&column.data_type.kind)).count();
        if numeric_column_count == 0 || columns.len() < 2 {
            return Err(
                "a chart needs a column of labels or times, followed by a numeric column: SELECT city, \
             SUM(fee) …"
                    .to_owned(),
            );
        }
        Ok(Self { kind, columns: columns.to_vec(), zone, rows: Vec::new(), total_rows: 0 })
    }

    pub(super) fn add_rows(&mut self, batch: &RecordBatch) {
        self.total_rows += batch.num_rows();
        let remaining = MAX_POINTS.saturating_sub(self.rows.len());
        for row in 0..batch.num_rows().min(remaining) {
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
        let chart = Chart::new(&self.columns, &self.rows, self.total_rows - self.rows.len());
        Ok(match self.kind {
            ChartFormat::Svg => svg::svg_document(&layout(&chart)).into_bytes(),
            ChartFormat::Html => svg::html_page(&chart.title, &layout(&chart)).into_bytes(),
            ChartFormat::Png => png::draw(&layout(&chart))?,
            ChartFormat::Characters(width) => bars::draw(&chart, width).into_bytes(),
        })
    }
}

fn is_time(kind: &TypeKind) -> bool {
    matches!(kind, TypeKind::Date | TypeKind::Timestamp(_) | TypeKind::TimestampLtz(_))
}

/// Parses a displayed `yyyy-MM-dd[ HH:mm:ss[.fraction]]` timestamp into seconds.
fn epoch_seconds(text: &str) -> Option<f64> {
    let text = if text.len() == 10 { format!("{text} 00:00:00") } else { text.to_owned() };
    let time = chrono::NaiveDateTime::parse_from_str(&text, "%Y-%m-%d %H:%M:%S%.f").ok()?;
    Some(time.and_utc().timestamp_millis() as f64 / 1000.0)
}

impl Chart {
    fn new(columns: &[Field], rows: &[Vec<Option<String>>], mut omitted: usize) -> Self {
        let kind = |index: usize| &columns[index].data_type.kind;
        let time_column = (0..columns.len()).find(|index| is_time(kind(*index)));
        // The label is the time column, else the first non-numeric column, else the first column.
        let label_column =
            time_column.or_else(|| (0..columns.len()).find(|index| !is_number(kind(*index)))).unwrap_or(0);
        let numeric_columns: Vec<usize> = (0..columns.len())
            .filter(|index| *index != label_column && is_number(kind(*index)))
            .take(MAX_SERIES)
            .collect();
        // For (time, name, number) rows, draw one line per name.
        let name_column = if numeric_columns.len() == 1 {
            (0..columns.len()).find(|index| *index != label_column && !is_number(kind(*index)))
        } else {
            None
        };

        let mut labels: Vec<String> = Vec::new();
        let mut series: Vec<Series> = Vec::new();
        let mut label_indexes: HashMap<String, usize> = HashMap::new();
        for row in rows {
            let mut values = Vec::with_capacity(numeric_columns.len());
            for index in &numeric_columns {
                let series_name = name_column.map_or_else(
                    || columns[*index].name.clone(),
                    |column| row[column].clone().unwrap_or_default(),
                );
                let series_index =
                    series.iter().position(|existing| existing.name == series_name).unwrap_or(series.len());
                if series_index == MAX_SERIES {
                    continue;
                }
                if series_index == series.len() {
                    series.push(Series { name: series_name, values: Vec::new() });
                }
                values.push((series_index, row[*index].as_deref().and_then(|text| text.parse::<f64>().ok())));
            }

            let text = row[label_column].clone().unwrap_or_else(|| "NULL".to_owned());
            // If a series already has a value at this label, add the label again instead of overwriting that
            // value.
            let is_free = |label_index: &usize| {
                values
                    .iter()
                    .all(|(index, _)| series[*index].values.get(*label_index).copied().flatten().is_none())
            };
            let label_index = label_indexes.get(&text).copied().filter(is_free).unwrap_or(labels.len());
            if label_index == labels.len() {
                labels.push(text.clone());
                label_indexes.insert(text, label_index);
            }
            for (index, value) in values {
                let series_values = &mut series[index].values;
                series_values.resize(series_values.len().max(label_index + 1), None);
                series_values[label_index] = value;
            }
        }

        let times = time_column
            .and_then(|_| labels.iter().map(|text| epoch_seconds(text)).collect::<Option<Vec<f64>>>());
        if times.is_none() && labels.len() > MAX_BARS {
            omitted += labels.len() - MAX_BARS;
            labels.truncate(MAX_BARS);
        }
        series.iter_mut().for_each(|series| series.values.resize(labels.len(), None));
        let names: Vec<&str> = numeric_columns.iter().map(|index| columns[*index].name.as_str()).collect();
        let title = format!("{} by {}", names.join(", "), columns[label_column].name);
        Self { title, labels, times, series, omitted_labels: omitted }
    }

    /// The minimum and maximum value. For bars, the range includes 0.
    fn value_range(&self) -> (f64, f64) {
        let values = self.series.iter().flat_map(|series| series.values.iter().flatten().copied());
        let values = values.filter(|value| value.is_finite());
        let start = if self.times.is_some() { (f64::INFINITY, f64::NEG_INFINITY) } else { (0.0, 0.0) };
        let (min, max) = values.fold(start, |(min, max), value| (min.min(value), max.max(value)));
        match max - min {
            spread if spread > 0.0 => (min, max),
            _ if min.is_finite() => (min.min(0.0), max.max(min + 1.0)),
            _ => (0.0, 1.0),
        }
    }
}

#[cfg(test)]
mod tests;
