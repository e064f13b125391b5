//! Provides the optimizer with the statistics and samples of connectors.

use std::path::PathBuf;

use arrow::array::RecordBatch;
use streamkeeper_connector_api::statistics::TableStatistics;
use streamkeeper_connectors::table::{sample, statistics};
use streamkeeper_sql_planner::optimizer::StatisticsSource;
use streamkeeper_sql_planner::plan::Table;

use super::Purpose;
use crate::analysis::tables::descriptor;

pub(super) struct ConnectorStatistics {
    pub(super) base_dir: PathBuf,
    pub(super) purpose: Purpose,
}

impl StatisticsSource for ConnectorStatistics {
    fn statistics(&self, table: &Table) -> Option<TableStatistics> {
        let is_built_in = table.jar.is_none() && table.stream.is_none() && !table.is_materialized();
        if !is_built_in || matches!(self.purpose, Purpose::Embedded | Purpose::Inspection) {
            return None;
        }
        statistics(&descriptor(table, &self.base_dir))
    }

    fn sample(&self, table: &Table, columns: &[usize]) -> Option<RecordBatch> {
        sample(&descriptor(table, &self.base_dir), columns)
    }
}
