//! Determines which transactions are visible to the snapshot query.
//!
//! A transaction can be in the WAL before it is visible. Its changes must not be undone in rows that do not
//! contain them.

/// The result of `txid_current_snapshot()`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct VisibleTransactions {
    /// Of these and later ones nothing is shown.
    next: u32,
    /// Earlier ones that were not over.
    running: Vec<u32>,
}

impl VisibleTransactions {
    /// `None`: it is not `FIRST:NEXT:RUNNING,…`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split(':').skip(1);
        // The log has the lower half of their numbers.
        let number = |text: &str| text.parse::<u64>().ok().map(|number| number as u32);
        let next = number(parts.next()?)?;
        let running = parts.next()?.split(',').filter(|text| !text.is_empty()).map(number);
        Some(Self { next, running: running.collect::<Option<_>>()? })
    }

    pub(super) fn has(&self, transaction: u32) -> bool {
        // Numbers begin anew behind the last one.
        (transaction.wrapping_sub(self.next) as i32) < 0 && !self.running.contains(&transaction)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_over_is_shown() {
        let shown = VisibleTransactions::parse("10:20:10,14").expect("a snapshot");
        let found: Vec<u32> = (8..22).filter(|number| shown.has(*number)).collect();
        assert_eq!(found, [8, 9, 11, 12, 13, 15, 16, 17, 18, 19]);
        let shown = VisibleTransactions::parse("4294967290:4294967298:").expect("a snapshot");
        assert!(shown.has(u32::MAX) && shown.has(1) && !shown.has(2));
        assert_eq!([VisibleTransactions::parse("1:2"), VisibleTransactions::parse("1:2:x")], [None, None]);
    }
}
