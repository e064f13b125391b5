//! The `faker` source, which generates realistic fake rows. It takes the options and expressions of
//! flink-faker.
//!
//! It reuses the `datagen` source with different value generators.
//!
//! - `expression`: compiles `#{Name.firstName}` into a `text` template, which produces a value from a random
//!   number; `words.txt`: the word lists

mod expression;
mod text;

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use arrow::array::{RecordBatch, RecordBatchOptions};
use streamkeeper_connector_api::capabilities::Capabilities;
use streamkeeper_connector_api::connector::{Connector, Lookup, SourceConnector};
use streamkeeper_connector_api::lookup::{Cache, KeyLookupTable, LookupSource, LookupTable};
use streamkeeper_connector_api::table::{ScanRequest, ScanTable, TableDescriptor};
use streamkeeper_dataflow::api::fencing::Fencing;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::base::time::{Clock, SystemClock, Timestamp};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::codec::shorten;
use streamkeeper_formats::column::Column;
use streamkeeper_formats::declared::{OptionSpec, ignored, only, text};
use streamkeeper_formats::options::Options;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::{DataType, Field, TypeKind, to_arrow_schema};
use streamkeeper_types::text::number::parse_i64;
use streamkeeper_types::text::time::{self, TimestampFormat};

use self::text::{Random, TextTemplate};
use crate::column_types::is_supported;
use crate::datagen::{DataGenSource, MAX_BYTES, ValueGenerator};

pub(crate) const CONNECTOR: Connector = Connector {
    options: &[OPTIONS],
    source: Some(SourceConnector::new(Fencing::Unneeded, table_source)),
    lookup: Lookup::Follows(table_lookup),
    ..Connector::new("faker")
};

pub(crate) const CAPABILITIES: Capabilities = {
    let mut capabilities = Capabilities::new();
    capabilities.uses_time_zone = |_| false;
    capabilities.operational_options = &["rows-per-second"];
    capabilities.is_remote = false;
    capabilities
};

const OPTIONS: &[OptionSpec] = &[
    text(
        "fields.#.expression",
        "required",
        "`#` is the column's name, optionally followed by `.field` for a row, or `.key` and `.value` \
         for a map",
    ),
    text("fields.#.null-rate", "0", "fraction of NULLs, from 0 to 1"),
    text("fields.#.length", "1", "how many elements an array, a map or a multiset has"),
    text("rows-per-second", "10000", "total over all subtasks"),
    text("number-of-rows", "unbounded", ""),
    text("seed", "random", "the same seed generates the same rows, except for times; not in flink-faker"),
    only("changelog.mode", "append"),
    ignored("fields.*"),
];

/// Maximum number of elements in an array, map or multiset.
const MAX_ITEMS: usize = 1 << 10;

/// The value generator of a column.
#[derive(Clone)]
struct Faker {
    field: Field,
    null_rate: f64,
    length: usize,
    /// The templates: one for a scalar or element, two for a map's key and value, or one per row field.
    templates: Vec<Arc<TextTemplate>>,
    scratch: Vec<u8>,
}

fn table_source(
    table: &TableDescriptor,
    request: &ScanRequest,
    options: &Options<'_>,
) -> Result<ScanTable, ConnectorError> {
    let rows = options.number::<i64>("number-of-rows")?.and_then(|rows| u64::try_from(rows).ok());
    let source = DataGenSource::new(
        &table.columns,
        column_fakers(table, options)?,
        &request.projection,
        rows,
        options,
    )?;
    options.finish()?;
    Ok(ScanTable { source: Arc::new(source), description: "faker".into() })
}

fn table_lookup(
    table: &TableDescriptor,
    request: &ScanRequest,
    options: &Options<'_>,
) -> Result<Arc<dyn LookupSource>, ConnectorError> {
    let fakers = column_fakers(table, options)?;
    let seed = options.number("seed")?;
    options.finish()?;
    Ok(Arc::new(FakerLookupSource {
        fakers: request.projection.iter().map(|at| fakers[*at].clone()).collect(),
        seed,
    }))
}

