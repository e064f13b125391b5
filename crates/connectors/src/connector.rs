//! What a connector is, and the list of all of them.
//!
//! To add one, write a [`Connector`] and put it into [`BUILT_IN`]; a program of one's own [registers](register) it instead. Whoever asks
//! what a table can do ([`table`](crate::table)) asks this list.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};

use arrow::array::RecordBatch;
use streamkeeper_dataflow::config::secret::declare;
use streamkeeper_dataflow::operator::OperatorFactory;
use streamkeeper_dataflow::sink::Sink;

use crate::declared::{Declared, Kind};
use crate::error::ConnectorError;
use crate::formats::{FORMATS, NamedFormat, is_change_log};
use crate::lookup::LookupSource;
use crate::options::Options;
use crate::schema::DataType;
use crate::table::{ChangelogSupport, ScanRequest, ScanTable, SinkRequest, TableDescriptor};
use crate::{
    blackhole, datagen, elasticsearch, faker, filesystem, iceberg, jdbc, kafka, mysql_cdc, postgres_cdc,
    print, zookeeper,
};

/// The `WITH` clause of a table.
pub type Given = BTreeMap<String, String>;

/// Makes something of a table's definition and what is wanted of it, and takes all options that are given.
pub type Create<R, T> = fn(&TableDescriptor, &R, &Options<'_>) -> Result<T, ConnectorError>;

/// What is behind the option `'connector'` of a table.
#[derive(Clone, Copy)]
pub struct Connector {
    /// The option's value.
    pub name: &'static str,
    /// What may stand beside it in the `WITH` clause, but for the options of formats.
    pub options: &'static [&'static [Declared]],
    /// `None`: nothing can be read. Refuses the options that it does not know, by [`Options::finish`].
    pub source: Option<Create<ScanRequest, ScanTable>>,
    /// How rows are looked up.
    pub lookup: Lookup,
    /// `None`: nothing can be written.
    pub sink: Option<SinkConnector>,
    /// `None`: there are no `METADATA` columns.
    pub metadata: Option<MetadataKeys>,
    /// Whether what is read is updated and deleted: its batches have a row-kind column at their end.
    pub gives_changes: fn(&Given) -> bool,
    /// Whether of what is read only the newest row of each primary key is told, and which keys are gone.
    pub gives_upserts: fn(&Given) -> bool,
    /// Whether its sink has a use for the old rows of updates.
    pub needs_update_before: bool,
}

/// How rows are looked up in a connector's tables.
#[derive(Clone, Copy)]
pub enum Lookup {
    /// They are not.
    No,
    /// By following what changes.
    Follows(Create<ScanRequest, Arc<dyn LookupSource>>),
    /// By reading the whole table anew, which [`Connector::source`] can do in the end, every so often.
    Reads,
}

/// How a connector is written to.
#[derive(Clone, Copy)]
pub struct SinkConnector {
    /// Makes the sink, and describes it for a person: connector and where it writes to.
    pub create: Create<SinkRequest, (Arc<dyn Sink<RecordBatch>>, String)>,
    /// Makes what writes the rows, in all subtasks, where one has to commit for all of them. Then the sink has one subtask, and gets what these
    /// emit in the place of rows.
    pub writers: Option<Create<SinkRequest, OperatorFactory<RecordBatch, RecordBatch>>>,
    /// Which changes it takes.
    pub accepts: fn(&TableDescriptor) -> ChangelogSupport,
    /// What a person should know before a new job writes: that there are rows already.
    pub earlier_output: fn(&TableDescriptor) -> Option<String>,
    /// By which physical columns rows must meet in a subtask, for their order to count; of none: all in one. `None`: they need not.
    pub keys: fn(&TableDescriptor) -> Option<Vec<usize>>,
    /// Whether it can replace what is there ([`SinkRequest::overwrites`]).
    pub overwrites: bool,
}

/// What can be asked of a row beside what is in it.
#[derive(Clone, Copy)]
pub struct MetadataKeys {
    /// The keys of `METADATA FROM`, for messages.
    pub keys: &'static str,
    /// The type of each.
    pub type_of: fn(&str) -> Option<DataType>,
    /// Those that can be written.
    pub written: &'static [&'static str],
}

impl Connector {
    /// One that can do nothing yet.
    pub const fn new(name: &'static str) -> Self {
        Self {
            name,
            options: &[],
            source: None,
            lookup: Lookup::No,
            sink: None,
            metadata: None,
            gives_changes: |_| false,
            gives_upserts: |_| false,
            needs_update_before: true,
        }
    }
}

impl SinkConnector {
    /// One that takes all changes, in any order.
    pub const fn new(create: Create<SinkRequest, (Arc<dyn Sink<RecordBatch>>, String)>) -> Self {
        Self {
            create,
            writers: None,
            accepts: |_| ChangelogSupport::All,
            earlier_output: |_| None,
            keys: by_primary_key,
            overwrites: false,
        }
    }
}

/// Changes of a row have to meet where the format writes them as changes.
pub(crate) fn by_primary_key(table: &TableDescriptor) -> Option<Vec<usize>> {
    changes_by_format(&table.options).then(|| table.primary_key.clone())
}

/// For connectors whose rows are updated and deleted if the format is a change log.
pub fn changes_by_format(given: &Given) -> bool {
    given.get("format").or_else(|| given.get("value.format")).is_some_and(|format| is_change_log(format))
}

