//! Translates the `source` and the `sink` of a pipeline file into connector options.

use std::collections::{BTreeMap, BTreeSet};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::pattern::split;
use super::yaml::Section;
use super::{Engine, Environment, Located, Options, Sink, SinkKind, Source};
use crate::error::{Error, Result};

/// The environment variable with the source's password.
pub const SOURCE_PASSWORD_VARIABLE: &str = "STREAMKEEPER_SOURCE_PASSWORD";
/// The environment variable with the target's password.
pub const TARGET_PASSWORD_VARIABLE: &str = "STREAMKEEPER_TARGET_PASSWORD";

const BOOLEANS: [(&str, bool); 2] = [("true", true), ("false", false)];
const URL_ESCAPES: &AsciiSet = &NON_ALPHANUMERIC.remove(b'_').remove(b'-').remove(b'.');

/// The connector options that the expansion sets for each table.
const DERIVED_OPTIONS: [&str; 7] = [
    "connector",
    "database-name",
    "schema-name",
    "table-name",
    "changelog-mode",
    "scan.divergence.mode",
    "scan.snapshot.id",
];

/// A mirror runs for a long time, so its tables are maintained by default.
const ICEBERG_MAINTENANCE: [&str; 3] = [
    "flink-maintenance.rewrite.enabled",
    "flink-maintenance.expire-snapshots.enabled",
    "write.metadata.delete-after-commit.enabled",
];

pub(super) fn source_engine(section: &mut Section) -> Result<Engine> {
    let engine = section.choice("type", &[("mysql", Engine::MySql), ("postgres", Engine::Postgres)])?;
    engine.ok_or_else(|| section.error("the file needs a `source` with a `type`"))
}

pub(super) fn source(
    mut section: Section,
    engine: Engine,
    tables: &Located,
    environment: Environment<'_>,
) -> Result<Source> {
    let mut options = credentials(&mut section, engine, SOURCE_PASSWORD_VARIABLE, environment)?;
    options.insert("hostname".to_owned(), section.required("hostname")?.text);
    options.insert("port".to_owned(), port(&mut section, engine)?.to_string());
    if engine == Engine::Postgres {
        let database = match section.optional("database")? {
            Some(database) => database.text,
            None => database_of(tables)?,
        };
        options.insert("database-name".to_owned(), database);
    }

    for key in DERIVED_OPTIONS {
        section.reject(key, "the pipeline sets it for each table")?;
    }
    section.reject("metadata.list", "a snapshot cannot reproduce the metadata of changes")?;
    section.choice("schema-change.enabled", &[("true", ())])?;
    for key in [
        "include-comments.enabled",
        "table-id.include-database",
        "scan.read-changelog-as-append-only.enabled",
    ] {
        section.choice(key, &[("false", ())])?;
    }
    section.ignore(&["name", "scan.newly-added-table.enabled", "scan.binlog.newly-added-table.enabled"]);
    if engine == Engine::Postgres {
        // The connector advances an idle slot without heartbeats. Only Flink CDC's pipelines have this name.
        section.ignore(&["heartbeat.interval"]);
    }
    let reads_tinyint1_as_boolean =
        section.choice("treat-tinyint1-as-boolean.enabled", &BOOLEANS)? == Some(true);

    let option_lines = pass_on(section.with_prefix("")?, "", &mut options);
    Ok(Source { engine, options, reads_tinyint1_as_boolean, option_lines })
}

/// The one database that a PostgreSQL source's patterns name.
fn database_of(tables: &Located) -> Result<String> {
    let entries = split(&tables.text, ',').into_iter().map(|entry| split(entry, '.'));
    let databases = BTreeSet::from_iter(entries.filter(|parts| parts.len() == 3).map(|parts| parts[0]));
    match Vec::from_iter(databases)[..] {
        [database] if !database.contains(['\\', '*', '[', '|']) => Ok(database.to_owned()),
        _ => {
            Err(Error::invalid("`tables` must name one database, as in DATABASE.SCHEMA.TABLE")
                .at(tables.line))
        }
    }
}