fn column_fakers(table: &TableDescriptor, options: &Options<'_>) -> Result<Vec<Faker>, ConnectorError> {
    let fakers = table.columns.iter().map(|column| Faker::new(&table.name, column, options)).collect();
    // As in flink-faker, options for computed or unknown columns are ignored.
    options.within("fields.").rest();
    fakers
}

impl Faker {
    fn new(table: &str, field: &Field, options: &Options<'_>) -> Result<Self, ConnectorError> {
        let invalid = |reason: String| {
            ConnectorError::invalid(format!("table `{table}`, column `{}`: {reason}", field.name))
        };
        let options = options.within(&format!("fields.{}.", field.name));
        let (parts, is_repeated): (Vec<(String, &DataType)>, bool) = match &field.data_type.kind {
            TypeKind::Array(item) | TypeKind::Multiset(item) => (vec![(String::new(), item)], true),
            TypeKind::Map(key, value) => (vec![("key.".into(), key), ("value.".into(), value)], true),
            TypeKind::Row(fields) => {
                (fields.iter().map(|field| (format!("{}.", field.name), &field.data_type)).collect(), false)
            }
            _ => (vec![(String::new(), &field.data_type)], false),
        };

        let mut templates = Vec::new();
        for (name, data_type) in parts {
            if !is_supported(&data_type.kind) {
                return Err(invalid(format!(
                    "connector 'faker' cannot generate values of type {}",
                    field.data_type
                )));
            }
            templates.push(Arc::new(
                expression::parse(options.required(&format!("{name}expression"))?).map_err(invalid)?,
            ));
        }

        let null_rate = options.number::<f64>("null-rate")?.unwrap_or(0.0);
        if !(0.0..=1.0).contains(&null_rate) {
            return Err(options.invalid("null-rate", &null_rate.to_string(), "from 0 to 1"));
        }
        let length = options.number::<usize>("length")?.unwrap_or(1);
        if !(1..=if is_repeated { MAX_ITEMS } else { 1 }).contains(&length) {
            return Err(options.invalid(
                "length",
                &length.to_string(),
                &format!("from 1 to {MAX_ITEMS} for an array, map or multiset, or 1 for other types"),
            ));
        }

        let faker = Self { field: field.clone(), null_rate, length, templates, scratch: Vec::new() };
        if faker.max_value_bytes() > MAX_BYTES {
            return Err(invalid(format!("a value can take more than {MAX_BYTES} bytes")));
        }
        // Generate one value now, so that an expression of the wrong type fails before the job runs.
        let mut trial = Self { null_rate: 0.0, ..faker.clone() };
        let mut column = Column::new(&field.data_type);
        trial.generate(&mut column, &mut Random::new(0), 0).map_err(invalid)?;
        Ok(faker)
    }

    fn generate(
        &mut self,
        column: &mut Column,
        random: &mut Random,
        now_ms: Timestamp,
    ) -> Result<(), String> {
        if random.unit_interval() < self.null_rate {
            column.push_null();
            return Ok(());
        }

        let Self { templates, scratch, field, length, .. } = self;
        let mut push = |part: usize, column: &mut Column| {
            scratch.clear();
            templates[part].write(random, now_ms, scratch);
            push_parsed(column, scratch).ok_or_else(|| {
                format!(
                    "its expression produces '{}', which is not a valid {}",
                    shorten(scratch),
                    field.data_type
                )
            })
        };
        match &mut *column {
            Column::List { item, .. } => (0..*length).try_for_each(|_| push(0, item))?,
            Column::Row { fields, .. } => {
                fields.iter_mut().enumerate().try_for_each(|(at, field)| push(at, field))?
            }
            Column::Map { key, value, .. } => {
                let first = key.len();
                for _ in 0..*length {
                    push(0, key)?;
                    let duplicate = key.repeated_since(first);
                    key.truncate(key.len() - usize::from(duplicate.is_some()));
                    match (&field.data_type.kind, duplicate, &mut **value) {
                        (TypeKind::Multiset(_), Some(at), Column::Int(counts)) => counts.values[at] += 1,
                        (TypeKind::Multiset(_), None, Column::Int(counts)) => counts.values.push(1),
                        (_, None, value) => push(1, value)?,
                        (_, Some(_), _) => {}
                    }
                }
            }
            column => push(0, column)?,
        }
        column.close_row();
        Ok(())
    }
}

