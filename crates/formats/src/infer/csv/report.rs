//! Turns the findings about CSV files into table options, a summary and warnings.

use streamkeeper_types::schema::{DataType, Field};

use super::{SampledFile, SampledTable, TypedTable, columns, header};
use crate::codec::shorten;
use crate::csv::{CsvOptions, MISSING_VALUES_OPTION, OTHER_DECIMAL_OPTION};
use crate::infer::{InferredFormat, MAX_SAMPLED_FILES, UserOptions};

pub(super) fn inferred_format(table: &TypedTable<'_>, user_options: &UserOptions) -> InferredFormat {
    let SampledTable { options: csv, files, has_header, names, .. } = &table.sampled;
    let mut options = vec![("format", "csv".to_owned()), ("csv.null-literal", String::new())];
    if csv.delimiter != b',' {
        let text =
            if csv.delimiter == b'\t' { "\\t".to_owned() } else { char::from(csv.delimiter).to_string() };
        options.push(("csv.field-delimiter", text));
    }
    if csv.trims {
        options.push(("csv.trim-blanks", "true".to_owned()));
    }

    let headers_may_differ =
        files.iter().any(|file| file.names != files[0].names) || files.len() >= MAX_SAMPLED_FILES;
    if files.iter().any(|file| file.is_uneven) || *has_header && headers_may_differ {
        options.push(("csv.columns-by-name", "true".to_owned()));
    } else if *has_header {
        options.push(("csv.ignore-first-line", "true".to_owned()));
    }

    let mut details = add_dialect(csv, &mut options);
    details.extend(describe_skipped_lines(files, *has_header));
    let (missing_values, missing_warning) = columns::missing_values(names, &table.columns, csv);
    options.extend(missing_values.map(|markers| (MISSING_VALUES_OPTION, markers)));

    let mut format =
        if *has_header { "csv with a header line" } else { "csv without a header line" }.to_owned();
    if !details.is_empty() {
        format = format!("{format} ({})", details.join(", "));
    }
    let mut warnings = layout_warnings(&table.sampled, user_options);
    warnings.extend(table.spelling.remarks().chain(missing_warning));
    warnings.extend(table.stray_word_warnings());
    let columns = names.iter().zip(&table.columns).map(|(name, column)| Field::new(name, column.data_type()));
    let remarks = table.padding_remark().into_iter().collect();
    InferredFormat { options, columns: columns.collect(), format, remarks, warnings }
}

