//! Creates the probes with which the start of a job asks servers about its tables.

use streamkeeper_connectors::probe::create_probe;
use streamkeeper_connectors::table::default_to_quorum;
use streamkeeper_dataflow::snapshot::table_identity::TableProbes;
use streamkeeper_formats::options::TableUsage;

use crate::analysis::tables::{descriptor, tables};
use crate::optimizer::OptimizedJob;

/// The probes of the tables that the job's INSERTs write or scan. A table that is used in both ways is probed as a
/// sink.
pub(crate) fn of_job(job: &OptimizedJob) -> TableProbes {
    let inserts = job.sinks.iter().map(|(sink, _)| sink).filter(|sink| sink.collect.is_none());
    let written = inserts.clone().map(|sink| (&*sink.table, TableUsage::Sink));
    let scanned = inserts.flat_map(|sink| tables(&sink.plan)).map(|table| (table, TableUsage::Scan));

    let mut probes = TableProbes::default();
    for (table, usage) in written.chain(scanned) {
        // A JAR's connector may have the name of a built-in one, but other options.
        if table.jar.is_some() || probes.0.contains_key(&table.name()) {
            continue;
        }
        let mut descriptor = descriptor(table, &job.config.base_dir);
        if let Some(quorum) = &job.config.zookeeper_quorum {
            default_to_quorum(&mut descriptor.options, quorum);
        }
        if let Some(probe) = create_probe(descriptor, usage) {
            probes.0.insert(table.name(), probe);
        }
    }
    probes
}