/// Adds options that the connector validates, and returns their lines.
fn pass_on(given: Vec<(String, Located)>, prefix: &str, options: &mut Options) -> BTreeMap<String, usize> {
    let mut lines = BTreeMap::new();
    for (name, value) in given {
        let key = format!("{prefix}{name}");
        lines.extend(value.line.map(|line| (key.clone(), line)));
        options.insert(key, value.text);
    }
    lines
}

fn port(section: &mut Section, engine: Engine) -> Result<u16> {
    let Some(Located { text, line }) = section.optional("port")? else {
        return Ok(if engine == Engine::Postgres { 5432 } else { 3306 });
    };
    text.parse().map_err(|_| Error::invalid("`port` must be a number from 1 to 65535").at(line))
}

fn credentials(
    section: &mut Section,
    engine: Engine,
    variable: &str,
    environment: Environment<'_>,
) -> Result<Options> {
    let username = section.required("username")?.text;
    let client_variable = if engine == Engine::Postgres { "PGPASSWORD" } else { "MYSQL_PWD" };
    let password = match section.optional("password")? {
        Some(password) => password.text,
        None => environment(variable).or_else(|| environment(client_variable)).unwrap_or_default(),
    };
    Ok(Options::from([("username".to_owned(), username), ("password".to_owned(), password)]))
}

impl Engine {
    fn jdbc_url<'a>(
        self,
        host: &str,
        port: &str,
        database: &str,
        parameters: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> String {
        let scheme = if self == Self::Postgres { "postgresql" } else { "mysql" };
        let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
        let mut url = format!("jdbc:{scheme}://{host}:{port}/{}", utf8_percent_encode(database, URL_ESCAPES));
        for (index, (name, value)) in parameters.enumerate() {
            url.push(if index == 0 { '?' } else { '&' });
            url.push_str(&format!("{name}={}", utf8_percent_encode(value, URL_ESCAPES)));
        }
        url
    }

    /// The prefix of the CDC connector's options that are parameters of a JDBC URL.
    pub(super) fn parameter_prefix(self) -> &'static str {
        if self == Self::Postgres { "debezium.database." } else { "jdbc.properties." }
    }
}

impl Source {
    /// The URL of the source's database, with the same TLS settings as its CDC tables.
    pub(crate) fn jdbc_url(&self) -> String {
        let parameters = self.options.iter().filter_map(|(key, value)| match key.as_str() {
            "debezium.database.ssl.mode" => Some(("sslMode", value.as_str())),
            key => Some((key.strip_prefix(self.engine.parameter_prefix())?, value.as_str())),
        });
        self.engine.jdbc_url(self.option("hostname"), self.option("port"), self.namespace(), parameters)
    }
}

pub(super) fn sink(mut section: Section, environment: Environment<'_>) -> Result<Sink> {
    let kinds = [
        ("iceberg", SinkKind::Iceberg),
        ("kafka", SinkKind::Kafka),
        ("paimon", SinkKind::Paimon),
        ("postgres", SinkKind::Database(Engine::Postgres)),
        ("mysql", SinkKind::Database(Engine::MySql)),
    ];
    let kind = section
        .choice("type", &kinds)?
        .ok_or_else(|| section.error("the file needs a `sink` with a `type`"))?;
    section.ignore(&["name"]);
    for key in ["include.schema.changes", "exclude.schema.changes"] {
        section
            .reject(key, "choose a `schema.change.behavior`; `lenient` drops neither columns nor tables")?;
    }

    let mut sink = Sink {
        kind,
        options: Options::new(),
        table_properties: Options::new(),
        topic_prefix: None,
        option_lines: BTreeMap::new(),
    };
    match kind {
        SinkKind::Database(engine) => sink.read_database(&mut section, engine, environment)?,
        SinkKind::Iceberg => sink.read_iceberg(&mut section)?,
        SinkKind::Kafka => sink.read_kafka(&mut section)?,
        SinkKind::Paimon => sink.read_paimon(&mut section)?,
    }
    section.finish()?;
    Ok(sink)
}