/// Adds the options for non-standard quoting and notation, and returns their descriptions.
fn add_dialect(csv: &CsvOptions, options: &mut Vec<(&'static str, String)>) -> Vec<String> {
    let mut details = Vec::new();
    if csv.quote.is_none() {
        options.push(("csv.disable-quote-character", "true".to_owned()));
        details.push("quotes as text".to_owned());
    }
    if csv.unwraps_formulas {
        options.push(("csv.unwrap-formulas", "true".to_owned()));
        details.push(r#"="…" as quotes"#.to_owned());
    }
    if let Some(escape) = csv.escape.map(char::from) {
        options.push(("csv.escape-character", escape.to_string()));
        details.push(format!("{escape} as the escape character"));
    }
    if let Some(decimal) = csv.written.decimal {
        options.push(("csv.decimal-separator", char::from(decimal).to_string()));
        details.push(format!("numbers as {}", if decimal == b',' { "1.234,50" } else { "1,234.50" }));
    }
    if !csv.other_decimal.is_empty() {
        options.push((OTHER_DECIMAL_OPTION, csv.other_decimal.join(";")));
        details.push(format!("with the other decimal separator in {}", csv.other_decimal.join(" and ")));
    }
    if let Some(order) = csv.written.dates {
        options.push(("csv.date-order", order.name().to_owned()));
        details.push(format!("dates as {}", order.name()));
    }
    details
}

/// Describes the lines that are not rows, for the summary.
fn describe_skipped_lines(files: &[SampledFile<'_>], has_header: bool) -> Vec<String> {
    let lines = |count: usize| if count == 1 { "1 line".to_owned() } else { format!("{count} lines") };
    let count = |count: fn(&SampledFile<'_>) -> usize| files.iter().map(count).sum::<usize>();
    let top = if has_header { "above the header" } else { "above the rows" };
    let around = match (count(|file| file.lines_above_header), count(|file| file.footer.records)) {
        (0, 0) => None,
        (above, 0) => Some(format!("without {} {top}", lines(above))),
        (0, below) => Some(format!("without {} at the end", lines(below))),
        (above, below) => Some(format!("without {} {top} and {below} at the end", lines(above))),
    };
    let units = files.iter().any(|file| file.has_units).then(|| "without the line of units".to_owned());
    around.into_iter().chain(units).collect()
}

/// Describes a part of the files that has two plausible readings, and the option that chooses one.
pub(super) fn ambiguity(table: &TypedTable<'_>, user_options: &UserOptions) -> Option<String> {
    let choice = |option: &str| format!("choose with /*+ OPTIONS('{option}' = 'true') */ or 'false'");
    if let Some(reason) = &table.spelling.undecided_separator {
        return Some(reason.clone());
    }

    let record = table.sampled.files.iter().find_map(|file| file.footer.ambiguous_record.as_ref());
    if let Some(record) = record.filter(|_| !user_options.has("csv.skip-footer")) {
        return Some(format!("the line '{record}' may be a footer or a row; {}", choice("csv.skip-footer")));
    }

    // A single year above the only typed column is no evidence of a header.
    let columns = table.sampled.names.iter().zip(&table.columns);
    let typed = Vec::from_iter(columns.filter(|(_, column)| column.data_type() != DataType::string()));
    match typed.as_slice() {
        [(name, _)] if header::is_year(name) && !user_options.has("csv.ignore-first-line") => Some(format!(
            "the first line may be a header with the year {name}, or a row; {}",
            choice("csv.ignore-first-line")
        )),
        _ => None,
    }
}

/// Warnings about lines that are layout, or only look like it. The decoder reports a footer itself, with
/// its line number.
fn layout_warnings(table: &SampledTable<'_>, user_options: &UserOptions) -> Vec<String> {
    let line = |file: &SampledFile<'_>, at: usize| {
        let fields: Vec<&[u8]> = file.records.get(at).collect();
        shorten(&fields.join(&table.options.delimiter))
    };

    let title = table.files.iter().find_map(|file| {
        let end = file.rows.start - usize::from(file.names.is_some()) - usize::from(file.has_units);
        let title = line(file, (0..end).find(|at| !file.records.is_blank(*at))?);
        Some(format!("lines above the table are skipped, such as '{title}'"))
    });

    let units = table.files.iter().find(|file| file.has_units).map(|file| {
        format!(
            "the line below the header is skipped as a line of units: '{}'",
            line(file, file.rows.start - 1)
        )
    });

    let total = table.files.iter().find_map(|file| {
        let label = file.footer.unverified_total.as_ref()?;
        let name = &file.sample.name;
        Some(format!(
            "the row '{label}' at the end of {name} is not the sum of the rows above it, so it is read as a \
             row; exclude it with WHERE if it is a total"
        ))
    });

    let years = (table.names.iter().any(|name| header::is_year(name))
        && !user_options.has("csv.ignore-first-line"))
    .then(|| {
        "the first line is read as a header with years as column names; /*+ \
         OPTIONS('csv.ignore-first-line' = 'false') */ reads it as a row"
            .to_owned()
    });

    let escapes = (table.options.escape.is_some() && !user_options.has("csv.escape-character")).then(|| {
        r#"quotes are escaped as \", so \\, \n, \r, \t and \0 are read as escape sequences too"#.to_owned()
    });
    [title, units, total, years, escapes].into_iter().flatten().collect()
}
