//! Resolves a job on the command line: its name, its id, or a unique prefix of its id.

use streamkeeper_dataflow::base::error::ConfigError;
use streamkeeper_dataflow::base::job_id::JobId;

use super::client::Client;
use crate::Failure;

/// Number of digits in a full job id.
const JOB_ID_DIGITS: usize = 32;

/// Maximum number of jobs that are listed when a name or prefix is ambiguous.
const MAX_LISTED_JOBS: usize = 5;

/// Parses the full id of a new job.
pub(super) fn parse_full_id(text: &str) -> Result<String, ConfigError> {
    text.parse::<JobId>().map(|id| id.to_string())
}

/// Whether a word can be a job's id, or a prefix of one.
pub(super) fn is_id_prefix(text: &str) -> bool {
    (1..=JOB_ID_DIGITS).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

impl Client {
    /// Resolves a job's name, id or id prefix to its full id.
    pub(crate) fn resolve_job_id(&self, job: &str) -> Result<String, Failure> {
        self.find_job(job)?.ok_or_else(|| no_match_error(job))
    }

    /// Like [`Self::resolve_job_id`], but returns `None` if no job matches.
    pub(crate) fn find_job(&self, job: &str) -> Result<Option<String>, Failure> {
        // A full id needs no lookup: the actual request reports an unknown job.
        if job.len() == JOB_ID_DIGITS && is_id_prefix(job) {
            return Ok(Some(job.to_ascii_lowercase()));
        }
        unique_match(job, self.jobs()?.into_iter().map(|job| (job.jid, job.state.to_string(), job.name)))
    }
}

fn is_terminal_state(state: &str) -> bool {
    matches!(state, "FINISHED" | "FAILED" | "CANCELED")
}

/// The error for a word that matches no job.
pub(super) fn no_match_error(job: &str) -> Failure {
    Failure::usage(format!("no job has the name or id `{job}`: `streamkeeper list` shows the jobs"))
}

/// Selects a job's id from `(id, state, name)` tuples, which are in the order of submission. A name stands for its
/// live job, or else for its latest one, and takes precedence over an id prefix. Fails if several jobs match.
pub(crate) fn unique_match(
    wanted: &str,
    jobs: impl Iterator<Item = (String, String, String)>,
) -> Result<Option<String>, Failure> {
    let (named, mut matching): (Vec<_>, Vec<_>) =
        jobs.partition(|(_, _, name)| name == wanted && !name.is_empty());
    let ambiguity = if let Some((latest, ..)) = named.last().cloned() {
        matching = named.into_iter().filter(|(_, state, _)| !is_terminal_state(state)).collect();
        if matching.is_empty() {
            return Ok(Some(latest));
        }
        format!("jobs have the name {wanted}; specify an id")
    } else {
        let prefix = wanted.to_ascii_lowercase();
        matching.retain(|(id, ..)| !prefix.is_empty() && id.starts_with(&prefix));
        format!("job ids start with {prefix}; specify more digits")
    };
    if matching.len() < 2 {
        return Ok(matching.pop().map(|(id, ..)| id));
    }

    let listing =
        matching.iter().take(MAX_LISTED_JOBS).map(|(id, state, name)| format!("\n  {id}  {state}  {name}"));
    let omitted = matching.len().saturating_sub(MAX_LISTED_JOBS);
    let omitted_note = if omitted > 0 { format!("\n  and {omitted} more") } else { String::new() };
    Err(Failure::usage(format!(
        "{} {ambiguity}:{}{omitted_note}",
        matching.len(),
        listing.collect::<String>()
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(wanted: &str) -> Result<Option<String>, String> {
        let jobs = [
            ("26b91b04", "RUNNING", "twin"),
            ("26b9ffff", "RUNNING", "twin"),
            ("31", "RUNNING", "26"),
            ("32", "FAILED", "26"),
            ("33", "FAILED", "ended"),
            ("34", "CANCELED", "ended"),
        ];
        let jobs =
            jobs.into_iter().map(|(id, state, name)| (id.to_owned(), state.to_owned(), name.to_owned()));
        unique_match(wanted, jobs).map_err(|failure| failure.message)
    }

    #[test]
    fn job_id_prefix_resolves_only_if_unique() {
        assert_eq!(find("26B91"), Ok(Some("26b91b04".into())));
        assert_eq!((find("4"), find("")), (Ok(None), Ok(None)));
        let several = find("26b9").expect_err("prefix should be ambiguous");
        assert!(several.contains("26b91b04  RUNNING  twin") && several.contains("26b9ffff  RUNNING  twin"));
        assert!(parse_full_id("26b9").is_err());
    }

    #[test]
    fn name_resolves_to_its_live_job_or_else_to_its_latest() {
        assert_eq!(find("26"), Ok(Some("31".into())));
        assert_eq!(find("ended"), Ok(Some("34".into())));
        assert!(find("twin").expect_err("name should be ambiguous").contains("2 jobs have the name twin"));
    }
}
