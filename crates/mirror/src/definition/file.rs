//! Parses Flink CDC's pipeline files.
//!
//! Invariant: an option is applied, is known to have no effect, or is rejected by name and line.

use std::time::Duration;

use streamkeeper_dataflow::config::parse_duration;

use super::column_types::TypeOverride;
use super::connections::{End, fill_in};
use super::pattern::TablePattern;
use super::yaml::Section;
use super::{
    ConnectionLookup, Definition, Engine, Environment, Expansion, Located, Options, Route, Rules,
    SchemaChangeBehavior, SinkKind, Transform, endpoints,
};
use crate::error::{Error, Result};

const DEFAULT_CHECK_INTERVAL: Duration = Duration::from_secs(2);
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(100);

const BEHAVIORS: [(&str, SchemaChangeBehavior); 5] = [
    ("lenient", SchemaChangeBehavior::Lenient),
    ("evolve", SchemaChangeBehavior::Evolve),
    ("try_evolve", SchemaChangeBehavior::TryEvolve),
    ("ignore", SchemaChangeBehavior::Ignore),
    ("exception", SchemaChangeBehavior::Exception),
];

impl Definition {
    /// Parses a pipeline file. `environment` looks up passwords and `${NAME}` values.
    ///
    /// # Errors
    /// If the file is invalid, or uses an unsupported feature.
    pub fn from_yaml(text: &str, default_name: &str, environment: Environment<'_>) -> Result<Self> {
        Self::from_template(text, default_name, environment, &|text| Ok(text.to_owned()), &no_connections)
    }

    /// Like [`Self::from_yaml`], but first passes each scalar through `expand`, and finds `connections`.
    ///
    /// # Errors
    /// Also if `expand` fails.
    pub fn from_template(
        text: &str,
        default_name: &str,
        environment: Environment<'_>,
        expand: Expansion<'_>,
        connections: ConnectionLookup<'_>,
    ) -> Result<Self> {
        parse(Section::parse(text, environment, expand)?, default_name, environment, connections)
    }
}

pub(super) fn no_connections(name: &str) -> std::result::Result<Options, String> {
    Err(format!("connection `{name}` does not exist"))
}

pub(super) fn parse(
    mut file: Section,
    default_name: &str,
    environment: Environment<'_>,
    connections: ConnectionLookup<'_>,
) -> Result<Definition> {
    let mut source = file.section("source")?;
    let mut sink = file.section("sink")?;
    let routes = file.sections("route")?;
    let transforms = file.sections("transform")?;
    let column_types = file.section("column-types")?;
    let mut pipeline = file.section("pipeline")?;
    file.finish()?;

    fill_in(&mut source, End::Source, connections)?;
    fill_in(&mut sink, End::Sink, connections)?;
    let engine = endpoints::source_engine(&mut source)?;
    let tables = source.required("tables")?;
    let excluded_tables = source.optional("tables.exclude")?;
    let sink = endpoints::sink(sink, environment)?;
    let rules = Rules {
        tables: pattern(tables.clone(), engine)?,
        excluded_tables: excluded_tables.map(|text| pattern(text, engine)).transpose()?,
        routes: routes.into_iter().map(|rule| route(rule, engine, sink.kind)).collect::<Result<_>>()?,
        transforms: transforms
            .into_iter()
            .map(|rule| transform(rule, engine, sink.kind))
            .collect::<Result<_>>()?,
        behavior: pipeline
            .choice("schema.change.behavior", &BEHAVIORS)?
            .unwrap_or(SchemaChangeBehavior::Lenient),
        column_types: type_overrides(column_types)?,
        dead_letters: pipeline.optional("dead-letters")?.map(|location| location.text),
    };

    let source = endpoints::source(source, engine, &tables, environment)?;
    if !source.takes_snapshot() && rules.behavior != SchemaChangeBehavior::Exception {
        let message = format!(
            "`scan.startup.mode: {}` takes no snapshots, which following schema changes needs: use `initial`, or \
             set `schema.change.behavior: exception`",
            source.option("scan.startup.mode")
        );
        return Err(Error::invalid(message).at(source.option_lines.get("scan.startup.mode").copied()));
    }

    let name = pipeline.optional("name")?.map_or_else(|| default_name.to_owned(), |name| name.text);
    let check_interval = match pipeline.optional("schema.check.interval")? {
        Some(Located { text, line }) => {
            parse_duration(&text).map_err(|reason| Error::invalid(reason).at(line))?
        }
        None => DEFAULT_CHECK_INTERVAL,
    };
    let check_interval = check_interval.max(MIN_CHECK_INTERVAL);
    Ok(Definition { name, settings: settings(pipeline)?, check_interval, source, sink, rules })
}

