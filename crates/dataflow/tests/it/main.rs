//! Integration tests that run whole jobs on the dataflow runtime.
mod back_pressure;
mod clocks;
mod conclude;
mod coordinator;
mod exactly_once;
mod hanging;
mod live_config;
mod long_steps;
mod ownership;
mod paused_sources;
mod rescale;
mod restored_splits;
mod savepoints;
mod slow_restore;
mod watermark_interval;
mod workers;
