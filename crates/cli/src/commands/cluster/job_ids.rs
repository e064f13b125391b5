//! Resolves job ids on the command line: a full id, or a unique prefix.

use streamkeeper_dataflow::base::job_id::JobId;

use super::client::Client;
use crate::Failure;

/// Number of digits in a full job id.
const JOB_ID_DIGITS: usize = 32;

/// Maximum number of jobs that are listed when a prefix is ambiguous.
const MAX_LISTED_JOBS: usize = 5;

/// Parses the full id of a new job.
pub(super) fn parse_full_id(text: &str) -> Result<String, String> {
    text.parse::<JobId>().map(|id| id.to_string())
}

/// Parses an existing job's id or id prefix.
pub(crate) fn parse_prefix(text: &str) -> Result<String, String> {
    let is_valid =
        (1..=JOB_ID_DIGITS).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let fail = || {
        format!("`{text}` is not a job id: expected {JOB_ID_DIGITS} hexadecimal digits, or a prefix of them")
    };
    if is_valid { Ok(text.to_ascii_lowercase()) } else { Err(fail()) }
}

impl Client {
    /// Resolves a prefix to a full job id.
    pub(super) fn resolve_job_id(&self, prefix: &str) -> Result<String, Failure> {
        self.find_job(prefix)?.ok_or_else(|| no_match_error(prefix))
    }

    /// Like [`Self::resolve_job_id`], but returns `None` if no job matches.
    pub(super) fn find_job(&self, prefix: &str) -> Result<Option<String>, Failure> {
        // A full id needs no lookup: the actual request reports an unknown job.
        if prefix.len() == JOB_ID_DIGITS {
            return Ok(Some(prefix.to_owned()));
        }
        let overview = self.get("/jobs/overview")?;
        let text = |job: &serde_json::Value, key: &str| job[key].as_str().unwrap_or_default().to_owned();
        let jobs = overview["jobs"].as_array().into_iter().flatten();
        unique_match(prefix, jobs.map(|job| (text(job, "jid"), text(job, "state"), text(job, "name"))))
    }
}

/// The error for a prefix that matches no job.
pub(super) fn no_match_error(prefix: &str) -> Failure {
    Failure::usage(format!("no job id starts with {prefix}: `streamkeeper list` shows the jobs"))
}

/// Selects the job id with this prefix from `(id, state, name)` tuples. Fails if several ids match.
pub(crate) fn unique_match(
    prefix: &str,
    jobs: impl Iterator<Item = (String, String, String)>,
) -> Result<Option<String>, Failure> {
    let mut matching: Vec<_> = jobs.filter(|(id, ..)| id.starts_with(prefix)).collect();
    if matching.len() < 2 {
        return Ok(matching.pop().map(|(id, ..)| id));
    }

    let listing =
        matching.iter().take(MAX_LISTED_JOBS).map(|(id, state, name)| format!("\n  {id}  {state}  {name}"));
    let omitted = matching.len().saturating_sub(MAX_LISTED_JOBS);
    let omitted_note = if omitted > 0 { format!("\n  and {omitted} more") } else { String::new() };
    Err(Failure::usage(format!(
        "{} job ids start with {prefix}; specify more digits:{}{omitted_note}",
        matching.len(),
        listing.collect::<String>()
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_id_prefix_resolves_only_if_unique() {
        let jobs = || {
            let running_job =
                |(id, name): (&str, &str)| (id.to_owned(), "RUNNING".to_owned(), name.to_owned());
            [("26b91b04", "a"), ("26b9ffff", "b"), ("31", "c")].into_iter().map(running_job)
        };
        assert_eq!(unique_match("26b91", jobs()).ok(), Some(Some("26b91b04".into())));
        assert_eq!(unique_match("4", jobs()).ok(), Some(None));
        let several = unique_match("26b9", jobs()).expect_err("prefix should be ambiguous").message;
        assert!(several.contains("26b91b04  RUNNING  a") && several.contains("26b9ffff  RUNNING  b"));
        assert_eq!(parse_prefix("26B9"), Ok("26b9".into()));
        for invalid in ["", "26x", &"a".repeat(33)] {
            assert!(parse_prefix(invalid).is_err(), "{invalid}");
        }
        assert!(parse_full_id("26b9").is_err());
    }
}
