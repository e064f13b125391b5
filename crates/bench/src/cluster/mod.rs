//! `streamkeeper bench cluster`: how fast a cluster is, how late its rows are, and what is felt of it when its processes die.
//!
//! A run starts a cluster of its own (or takes one that runs), puts loads on it case by case, then a steady load while a fault plan happens, and
//! writes a report that stands by itself. What is measured and what is shown are apart:
//!
//! - pure: `plan` (what is to fail), `jobs` (the loads as scripts), `schedule` (when rows are due), `histogram`, `measure`, `consistency` (from
//!   rows to figures), `report` (all figures), `compare` (beside the last run), `sections`, `about`, `numbers`, `charts`, `plot`, `text`, `html`
//! - at the edge: `environment`, `processes`, `rest`, `requests` (a load at ZooKeeper), `sink` (rows as they arrive), `ensemble`
//! - in between: `run` (progress, Ctrl-C), `bench` (cases), `watch` (faults), `command` (options, and what is made of them)

mod about;
mod bench;
mod charts;
mod command;
mod compare;
mod consistency;
mod ensemble;
mod environment;
pub(crate) mod histogram;
mod html;
mod jobs;
mod measure;
mod numbers;
mod plan;
mod plot;
mod processes;
mod report;
mod requests;
mod rest;
mod run;
#[cfg(test)]
mod samples;
mod schedule;
mod sections;
mod sink;
mod text;
mod watch;

pub(crate) use self::command::{ClusterBenchArgs, run};