/// Parses and appends a value. Returns `None` if the text is invalid for the column's type.
fn push_parsed(column: &mut Column, text: &[u8]) -> Option<()> {
    let is_pushed = match column {
        Column::Text(column) | Column::Binary(column) => {
            column.push(text);
            true
        }
        Column::Boolean(column) => {
            column.values.push(text.eq_ignore_ascii_case(b"true"));
            true
        }
        Column::Date(_) => column.push_time(text.get(..10)?, TimestampFormat::Sql),
        Column::Time(times) => match parse_i64(text) {
            Some(nanos) => {
                times.values.push((nanos / 1_000_000).rem_euclid(time::DAY_MS) as i32);
                true
            }
            None => column.push_time(text, TimestampFormat::Sql),
        },
        Column::Timestamp { values, per_second, .. } => {
            let (days, nanos) = time::parse_timestamp(text, TimestampFormat::Sql, false)?;
            values.values.push(time::to_epoch(days, nanos, *per_second)?);
            true
        }
        _ => column.push_number(text),
    };
    is_pushed.then_some(())
}

impl ValueGenerator for Faker {
    fn max_value_bytes(&self) -> usize {
        self.templates
            .iter()
            .fold(0usize, |sum, text| sum.saturating_add(text.max_bytes()))
            .saturating_mul(self.length)
    }

    fn append(&mut self, column: &mut Column, random: u64, _row: u64, at: Timestamp) -> OperatorResult<()> {
        let result = self.generate(column, &mut Random::new(random), at);
        result.map_err(|reason| OperatorError::fatal(format!("column `{}`: {reason}", self.field.name)))
    }
}

/// A lookup source that generates a new row for every lookup of any key.
struct FakerLookupSource {
    fakers: Vec<Faker>,
    seed: Option<u64>,
}

struct FakerLookupTable {
    fakers: Vec<Faker>,
    keys: Vec<usize>,
    random: Random,
}

impl LookupSource for FakerLookupSource {
    fn follow(&self, _: &OperatorContext) -> OperatorResult<Box<dyn LookupTable>> {
        Err(OperatorError::fatal(
            "a lookup join on a 'faker' table must use plain columns as keys, not computed expressions",
        ))
    }

    fn ask(&self, keys: &[usize]) -> Option<(Box<dyn KeyLookupTable>, Cache)> {
        let random = Random::new(self.seed.unwrap_or_else(|| RandomState::new().hash_one(0)));
        Some((
            Box::new(FakerLookupTable { fakers: self.fakers.clone(), keys: keys.to_vec(), random }),
            Cache::default(),
        ))
    }
}

impl KeyLookupTable for FakerLookupTable {
    fn rows(&mut self, keys: &RecordBatch) -> OperatorResult<Vec<RecordBatch>> {
        let mut arrays = Vec::new();
        let now_ms = SystemClock.now_ms();
        for (at, faker) in self.fakers.iter_mut().enumerate() {
            if let Some(key) = self.keys.iter().position(|key| *key == at) {
                arrays.push(keys.column(key).clone());
                continue;
            }
            if faker.max_value_bytes().saturating_mul(keys.num_rows()) > i32::MAX as usize {
                return Err(OperatorError::fatal(format!(
                    "column `{}`: its values are too long to be looked up",
                    faker.field.name
                )));
            }
            let mut column = Column::new(&faker.field.data_type);
            (0..keys.num_rows())
                .try_for_each(|_| faker.append(&mut column, self.random.next(), 0, now_ms))?;
            arrays.push(column.finish()?);
        }
        let fields: Vec<Field> = self.fakers.iter().map(|faker| faker.field.clone()).collect();
        let options = RecordBatchOptions::new().with_row_count(Some(keys.num_rows()));
        Ok(vec![RecordBatch::try_new_with_options(to_arrow_schema(&fields), arrays, &options)?])
    }
}
