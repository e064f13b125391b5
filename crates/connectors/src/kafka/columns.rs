//! Maps a table's columns to the key and the value of a Kafka record.

use streamkeeper_connector_api::table::TableDescriptor;
use streamkeeper_formats::declared::{OptionSpec, choice, text};
use streamkeeper_formats::format::Format;
use streamkeeper_formats::json::JsonOptions;
use streamkeeper_formats::options::Options;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::Field;

pub(super) const OPTIONS: &[OptionSpec] = &[
    text("value.format", "required", "the format of the value; the `kafka` connector also accepts `format`"),
    text("key.format", "no key", "the format of the key"),
    text("key.fields", "none", "the key's columns, separated by `;`; `upsert-kafka` uses the PRIMARY KEY"),
    text(
        "key.fields-prefix",
        "none",
        "prefix of the key columns' names in the table, which the key format does not see",
    ),
    choice(
        "value.fields-include",
        &["ALL", "EXCEPT_KEY"],
        "`EXCEPT_KEY` omits the key columns from the value",
    ),
];

/// The format and columns of a record's key or value.
#[derive(Debug, Clone)]
pub(super) struct RecordPart {
    pub(super) format: Format,
    /// The indices of this part's physical columns.
    pub(super) columns: Vec<usize>,
    /// The same columns, with the names that they have in the record.
    pub(super) fields: Vec<Field>,
}

impl RecordPart {
    /// The primary key as `'key.format' = 'json'` encodes it, so that adding that option moves no key.
    pub(super) fn primary_key_as_json(table: &TableDescriptor) -> Self {
        let fields = table.primary_key.iter().map(|at| table.columns[*at].clone()).collect();
        Self { format: Format::Json(JsonOptions::default()), columns: table.primary_key.clone(), fields }
    }
}

#[derive(Debug, Clone)]
pub(super) struct Columns {
    pub(super) key: Option<RecordPart>,
    pub(super) value: RecordPart,
}

impl Columns {
    /// Creates the columns of an `upsert-kafka` table, whose record key is the primary key.
    pub(super) fn by_primary_key(
        table: &TableDescriptor,
        options: &Options<'_>,
    ) -> Result<Self, ConnectorError> {
        if table.primary_key.is_empty() {
            return Err(ConnectorError::invalid(format!(
                "'upsert-kafka' tables require to define a PRIMARY KEY constraint (table `{}`). The PRIMARY KEY specifies which columns \
                 should be read from or write to the Kafka message key.",
                table.name
            )));
        }
        options.required("key.format")?;
        options.required("value.format")?;

        let prefix = options.get("key.fields-prefix").unwrap_or_default();
        let key = Format::from_options(&options.within("key."))?;
        let value = Format::from_options(&options.within("value."))?;
        if [&key, &value].iter().any(|format| format.is_changelog()) {
            return Err(ConnectorError::invalid(format!(
                "table `{}`: 'upsert-kafka' derives changes from keys, so it does not support \
                 changelog formats",
                table.name
            )));
        }

        let includes_key = includes_key(options)?;
        let unprefixed = |at: &usize| {
            let Field { name, data_type } = &table.columns[*at];
            Field::new(name.strip_prefix(prefix).unwrap_or(name), data_type.clone())
        };
        let fields: Vec<Field> = table.primary_key.iter().map(unprefixed).collect();
        key.check(&fields)?;
        let key = RecordPart { format: key, columns: table.primary_key.clone(), fields };
        Self::with_value(table, value, Some(key), includes_key)
    }

    pub(super) fn from_options(
        table: &TableDescriptor,
        options: &Options<'_>,
    ) -> Result<Self, ConnectorError> {
        let is_set = |name| options.get(name).is_some();
        let value_format = match (is_set("format"), is_set("value.format")) {
            (true, true) => {
                return Err(ConnectorError::invalid(format!(
                    "table `{}`: 'format' and 'value.format' are the same option; set only one of them",
                    table.name
                )));
            }
            (_, true) => Format::from_options(&options.within("value."))?,
            _ => Format::from_options(options)?,
        };

        let prefix = options.get("key.fields-prefix").unwrap_or_default();
        let includes_key = includes_key(options)?;
        let key = match (options.get("key.format"), options.get("key.fields")) {
            (None, None) => None,
            (Some(_), None) => {
                return Err(ConnectorError::invalid(format!(
                    "A key format 'key.format' requires the declaration of one or more of key fields using 'key.fields' (table `{}`).",
                    table.name
                )));
            }
            (None, Some(_)) => {
                return Err(ConnectorError::invalid(format!(
                    "The option 'key.fields' can only be declared if a key format is defined using 'key.format' (table `{}`).",
                    table.name
                )));
            }
            (Some(_), Some(names)) => {
                let names = names.split(';').map(str::trim).filter(|name| !name.is_empty());
                let columns = names.map(|name| {
                    let at = table.columns.iter().position(|column| column.name == name);
                    at.ok_or_else(|| options.invalid("key.fields", name, "a physical column of the table"))
                });
                let columns = columns.collect::<Result<Vec<_>, _>>()?;
                if !prefix.is_empty() && includes_key {
                    return Err(ConnectorError::invalid(format!(
                        "A key prefix is not allowed when option 'value.fields-include' is set to 'ALL'. Set it to 'EXCEPT_KEY' instead to \
                         avoid field overlaps (table `{}`).",
                        table.name
                    )));
                }
                Some((Format::from_options(&options.within("key."))?, columns))
            }
        };
        let key = key.map(|(format, columns)| key_part(table, options, prefix, format, columns));
        let key = key.transpose()?;
        Self::with_value(table, value_format, key, includes_key)
    }

    fn with_value(
        table: &TableDescriptor,
        format: Format,
        key: Option<RecordPart>,
        includes_key: bool,
    ) -> Result<Self, ConnectorError> {
        let is_in_key = |at: &usize| key.as_ref().is_some_and(|key| key.columns.contains(at));
        let columns: Vec<usize> =
            (0..table.columns.len()).filter(|at| includes_key || !is_in_key(at)).collect();
        let fields: Vec<Field> = columns.iter().map(|at| table.columns[*at].clone()).collect();
        format.check(&fields)?;
        Ok(Self { key, value: RecordPart { format, columns, fields } })
    }
}

/// Describes the record key. The names of all key columns must start with `prefix`. The prefix is removed
/// before the names are passed to the format.
fn key_part(
    table: &TableDescriptor,
    options: &Options<'_>,
    prefix: &str,
    format: Format,
    columns: Vec<usize>,
) -> Result<RecordPart, ConnectorError> {
    let fields = columns.iter().map(|at| {
        let Field { name, data_type } = &table.columns[*at];
        let unprefixed = name.strip_prefix(prefix).ok_or_else(|| {
            options.invalid("key.fields-prefix", prefix, &format!("a prefix of the key column `{name}`"))
        })?;
        Ok(Field::new(unprefixed, data_type.clone()))
    });
    let fields = fields.collect::<Result<Vec<_>, ConnectorError>>()?;

    format.check(&fields)?;
    Ok(RecordPart { format, columns, fields })
}

fn includes_key(options: &Options<'_>) -> Result<bool, ConnectorError> {
    match options.get("value.fields-include").unwrap_or("ALL") {
        "ALL" => Ok(true),
        "EXCEPT_KEY" => Ok(false),
        other => Err(options.invalid("value.fields-include", other, "one of ALL, EXCEPT_KEY")),
    }
}
