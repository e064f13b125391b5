//! Parses the `scan.watermark.…` table options, which control watermark emission for any connector.

use std::time::Duration;

use streamkeeper_dataflow::api::source::WatermarkAlignment;
use streamkeeper_dataflow::config::parse_duration;
use streamkeeper_formats::warnings::Warnings;
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_planner::plan::Table;

const OPTION_PREFIX: &str = "scan.watermark.";

/// A table's watermark options. Unset options fall back to the session configuration.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct WatermarkOptions {
    /// Whether a watermark is emitted after every row that advances it.
    pub(crate) on_event: bool,
    pub(crate) idle_timeout: Option<Duration>,
    /// How far ahead of the clock a row may move the watermark.
    pub(crate) max_future_drift: Option<Duration>,
    pub(crate) alignment: Option<WatermarkAlignment>,
}

/// Whether `key` is a watermark option. The planner handles these, and connectors never see them.
pub(crate) fn is_watermark_option(key: &str) -> bool {
    key.starts_with(OPTION_PREFIX)
}

/// Warns that the watermark options of a table without a watermark have no effect.
pub(crate) fn warn_of_ignored_options(table: &Table, warnings: &Warnings) {
    let ignored = table.options.keys().filter(|key| is_watermark_option(key));
    ignored.for_each(|key| warnings.add_ignored(&table.name(), key));
}

/// Parses the watermark options of a table.
///
/// # Errors
/// When an option is unknown, or its value is invalid.
pub(crate) fn read(table: &Table, warnings: &Warnings) -> Result<WatermarkOptions, SqlError> {
    let mut options = WatermarkOptions::default();
    let mut group = None;
    let mut max_drift = None;
    let mut update_interval = Duration::from_secs(1);
    for (key, value) in &table.options {
        let Some(name) = key.strip_prefix(OPTION_PREFIX) else { continue };
        let invalid = |reason: &str| {
            let message = format!("table `{}`: '{key}' = '{value}': {reason}", table.name());
            SqlError::new(ErrorKind::Configuration, message)
        };
        let duration = || parse_duration(value).map_err(|error| invalid(&error.to_string()));
        match name {
            "emit.strategy" => {
                options.on_event = match value.to_ascii_lowercase().as_str() {
                    "on-event" => true,
                    "on-periodic" => false,
                    _ => return Err(invalid("expected on-event or on-periodic")),
                }
            }
            // A gap of more than one row is ignored, because fewer watermarks would only delay results.
            "emit.on-event.gap" => match value.parse::<u32>() {
                Ok(1) => {}
                Ok(2..) => warnings.add_ignored(&table.name(), key),
                _ => return Err(invalid("expected a number of rows")),
            },
            "idle-timeout" => options.idle_timeout = Some(duration()?).filter(|timeout| !timeout.is_zero()),
            "max-future-drift" => options.max_future_drift = Some(duration()?),
            "alignment.group" => group = Some(value.clone()),
            "alignment.max-drift" => max_drift = Some(duration()?),
            "alignment.update-interval" => update_interval = duration()?,
            _ => {
                return Err(invalid(
                    "unknown option; supported options are emit.strategy, emit.on-event.gap, \
                     idle-timeout, max-future-drift, alignment.group, alignment.max-drift and \
                     alignment.update-interval",
                ));
            }
        }
    }

    options.alignment = match (group, max_drift) {
        (Some(group), Some(max_drift)) => Some(WatermarkAlignment { group, max_drift, update_interval }),
        (None, None) => None,
        _ => {
            let message = format!(
                "table `{}`: '{OPTION_PREFIX}alignment.group' and '{OPTION_PREFIX}alignment.max-drift' must be set \
                 together",
                table.name()
            );
            return Err(SqlError::new(ErrorKind::Configuration, message));
        }
    };
    Ok(options)
}