impl Sink {
    /// The URL for the tables in `schema`. MySQL needs a current database for temporary tables.
    pub(crate) fn jdbc_url(&self, schema: &str) -> String {
        let mut url = self.options.get("url").cloned().unwrap_or_default();
        if self.kind == SinkKind::Database(Engine::MySql) {
            let path_end = url.find('?').unwrap_or(url.len());
            url.insert_str(path_end, &utf8_percent_encode(schema, URL_ESCAPES).to_string());
            // Instants are stored in `datetime` columns, where only UTC is unambiguous. A later parameter wins.
            let (location, parameters) = url.split_once('?').unwrap_or((&url, ""));
            url = format!("{location}?serverTimezone=UTC&{parameters}").trim_end_matches('&').to_owned();
        }
        url
    }

    fn read_database(
        &mut self,
        section: &mut Section,
        engine: Engine,
        environment: Environment<'_>,
    ) -> Result<()> {
        let host = section.required("hostname")?.text;
        let port = port(section, engine)?.to_string();
        let database =
            if engine == Engine::Postgres { section.required("database")?.text } else { String::new() };
        let parameters = section.with_prefix("jdbc.properties.")?;
        let parameters = parameters.iter().map(|(name, value)| (name.as_str(), value.text.as_str()));

        self.options = credentials(section, engine, TARGET_PASSWORD_VARIABLE, environment)?;
        self.options.insert("url".to_owned(), engine.jdbc_url(&host, &port, &database, parameters));
        self.option_lines = pass_on(section.with_prefix("sink.")?, "sink.", &mut self.options);
        Ok(())
    }

    fn read_iceberg(&mut self, section: &mut Section) -> Result<()> {
        let mut properties = section.with_prefix("catalog.properties.")?;
        if properties.is_empty() {
            return Err(
                section.error("the sink needs `catalog.properties.type`, and the catalog's other properties")
            );
        }
        for (name, _) in properties.iter_mut().filter(|(name, _)| name == "type") {
            "catalog-type".clone_into(name);
        }
        self.option_lines = pass_on(properties, "", &mut self.options);

        self.table_properties.extend(ICEBERG_MAINTENANCE.map(|key| (key.to_owned(), "true".to_owned())));
        if let Some(compacts) = section.choice("sink.compaction.enabled", &BOOLEANS)? {
            self.table_properties.insert(ICEBERG_MAINTENANCE[0].to_owned(), compacts.to_string());
        }
        pass_on(section.with_prefix("table.properties.")?, "", &mut self.table_properties);
        section.reject("partition.key", "set `partition-keys` in a transform")
    }

    fn read_paimon(&mut self, section: &mut Section) -> Result<()> {
        pass_on(section.with_prefix("catalog.properties.")?, "", &mut self.options);
        if self.options.is_empty() {
            return Err(section.error("the sink needs `catalog.properties.warehouse`"));
        }
        self.options.insert("type".to_owned(), "paimon".to_owned());

        pass_on(section.with_prefix("table.properties.")?, "", &mut self.table_properties);
        if let Some(user) = section.optional("commit.user")? {
            self.table_properties.insert("commit.user-prefix".to_owned(), user.text);
        }
        section.reject("partition.key", "set `partition-keys` in a transform")
    }

    fn read_kafka(&mut self, section: &mut Section) -> Result<()> {
        let choices: [(&str, &[&str]); 3] = [
            ("value.format", &["debezium-json", "canal-json"]),
            ("key.format", &["json", "csv"]),
            ("sink.delivery-guarantee", &["exactly-once", "at-least-once"]),
        ];
        for (key, values) in choices {
            let chosen = section.choice(key, &Vec::from_iter(values.iter().map(|value| (*value, *value))))?;
            self.options.insert(key.to_owned(), chosen.unwrap_or(values[0]).to_owned());
        }
        let servers = "properties.bootstrap.servers";
        self.options.insert(servers.to_owned(), section.required(servers)?.text);
        self.option_lines = pass_on(section.with_prefix("properties.")?, "properties.", &mut self.options);

        self.topic_prefix = section.optional("topic.prefix")?.map(|prefix| prefix.text);
        section.choice("partition.strategy", &[("hash-by-key", ())])?;
        section.choice("sink.add-tableId-to-header-enabled", &[("false", ())])?;
        section.reject("topic", "each target table has its own topic, which a `route` can name")
    }
}
