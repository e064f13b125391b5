//! What a connector declares so that an upgrade can compare its tables, and read them again.

use std::path::{Path, PathBuf};

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::source::SourceProgress;
use streamkeeper_diagnostics::secret::is_credential;
use streamkeeper_formats::declared::OptionSpec;
use streamkeeper_formats::file::files::local_path;
use streamkeeper_formats::format::all_formats;
use streamkeeper_formats::options::Options;

use crate::capabilities::ResolvedConnector;
use crate::connector::OptionMap;
use crate::table::TableDescriptor;

/// The operational options of formats, and of all connectors. Tolerating malformed records alters no written row,
/// because such a record has failed the job until then.
const COMMON_OPERATIONAL_OPTIONS: &[&str] = &[
    "username",
    "lookup.*",
    "scan.watermark.*",
    "*.parallelism",
    "*.ignore-parse-errors",
    "*.fail-on-missing-field",
    "*.dead-letter.*",
    "*.compression",
    "*confluent.url",
    "*.schema-registry.url",
    "*.basic-auth.*",
    "*.bearer-auth.*",
    "*.ssl.*",
];

/// Parts of the names of those URL parameters that only concern the connection.
const CONNECTION_PARAMETERS: &[&str] =
    &["user", "password", "ssl", "timeout", "keepalive", "application", "batch", "servertype", "publickey"];

/// Checks a table for discarded rows, given the progress of all sources of the job, which may have other connectors.
pub type GapFinder = fn(&TableDescriptor, &Options<'_>, &[SourceProgress]) -> OperatorResult<Option<String>>;

/// How a source reads all its rows again, beside a job that already reads the table.
#[derive(Debug, Clone, Copy)]
pub struct Rereading {
    /// Whether a new source with these options emits the rows that an earlier one has emitted.
    pub is_possible: fn(&OptionMap) -> bool,
    /// Makes the source independent of the position that the server stores for other readers. The second
    /// argument identifies the new reader.
    pub isolate: fn(&mut OptionMap, &str),
    /// Describes the rows that the external system has discarded, if there are any.
    pub find_gap: GapFinder,
    /// The option with which a running source retains rows that its table has lost, if the table sets one.
    pub archive_option: fn(&OptionMap) -> Option<&'static str>,
    /// Whether a row has the same value for this metadata key when it is read again.
    pub repeats_metadata: fn(&str) -> bool,
    /// Whether the rows of a partition or a directory are emitted in their original order.
    pub preserves_order: bool,
}

impl Rereading {
    /// A source that always starts with the whole table.
    pub const ALWAYS: Self = Self {
        is_possible: |_| true,
        isolate: |_, _| (),
        find_gap: |_, _, _| Ok(None),
        archive_option: |_| None,
        repeats_metadata: |_| true,
        preserves_order: false,
    };
}

impl ResolvedConnector {
    /// The options in one spelling: without defaults and trailing slashes, and with an absolute path. The defaults of
    /// a JAR's connector are unknown, so its options stay as they are.
    pub fn canonical_options(&self, options: &OptionMap, base_dir: &Path) -> OptionMap {
        if self.definition.is_none() {
            return options.clone();
        }

        let canonical_option = |(name, value): (&String, &String)| {
            let mut value = match self.declaration(name).or_else(|| format_declaration(name)) {
                Some(option) => option.canonical_value(value)?,
                None => value.clone(),
            };
            if self.capabilities.reads_files && name == "path" {
                value = absolute_path(&value, base_dir).unwrap_or(value);
            }
            if self.capabilities.target_options.contains(&name.as_str()) {
                value.truncate(value.trim_end_matches('/').len());
            }
            Some((name.clone(), value))
        };
        options.iter().filter_map(canonical_option).collect()
    }

    fn declaration(&self, name: &str) -> Option<&'static OptionSpec> {
        self.definition?.options.iter().copied().flatten().find(|option| option.is(name))
    }

    /// The options that can affect which rows a table has. An unknown option counts as one.
    pub fn row_options(&self, options: &OptionMap) -> OptionMap {
        let mut relevant = options.clone();
        relevant.retain(|name, _| !self.is_operational(name));
        if let Some(url) = self.capabilities.url_option.and_then(|name| relevant.get_mut(name)) {
            *url = without_connection(url);
        }
        relevant
    }

    fn is_operational(&self, name: &str) -> bool {
        // Unlike other client properties, this one selects records.
        if name.ends_with(".isolation.level") {
            return false;
        }

        let mut patterns = COMMON_OPERATIONAL_OPTIONS.iter().chain(self.capabilities.operational_options);
        is_credential(name)
            || patterns.any(|pattern| matches_pattern(name, pattern))
            || self.declaration(name).is_some_and(|option| !option.has_effect())
    }
}

/// Whether a name matches a pattern whose leading or trailing `*` is any text. A plan tests each option of each
/// table many times, so no pattern is compiled.
fn matches_pattern(name: &str, pattern: &str) -> bool {
    let text = pattern.trim_matches('*');
    match (pattern.starts_with('*'), pattern.ends_with('*')) {
        (false, false) => name == text,
        (false, true) => name.starts_with(text),
        (true, false) => name.ends_with(text),
        (true, true) => name.contains(text),
    }
}

/// The declaration of a format's option, such as `value.csv.field-delimiter`.
fn format_declaration(name: &str) -> Option<&'static OptionSpec> {
    let name = name.strip_prefix("key.").or_else(|| name.strip_prefix("value.")).unwrap_or(name);
    let (format, name) = name.split_once('.')?;
    let format = all_formats().find(|known| known.name == format)?;
    format.options.iter().copied().flatten().find(|option| option.is(name))
}

/// Resolves a local path without reading the file system. Returns `None` for a remote or an invalid one.
fn absolute_path(path: &str, base_dir: &Path) -> Option<String> {
    let path = local_path(path, base_dir).ok().filter(|path| !path.to_string_lossy().contains("://"))?;
    let path = std::path::absolute(path).ok()?;
    Some(PathBuf::from_iter(path.components()).display().to_string())
}

/// Whether the table's format assigns values to columns by position instead of by name.
pub fn decodes_by_position(options: &OptionMap) -> bool {
    options
        .iter()
        .any(|(name, value)| name.ends_with("format") && matches!(&**value, "csv" | "tsv" | "avro" | "xlsx"))
}

/// Removes the hosts, credentials and connection parameters from a URL.
fn without_connection(url: &str) -> String {
    let (location, query) = url.split_once('?').unwrap_or((url, ""));
    let Some((scheme, rest)) = location.split_once("://") else { return url.to_owned() };
    let path = rest.split_once('/').map_or("", |(_, path)| path);

    let mut parameters = Vec::from_iter(query.split('&'));
    parameters.retain(|parameter| {
        let name = parameter.split('=').next().unwrap_or_default().to_ascii_lowercase();
        !CONNECTION_PARAMETERS.iter().any(|part| name.contains(part))
    });
    parameters.sort_unstable();
    format!("{scheme}:///{path}?{}", parameters.join("&"))
}
