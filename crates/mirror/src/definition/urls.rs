//! Defines a pipeline by a source URL and a target, as the equivalent pipeline file would.
//!
//! Invariant: no error quotes a URL, which may contain a password by mistake.

use percent_encoding::percent_decode_str;
use streamkeeper_diagnostics::secret::is_secret;

use super::endpoints::{SOURCE_PASSWORD_VARIABLE, TARGET_PASSWORD_VARIABLE};
use super::pattern::{ANY_NAME, TablePattern, escape, split};
use super::yaml::Section;
use super::{Definition, Engine, Environment, Route, file};
use crate::error::{Error, Result};

/// The arguments of `streamkeeper mirror SOURCE-URL TARGET`.
pub struct UrlPipeline<'a> {
    /// A `postgres://` or `mysql://` URL.
    pub source: &'a str,
    /// Such a URL, a `kafka://` URL, or the location of an Iceberg warehouse.
    pub target: &'a str,
    /// The patterns of the tables to copy. They need not name the database or schema.
    pub tables: Option<&'a str>,
    /// The patterns of the tables to omit.
    pub excluded_tables: Option<&'a str>,
    /// A value of `schema.change.behavior`.
    pub behavior: &'a str,
}

struct DatabaseUrl {
    engine: Engine,
    database: String,
    section: Section,
}

fn decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

fn set_parameters(section: &mut Section, prefix: &str, query: &str) -> Result<()> {
    for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
        let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
        if is_secret(name) {
            return Err(Error::invalid(format!(
                "other users of this host can read the URL parameter `{name}`: set {SOURCE_PASSWORD_VARIABLE} or \
                 {TARGET_PASSWORD_VARIABLE} instead, or use a pipeline file"
            )));
        }
        section.set(&format!("{prefix}{name}"), decode(value));
    }
    Ok(())
}

impl DatabaseUrl {
    /// Returns `None` if the URL has another scheme.
    fn parse(url: &str, password_variable: &str, prefix: fn(Engine) -> &'static str) -> Result<Option<Self>> {
        let (engine, kind, rest) = match url.trim_start_matches("jdbc:").split_once("://") {
            Some(("postgres" | "postgresql", rest)) => (Engine::Postgres, "postgres", rest),
            Some(("mysql" | "mariadb", rest)) => (Engine::MySql, "mysql", rest),
            _ => return Ok(None),
        };
        let malformed =
            || Error::invalid(format!("expected a URL of the form {kind}://USER@HOST:PORT/DATABASE"));
        let (user, rest) = rest.rsplit_once('@').ok_or_else(malformed)?;
        if user.contains([':', '?']) {
            return Err(Error::invalid(format!(
                "other users of this host can read a password in a URL: remove it, and set {password_variable}"
            )));
        }
        let (location, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (server, database) = location.split_once('/').unwrap_or((location, ""));
        let (host, port) =
            server.rsplit_once(':').filter(|(_, port)| !port.contains(']')).unwrap_or((server, ""));
        if user.is_empty() || host.is_empty() || database.is_empty() {
            return Err(malformed());
        }

        let mut section = Section::default();
        section.set("type", kind);
        section.set("hostname", host.trim_matches(['[', ']']));
        section.set("port", port);
        section.set("username", decode(user));
        if engine == Engine::Postgres {
            section.set("database", decode(database));
        }
        set_parameters(&mut section, prefix(engine), query)?;
        Ok(Some(Self { engine, database: decode(database), section }))
    }

    /// Adds the schema or database to the patterns that have only a table name.
    fn qualify(&self, patterns: &str) -> String {
        let schema =
            if self.engine == Engine::Postgres { ANY_NAME.to_owned() } else { escape(&self.database) };
        let qualify = |entry: &str| {
            if split(entry, '.').len() == 1 { format!("{schema}.{entry}") } else { entry.to_owned() }
        };
        Vec::from_iter(split(patterns, ',').into_iter().map(qualify)).join(", ")
    }
}

impl UrlPipeline<'_> {
    /// Builds the definition. `environment` looks up the passwords.
    ///
    /// # Errors
    /// If an argument is invalid, or contains a password.
    pub fn to_definition(&self, environment: Environment<'_>) -> Result<Definition> {
        let Some(mut source) =
            DatabaseUrl::parse(self.source, SOURCE_PASSWORD_VARIABLE, Engine::parameter_prefix)?
        else {
            return Err(Error::invalid(
                "the source must be postgres://USER@HOST:PORT/DATABASE, or the same with mysql://",
            ));
        };
        source.section.set("tables", source.qualify(self.tables.unwrap_or(ANY_NAME)));
        if let Some(patterns) = self.excluded_tables {
            source.section.set("tables.exclude", source.qualify(patterns));
        }

        let target = DatabaseUrl::parse(self.target, TARGET_PASSWORD_VARIABLE, |_| "jdbc.properties.")?;
        let mut routes = Vec::new();
        if let Some(DatabaseUrl { engine: Engine::MySql, database, .. }) = &target {
            // Other schemas get their own databases, so that tables of the same name are not merged.
            let schema = if source.engine == Engine::Postgres { "public" } else { &source.database };
            routes.push(Route {
                source: TablePattern::try_from(format!("{}.{ANY_NAME}", escape(schema)))?,
                sink_schema: database.clone(),
                sink_table: "<>".to_owned(),
                replace_symbol: Some("<>".to_owned()),
            });
        }

        let mut pipeline = Section::default();
        pipeline.set("schema.change.behavior", self.behavior);
        let mut root = Section::default();
        root.set_section("source", source.section);
        root.set_section("sink", target.map_or_else(|| self.other_sink(), |target| Ok(target.section))?);
        root.set_section("pipeline", pipeline);

        let mut definition = file::parse(root, &source.database, environment, &file::no_connections)?;
        definition.rules.routes = routes;
        Ok(definition)
    }

    fn other_sink(&self) -> Result<Section> {
        let mut sink = Section::default();
        if let Some(rest) = self.target.strip_prefix("kafka://") {
            let (servers, query) = rest.split_once('?').unwrap_or((rest, ""));
            sink.set("type", "kafka");
            sink.set("properties.bootstrap.servers", servers.trim_end_matches('/'));
            set_parameters(&mut sink, "", query)?;
        } else {
            sink.set("type", "iceberg");
            sink.set("catalog.properties.type", "hadoop");
            sink.set("catalog.properties.warehouse", self.target);
        }
        Ok(sink)
    }
}
