//! Decides when a chunk that no job needs may be deleted.
//!
//! A JobManager does not know what was uploaded to an earlier leader, or written by a standby. So a chunk is
//! assumed to wait for its job, unless this JobManager has seen a job use it since it was written.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

/// How long an uploaded chunk waits for the submission of its job.
pub(super) const UPLOAD_TIMEOUT: Duration = Duration::from_secs(600);

/// The minimum age of a used chunk before it is deleted: a standby may have written it for a second job.
const MIN_AGE_FOR_DELETION: Duration = Duration::from_secs(10);

/// When a job or a submission last used each chunk.
#[derive(Default)]
pub(super) struct RecentUses {
    last_use: BTreeMap<String, SystemTime>,
}

impl RecentUses {
    /// Also forgets the uses that are too old to affect [`Self::may_delete`].
    pub(super) fn record<'a>(&mut self, chunks: impl IntoIterator<Item = &'a String>, now: SystemTime) {
        self.last_use.retain(|_, used| now < *used + UPLOAD_TIMEOUT);
        self.last_use.extend(chunks.into_iter().map(|name| (name.clone(), now)));
    }

    pub(super) fn may_delete(&self, chunk: &str, written: SystemTime, now: SystemTime) -> bool {
        let was_used = self.last_use.get(chunk).is_some_and(|used| *used >= written);
        let min_age = if was_used { MIN_AGE_FOR_DELETION } else { UPLOAD_TIMEOUT };
        now.duration_since(written).is_ok_and(|age| age >= min_age)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
    }

    #[test]
    fn a_chunk_waits_for_its_job_after_each_write() {
        let mut uses = RecentUses::default();
        assert!(!uses.may_delete("a", at(0), at(599)));
        assert!(uses.may_delete("a", at(0), at(600)));

        uses.record(&["a".to_owned()], at(5));
        assert!(!uses.may_delete("a", at(0), at(9)));
        assert!(uses.may_delete("a", at(0), at(10)));

        // Another leader has received the chunk again.
        assert!(!uses.may_delete("a", at(6), at(605)));

        uses.record([], at(605));
        assert!(uses.last_use.is_empty());
    }
}
