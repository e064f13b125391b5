//! Finds the keys that receive a large part of the rows, by sampling.

/// One in this many rows is sampled. A prime does not resonate with the batch size.
const SAMPLE_INTERVAL_ROWS: usize = 251;

/// A sample covers about 64,000 rows.
const SAMPLE_LEN: usize = 256;

#[derive(Default)]
pub(super) struct BusyKeys {
    sample: Vec<u32>,
    rows_to_skip: usize,
}

impl BusyKeys {
    /// Samples the key ids of some rows.
    pub(super) fn record(&mut self, ids: &[u32]) {
        while self.sample.len() < SAMPLE_LEN && self.rows_to_skip < ids.len() {
            self.sample.push(ids[self.rows_to_skip]);
            self.rows_to_skip += SAMPLE_INTERVAL_ROWS;
        }
        self.rows_to_skip = self.rows_to_skip.saturating_sub(ids.len());
    }

    /// Once the sample is complete, returns the ids that it repeats. They may belong to other keys by now.
    pub(super) fn take(&mut self) -> Vec<u32> {
        if self.sample.len() < SAMPLE_LEN {
            return Vec::new();
        }
        let mut sample = std::mem::take(&mut self.sample);
        sample.sort_unstable();
        sample.chunk_by(PartialEq::eq).filter_map(|equal| equal.get(1).copied()).collect()
    }
}