fn type_overrides(mut section: Section) -> Result<Vec<TypeOverride>> {
    let mut entries = section.with_prefix("")?;
    entries.sort_by_key(|(_, sql_type)| sql_type.line);
    entries.iter().map(|(path, Located { text, line })| TypeOverride::parse(path, text, *line)).collect()
}

fn settings(mut pipeline: Section) -> Result<Options> {
    let mut settings = Options::new();
    let mut config = streamkeeper_sql::config::new();
    for (option, key) in
        [("parallelism", "parallelism.default"), ("local-time-zone", "table.local-time-zone")]
    {
        if let Some(Located { text, line }) = pipeline.optional(option)? {
            config.set(key, &text).map_err(|reason| Error::invalid(reason).at(line))?;
            settings.insert(key.to_owned(), text);
        }
    }

    pipeline.choice("execution.runtime-mode", &[("STREAMING", ())])?;
    pipeline.choice("route-mode", &[("ALL_MATCH", ())])?;
    pipeline.ignore(&[
        "description",
        "schema.operator.uid",
        "operator.uid.prefix",
        "schema-operator.rpc-timeout",
    ]);
    for key in ["user-defined-function", "model"] {
        pipeline
            .reject(key, "use built-in functions, or edit the SQL of `streamkeeper mirror --print-sql`")?;
    }
    pipeline.finish()?;
    Ok(settings)
}

fn pattern(Located { text, line }: Located, engine: Engine) -> Result<TablePattern> {
    let pattern = TablePattern::try_from(text).map_err(|error| error.at(line))?;
    if engine == Engine::MySql && pattern.has_namespace() {
        let message =
            format!("`{pattern}` has three parts: expected DATABASE.TABLE, with `\\.` for any character");
        return Err(Error::invalid(message).at(line));
    }
    Ok(pattern)
}

fn route(mut rule: Section, engine: Engine, sink: SinkKind) -> Result<Route> {
    let source = pattern(rule.required("source-table")?, engine)?;
    let Located { text, line } = rule.required("sink-table")?;
    let replace_symbol = rule.optional("replace-symbol")?.map(|symbol| symbol.text);
    rule.ignore(&["description"]);
    rule.finish()?;

    let has_group = text.split('$').skip(1).any(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
    if has_group && replace_symbol.is_none() {
        let message =
            "capturing groups in `sink-table` are not supported: use `replace-symbol`, or several routes";
        return Err(Error::invalid(message).at(line));
    }
    let (schema, table) = text.rsplit_once('.').unwrap_or(("", &text));
    if table.is_empty() || (sink != SinkKind::Kafka && (schema.is_empty() || schema.contains('.'))) {
        let message = format!("`sink-table: {text}` must be DATABASE.TABLE, or SCHEMA.TABLE for PostgreSQL");
        return Err(Error::invalid(message).at(line));
    }
    Ok(Route { source, sink_schema: schema.to_owned(), sink_table: table.to_owned(), replace_symbol })
}

fn transform(mut rule: Section, engine: Engine, sink: SinkKind) -> Result<Transform> {
    if !matches!(sink, SinkKind::Iceberg | SinkKind::Paimon) {
        for key in ["partition-keys", "table-options"] {
            rule.reject(key, "it applies only to Iceberg and Paimon; create the target yourself")?;
        }
    }

    let mut table_properties = Options::new();
    if let Some(Located { text, line }) = rule.optional("table-options")? {
        for property in text.split(',') {
            let Some((key, value)) = property.split_once('=') else {
                return Err(Error::invalid("`table-options` must be KEY=VALUE,KEY=VALUE").at(line));
            };
            table_properties.insert(key.trim().to_owned(), value.trim().to_owned());
        }
    }

    let transform = Transform {
        source: pattern(rule.required("source-table")?, engine)?,
        projection: rule.optional("projection")?,
        filter: rule.optional("filter")?,
        primary_keys: rule.optional("primary-keys")?,
        partition_keys: rule.optional("partition-keys")?,
        table_properties,
    };
    rule.ignore(&["description"]);
    rule.finish()?;
    Ok(transform)
}
