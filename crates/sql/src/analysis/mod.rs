//! Derives properties of logical plans, for the optimizer and the physical planner. Nothing here changes a plan.
//!
//! | module | property |
//! |---|---|
//! | [`tables`], [`table_keys`] | what a plan reads, and whether that is bounded |
//! | [`delivery`], [`mirrors`] | how a sink applies changes, and whether a resnapshot replaces its contents |
//! | [`readers`] | which tables share the reader of a database, and its replication slot |
//! | [`subscriptions`] | whether a materialized table follows the cluster's shared readers |
//! | [`needs`], [`demand`] | how much of a node's changelog its consumers need |
//! | [`event_time`], [`watermark_column`] | how watermarks are used |
//! | [`clock_windows`] | which clock closes a processing-time window |
//! | [`arrival_order`] | whether a result depends on the order of its input |
//! | [`pushdown`], [`rank_limit`] | the rows and fields that a producer may skip |
//! | [`copied_columns`], [`source_rows`] | the source columns and rows that an operator copies |
//! | [`copies`] | the columns of a copy that a second reader would reproduce |
//! | [`repeated_events`] | the change events that must be deduplicated |
//! | [`over`] | how a stream evaluates an OVER window |
//! | [`star_ttl`], [`copy_ttl`] | the state that must not expire |
//! | [`legacy`] | how a job of an older plan version converts database values |
//! | [`usage`] | all properties that a node derives from its consumers |

mod arrival_order;
pub(crate) mod clock_windows;
pub(crate) mod copied_columns;
pub(crate) mod copies;
pub(crate) mod copy_ttl;
pub(crate) mod delivery;
pub(crate) mod demand;
pub mod event_time;
pub(crate) mod legacy;
pub(crate) mod mirrors;
pub(crate) mod needs;
pub(crate) mod over;
pub mod pushdown;
pub(crate) mod rank_limit;
pub(crate) mod readers;
pub(crate) mod renames;
pub(crate) mod repeated_events;
pub(crate) mod source_rows;
pub(crate) mod star_ttl;
pub(crate) mod subscriptions;
pub(crate) mod table_indexes;
pub(crate) mod table_keys;
pub(crate) mod tables;
pub(crate) mod usage;
pub(crate) mod watermark_column;
pub(crate) mod watermark_options;
