//! Streamkeeper: a stream processor that speaks Flink SQL, in one binary.
//!
//! This crate is the binary and the facade: [`prelude`] gathers what a program that embeds the engine needs.
//!
//! The Cargo features are `s3`, `connectors`, `sql`, `cluster` and `cli` (the binary), all enabled by
//! default. The DataStream API needs none of them.
//!
//! One job can combine the DataStream API and SQL:
//!
//! ```
//! use serde::{Deserialize, Serialize};
//! use streamkeeper::prelude::*;
//!
//! #[derive(Debug, Clone, Serialize, Deserialize, Record)]
//! struct Word {
//!     word: String,
//!     #[record(rename = "n")]
//!     count: i64,
//! }
//!
//! let env = StreamExecutionEnvironment::new();
//! let env = StreamTableEnvironment::create(&env);
//! let words = env
//!     .from_collection(["to be or", "not to be"].map(String::from))
//!     .flat_map_with(|line, out| line.split(' ').for_each(|word| out.collect(Word { word: word.into(), count: 1 })));
//! env.create_temporary_view("words", words)?;
//! let counts = env.sql::<Changelog<Word>>("SELECT word, SUM(n) AS n FROM words WHERE word <> 'or' GROUP BY word")?;
//! let counts = counts.filter(|change| change.kind.is_add()).map(|change| change.value).collect();
//! env.execute("word count")?;
//! let counts: Vec<_> = counts.take().into_iter().map(|w| (w.word, w.count)).collect();
//! let expected = [("to", 1), ("be", 1), ("not", 1), ("to", 2), ("be", 2)];
//! assert_eq!(counts, expected.map(|(word, n)| (word.to_owned(), n)));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#![warn(missing_docs)]

/// Maps Rust structs to table rows with the [`Record`](derive@record::Record) derive macro. Also provides a
/// row type whose columns are known only at run time.
#[cfg(feature = "connectors")]
pub mod record {
    /// A struct's fields become the columns of a table:
    ///
    /// ```
    /// use chrono::{DateTime, Utc};
    /// use streamkeeper::record::{Decimal, Record};
    ///
    /// #[derive(Record)]
    /// struct Bid {
    ///     #[record(key)]
    ///     auction: i64,
    ///     price: Decimal<10, 2>,
    ///     #[record(rename = "from")]
    ///     bidder: Option<String>,
    ///     #[record(rowtime)]
    ///     at: DateTime<Utc>,
    /// }
    ///
    /// let columns: Vec<String> = Bid::fields().iter().map(|f| format!("{} {}", f.name, f.data_type)).collect();
    /// assert_eq!(
    ///     columns,
    ///     [
    ///         "auction BIGINT NOT NULL",
    ///         "price DECIMAL(10, 2) NOT NULL",
    ///         "from STRING",
    ///         "at TIMESTAMP_LTZ(3) NOT NULL"
    ///     ]
    /// );
    /// ```
    ///
    /// A field type without a SQL equivalent does not compile:
    ///
    /// ```compile_fail,E0277
    /// #[derive(streamkeeper::record::Record)]
    /// struct Counter {
    ///     n: u64, // `u64` cannot be a field of a record
    /// }
    /// ```
    ///
    /// Nor does a nullable key, or an event time that is not a timestamp:
    ///
    /// ```compile_fail,E0277
    /// #[derive(streamkeeper::record::Record)]
    /// struct User {
    ///     #[record(key)]
    ///     id: Option<i64>,
    /// }
    /// ```
    ///
    /// ```compile_fail,E0277
    /// #[derive(streamkeeper::record::Record)]
    /// struct Event {
    ///     #[record(rowtime)]
    ///     at: i64,
    /// }
    /// ```
    pub use streamkeeper_derive::Record;
    pub use streamkeeper_types::record::*;
}

/// The complete typed DataStream API, including what the [`prelude`] omits, such as custom sources and sinks.
pub use streamkeeper_datastream as datastream;

/// Compiles the manual's examples as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/guides/datastream.md")]
#[doc = include_str!("../examples/README.md")]
struct Manual;

pub use streamkeeper_node::{application, interrupt, signals};
#[cfg(feature = "cluster")]
pub use streamkeeper_node::{hosts, live_config, logging, roles};

/// The common imports for writing jobs: the typed DataStream API, its connectors, a SQL session, and the
/// runtime.
///
/// ```no_run
/// use streamkeeper::prelude::*;
///
/// let env = StreamExecutionEnvironment::from_args()?;
/// env.from_source(FileSource::text_lines("README.md"))
///     .flat_map_with(|line, out| line.split_whitespace().for_each(|word| out.collect((word.to_owned(), 1))))
///     .key_by_ref(|(word, _)| word.as_str())
///     .reduce(|(word, a), (_, b)| (word, a + b))
///     .map(|(word, count)| format!("{word} {count}"))
///     .print();
/// env.execute("word count")?;
/// # Ok::<(), Error>(())
/// ```
pub mod prelude {
    pub use crate::application::FromArgs;
    #[cfg(feature = "cluster")]
    pub use crate::live_config::ZooKeeperConfig;
    #[cfg(feature = "connectors")]
    pub use crate::record::{Changelog, Decimal, Record, Row, RowKind};
    #[cfg(feature = "connectors")]
    pub use streamkeeper_connectors::FileSource;
    #[cfg(feature = "connectors")]
    pub use streamkeeper_connectors::kafka::{KafkaSink, KafkaSource};
    #[cfg(feature = "connectors")]
    pub use streamkeeper_connectors::zookeeper::{ZNode, ZooKeeperSource};
    pub use streamkeeper_dataflow::job::{JobConfig, JobHandle, JobStatus};
    pub use streamkeeper_dataflow::{OperatorError, OperatorResult};
    pub use streamkeeper_datastream::chain::Pipeline;
    pub use streamkeeper_datastream::state::{
        AggregatingState, ListState, MapState, ReducingState, StateDescriptor, StateTtlConfig, ValueState,
    };
    pub use streamkeeper_datastream::window::{
        CountTrigger, EventTimeSessionWindows, GlobalWindows, ProcessWindowFunction,
        ProcessingTimeSessionWindows, PurgingTrigger, SlidingEventTimeWindows, SlidingProcessingTimeWindows,
        TimeWindow, TumblingEventTimeWindows, TumblingProcessingTimeWindows, WindowContext, WindowStates,
    };
    pub use streamkeeper_datastream::*;
    #[cfg(feature = "sql")]
    pub use streamkeeper_sql::session::{Session, StatementResult};
    #[cfg(feature = "sql")]
    pub use streamkeeper_table::{StreamTableEnvironment, Table};
}