/// The same for a sink.
pub fn takes_changes_by_format(table: &TableDescriptor) -> ChangelogSupport {
    if changes_by_format(&table.options) { ChangelogSupport::All } else { ChangelogSupport::InsertOnly }
}

/// Those that every program has, by name.
pub(crate) const BUILT_IN: [&Connector; 17] = [
    &blackhole::CONNECTOR,
    &datagen::CONNECTOR,
    &elasticsearch::named("elasticsearch-6"),
    &elasticsearch::named("elasticsearch-7"),
    &elasticsearch::named("elasticsearch-8"),
    &faker::CONNECTOR,
    &filesystem::CONNECTOR,
    &iceberg::CONNECTOR,
    &jdbc::CONNECTOR,
    &kafka::CONNECTOR,
    &mysql_cdc::CONNECTOR,
    &elasticsearch::named("opensearch"),
    &elasticsearch::named("opensearch-2"),
    &postgres_cdc::CONNECTOR,
    &print::CONNECTOR,
    &kafka::UPSERT_CONNECTOR,
    &zookeeper::CONNECTOR,
];

static REGISTERED: RwLock<Vec<&'static Connector>> = RwLock::new(Vec::new());

/// Makes a connector known to this process, before tables are made that name it. On a cluster the program itself has to run.
///
/// # Errors
/// When there is one of that name.
pub fn register(connector: &'static Connector) -> Result<(), ConnectorError> {
    let mut registered = REGISTERED.write().unwrap_or_else(PoisonError::into_inner);
    if BUILT_IN.iter().chain(registered.iter()).any(|known| known.name == connector.name) {
        return Err(ConnectorError::invalid(format!("there is a connector '{}' already", connector.name)));
    }
    let options = connector.options.iter().copied().flatten();
    options.filter(|option| option.kind == Kind::Secret).for_each(|option| declare(option.name));
    registered.push(connector);
    Ok(())
}

fn all() -> impl Iterator<Item = &'static Connector> {
    let registered = REGISTERED.read().unwrap_or_else(PoisonError::into_inner).clone();
    BUILT_IN.into_iter().chain(registered)
}

/// What may stand in the `WITH` clause of a table: the options of the connector of that name, and of all formats; of no name, those of all.
pub fn options(connector: Option<&str>) -> Vec<(String, Kind)> {
    let connectors = all().filter(|known| connector.is_none_or(|name| known.name == name));
    let own = connectors
        .flat_map(|known| known.options.iter().copied().flatten().map(|o| (o.name.to_owned(), o.kind)));
    let of_formats = FORMATS.iter().flat_map(|format| {
        format.options.iter().copied().flatten().map(|o| (format!("{}.{}", format.name, o.name), o.kind))
    });
    own.chain(of_formats).collect()
}

/// The names of all connectors and of all formats.
pub fn all_names() -> (Vec<&'static str>, Vec<&'static str>) {
    (all().map(|connector| connector.name).collect(), FORMATS.iter().map(|format| format.name).collect())
}

/// A connector or a format, for people who write tables.
#[derive(Debug, Clone)]
pub struct Described {
    /// Its name in a `WITH` clause.
    pub name: &'static str,
    /// What can be done with its tables: `scan`, `lookup`, `sink`; of a format nothing.
    pub can: Vec<&'static str>,
    /// What may stand beside it, but for options that change nothing. Those of a format have its name and a dot before theirs.
    pub options: Vec<&'static Declared>,
}

/// All connectors, and all formats.
pub fn describe() -> (Vec<Described>, Vec<Described>) {
    let known = |lists: &'static [&'static [Declared]]| {
        lists.iter().copied().flatten().filter(|option| option.has_effect()).collect()
    };
    let connector = |connector: &'static Connector| {
        let can = [
            ("scan", connector.source.is_some()),
            ("lookup", !matches!(connector.lookup, Lookup::No)),
            ("sink", connector.sink.is_some()),
        ];
        let can = can.into_iter().filter(|(_, can)| *can).map(|(what, _)| what).collect();
        Described { name: connector.name, can, options: known(connector.options) }
    };
    let format = |format: &'static NamedFormat| Described {
        name: format.name,
        can: Vec::new(),
        options: known(format.options),
    };
    (all().map(connector).collect(), FORMATS.iter().map(format).collect())
}

/// The connector of that name.
pub(crate) fn find(name: &str) -> Option<&'static Connector> {
    all().find(|connector| connector.name == name)
}

/// The names of those that can do something, for messages.
pub(crate) fn names(can: fn(&Connector) -> bool, shown: fn(&str) -> String) -> String {
    let names: Vec<String> =
        all().filter(|connector| can(connector)).map(|connector| shown(connector.name)).collect();
    names.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connector_of_ones_own_is_found_and_takes_no_others_name() {
        static MINE: Connector = Connector::new("mine");
        assert!(find("mine").is_none());
        register(&MINE).expect("a new name");
        assert_eq!(find("mine").map(|connector| connector.name), Some("mine"));
        assert!(names(|_| true, str::to_owned).ends_with(", zookeeper, mine"));
        static PRINT: Connector = Connector::new("print");
        for taken in [&MINE, &PRINT] {
            let error = register(taken).expect_err("it is taken").to_string();
            assert_eq!(error, format!("there is a connector '{}' already", taken.name));
        }
    }
}
