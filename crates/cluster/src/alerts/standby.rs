//! Lets a standby JobManager detect that there is no leader, and decide whether it is the standby that
//! reports this.

use std::time::Duration;

use crate::peer::says_that_it_leads;
use crate::peer::tls::RestTls;

/// How long a leader may take to confirm that it leads.
const LEADER_PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Asks a JobManager whether it leads, which needs no authentication. Blocks.
pub(super) fn leads(rest_address: &str, tls: Option<&RestTls>) -> bool {
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else {
        return false;
    };
    let asked = says_that_it_leads(rest_address, tls.cloned());
    runtime
        .block_on(async { tokio::time::timeout(LEADER_PROBE_TIMEOUT, asked).await })
        .ok()
        .flatten()
        .unwrap_or(false)
}

/// Whether `me` is the first candidate apart from the last leader. Only that standby reports a missing
/// leader.
pub(super) fn is_first(candidates: &[String], led: &str, me: &str) -> bool {
    candidates.iter().find(|id| *id != led).is_none_or(|first| first == me)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_standby_reports_a_missing_leader() {
        let all = ["a", "b", "c"].map(str::to_owned);
        let speak =
            |led| ["a", "b", "c"].into_iter().filter(|me| is_first(&all, led, me)).collect::<Vec<_>>();
        assert_eq!((speak("a"), speak("b"), speak("gone")), (vec!["b"], vec!["a"], vec!["a"]));
        assert!(is_first(&[], "a", "b"));
    }
}
