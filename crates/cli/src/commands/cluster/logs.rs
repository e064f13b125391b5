//! `streamkeeper logs`: prints the logs of JobManagers and TaskManagers.
//!
//! Lines from several processes are merged by their timestamps, which come from each process's own clock.

use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};
use streamkeeper_cluster::rest::bodies::cluster::{JobManagerStatus, LogList};
use streamkeeper_diagnostics::{OptIn, warn};

use super::client::Client;
use super::{ClusterTarget, configuration, job_ids};
use crate::Failure;
use crate::output::print;

/// How often new lines are polled.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The estimated size of a line, which determines how many bytes are read for a requested number of lines.
const BYTES_PER_LINE: u64 = 400;

/// Minimum size of the first read of a log.
const MIN_READ_BYTES: u64 = 64 << 10;

/// Maximum number of log bytes that a JobManager returns in one response.
const MAX_READ_BYTES: u64 = 16 << 20;

/// The REST path of the leader's log files.
const LEADER_PATH: &str = "/jobmanager";

/// The arguments of `streamkeeper logs`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  streamkeeper logs                                       # the leading JobManager's log
  streamkeeper logs taskmanager-339ea143 -n 20 --follow   # a TaskManager's log, by ID prefix
  streamkeeper logs 26b91b04                              # one job's lines from all processes
  streamkeeper logs taskmanager --stdout                  # the output of print sinks
  streamkeeper logs --local -m HOST:PORT                  # a standby JobManager's log")]
pub(crate) struct LogsArgs {
    /// A TaskManager ID or `jobmanager` selects the process; a job ID selects that job's lines. A job ID
    /// alone searches all processes. Unique ID prefixes are accepted.
    #[arg(value_name = "TASKMANAGER|JOB", num_args = 0..=2)]
    of: Vec<String>,
    /// Show the last N lines.
    #[arg(short = 'n', long, value_name = "N", default_value_t = 100)]
    lines: usize,
    /// Keep printing new lines.
    #[arg(short, long)]
    follow: bool,
    /// Show the process's standard output instead of its log.
    #[arg(long)]
    stdout: bool,
    /// Show the log of the addressed JobManager, even if it is not the leader.
    #[arg(long)]
    local: bool,
    #[command(flatten)]
    target: ClusterTarget,
}

/// A process whose log is read.
struct LogSource {
    name: String,
    /// The REST path of the process's log files.
    path: String,
    /// The REST path that reads the process's current log file. The read offset is appended to it.
    read_path: String,
    /// The read offset in bytes.
    offset: u64,
    /// The trailing partial line.
    partial_line: Vec<u8>,
}

impl LogSource {
    /// Whether this source follows the leader across failovers.
    fn follows_leader(&self) -> bool {
        self.path == LEADER_PATH
    }
}

/// One log line, with its timestamp and source.
#[derive(Debug, Clone, PartialEq, Eq)]
struct LogLine {
    time: String,
    /// The index of the line's [`LogSource`].
    source: usize,
    text: String,
}

/// Prints the selected logs.
pub(crate) fn logs(args: &LogsArgs) -> Result<(), Failure> {
    let client = Client::new(&args.target, &configuration(&args.target.set)?)?;
    let words = args.of.iter().map(|word| expand_job_prefix(&client, word)).collect::<Result<Vec<_>, _>>()?;
    let (job, process) = split_selectors(&words)?;
    if args.stdout && job.is_some() {
        warn!(
            Chosen(OptIn::Stdout),
            "only lines that contain the job's ID are shown; for the rows of a print sink, use \
             `logs TASKMANAGER --stdout`"
        );
    }

    let mut sources = select_sources(&client, args, process, job.is_some())?;
    let has_multiple_sources = sources.len() > 1;
    let mut lines = Vec::new();
    for (index, source) in sources.iter_mut().enumerate() {
        let new_lines =
            seek_to_tail(&client, source, args, job).and_then(|()| read_new_lines(&client, source, index));
        match new_lines {
            Ok(new_lines) => lines.extend(new_lines),
            // With several processes, only warn about one whose log cannot be read.
            Err(failure) if has_multiple_sources => warn!(NoEffect, "{}: {}", source.name, failure.message),
            Err(failure) => return Err(failure),
        }
    }

    let shown = merge_and_filter(lines, job, args.lines);
    print_lines(&shown, &sources, has_multiple_sources, args.target.json)?;
    if !args.follow {
        return Ok(());
    }

    let follows_leader = !args.local && sources.iter().any(LogSource::follows_leader);
    let mut current_leader = if follows_leader { leader_id(&client) } else { None };
    let mut latest_time = shown.last().map(|line| line.time.clone()).unwrap_or_default();
    loop {
        std::thread::sleep(POLL_INTERVAL);
        let next_leader = if follows_leader { leader_id(&client) } else { None };
        let has_leader_changed = next_leader.is_some() && next_leader != current_leader;

        let mut lines = Vec::new();
        for (index, source) in sources.iter_mut().enumerate() {
            let must_reopen = has_leader_changed && source.follows_leader();
            if source.read_path.is_empty() && !must_reopen {
                continue;
            }
            let opened = if must_reopen { seek_to_tail(&client, source, args, job) } else { Ok(()) };
            match opened.and_then(|()| read_new_lines(&client, source, index)) {
                // Skip the lines that the new leader logged before the failover.
                Ok(new_lines) => {
                    lines.extend(new_lines.into_iter().filter(|line| !must_reopen || line.time > latest_time))
                }
                // Only warn, because the process may be reachable again at the next poll.
                Err(failure) => warn!(Retry, "{}: {}", source.name, failure.message),
            }
        }
        if has_leader_changed {
            current_leader = next_leader;
        }

        let shown = merge_and_filter(lines, job, usize::MAX);
        print_lines(&shown, &sources, has_multiple_sources, args.target.json)?;
        if let Some(line) = shown.last().filter(|line| line.time > latest_time) {
            latest_time.clone_from(&line.time);
        }
    }
}

/// Returns the id of the leading JobManager. The selector `jobmanager` refers to its log.
fn leader_id(client: &Client) -> Option<String> {
    Some(client.get_as::<JobManagerStatus>("/v1/streamkeeper/leader").ok()?.body.leader?.id)
}

/// Expands a job's name or id prefix, and returns other words unchanged. A matching process takes precedence.
fn expand_job_prefix(client: &Client, word: &str) -> Result<String, Failure> {
    if word == "jobmanager" {
        return Ok(word.to_owned());
    }
    if client.task_manager_ids()?.iter().any(|id| id.starts_with(word)) {
        return Ok(word.to_owned());
    }
    if job_ids::is_id_prefix(word) {
        return client.resolve_job_id(word);
    }
    Ok(client.find_job(word)?.unwrap_or_else(|| word.to_owned()))
}

/// Splits the arguments into a job and a process.
fn split_selectors(words: &[String]) -> Result<(Option<&str>, Option<&str>), Failure> {
    let is_job = |word: &&String| word.len() == 32 && word.bytes().all(|byte| byte.is_ascii_hexdigit());
    let job = words.iter().find(is_job).map(String::as_str);
    let process = words.iter().find(|word| !is_job(word)).map(String::as_str);
    match words.len() - usize::from(job.is_some()) - usize::from(process.is_some()) {
        0 => Ok((job, process)),
        _ => Err(Failure::usage(
            "logs accepts one TaskManager (or `jobmanager`) and one job id of 32 hexadecimal digits, or a job's name",
        )),
    }
}

fn select_sources(
    client: &Client,
    args: &LogsArgs,
    process: Option<&str>,
    has_job_filter: bool,
) -> Result<Vec<LogSource>, Failure> {
    let source = |name: &str, path: String| LogSource {
        name: name.to_owned(),
        path,
        read_path: String::new(),
        offset: 0,
        partial_line: Vec::new(),
    };
    let jobmanager = || source("jobmanager", LEADER_PATH.into());
    if process == Some("jobmanager") || process.is_none() && !has_job_filter {
        return Ok(vec![jobmanager()]);
    }

    let ids = client.task_manager_ids()?;
    let ids = ids.iter().map(String::as_str);
    let task_manager = |id: &str| source(id, format!("/taskmanagers/{id}"));
    let Some(process) = process else {
        let jobmanagers = if args.local { Vec::new() } else { vec![jobmanager()] };
        return Ok(jobmanagers.into_iter().chain(ids.map(task_manager)).collect());
    };
    let ids: Vec<&str> = ids.filter(|id| id.starts_with(process)).collect();
    match ids.as_slice() {
        [id] => Ok(vec![task_manager(id)]),
        [] => Err(Failure::usage(format!(
            "there is no TaskManager {process}: `streamkeeper logs jobmanager` shows the leader's log"
        ))),
        several => match several.iter().find(|id| **id == process) {
            Some(id) => Ok(vec![task_manager(id)]),
            None => {
                Err(Failure::usage(format!("{process} matches several TaskManagers: {}", several.join(", "))))
            }
        },
    }
}

/// Finds the process's log file, and positions `source` at the start of a line near the end of that file.
fn seek_to_tail(
    client: &Client,
    source: &mut LogSource,
    args: &LogsArgs,
    job: Option<&str>,
) -> Result<(), Failure> {
    let suffix = if args.stdout { ".out" } else { ".log" };
    let local = if args.local { "?local=true" } else { "" };
    let LogList { logs } = client.get_as(&format!("{}/logs{local}", source.path))?.body;
    let Some(log_file) = logs.iter().find(|file| file.name.ends_with(suffix)) else {
        let why = format!("{} writes no log file; set env.log.dir to enable one", source.name);
        return Err(Failure::job(why));
    };

    source.partial_line.clear();
    source.read_path = format!("{}/logs/{}", source.path, log_file.name);
    source.read_path.push_str(if args.local { "?local=true&from=" } else { "?from=" });

    let tail_bytes = (args.lines as u64).saturating_mul(BYTES_PER_LINE).clamp(MIN_READ_BYTES, MAX_READ_BYTES);
    // One job's lines may be sparse, so read as much as possible.
    let tail_bytes = if job.is_some() { MAX_READ_BYTES } else { tail_bytes };
    source.offset = log_file.size.saturating_sub(tail_bytes);
    if source.offset > 0 {
        // Skip the partial first line.
        let bytes = client.get_bytes(&format!("{}{}", source.read_path, source.offset))?;
        source.offset += bytes.iter().position(|byte| *byte == b'\n').map_or(0, |end| end as u64 + 1);
    }
    Ok(())
}

/// Reads the complete lines written since the last read.
fn read_new_lines(client: &Client, source: &mut LogSource, index: usize) -> Result<Vec<LogLine>, Failure> {
    let bytes = client.get_bytes(&format!("{}{}", source.read_path, source.offset))?;
    if bytes.is_empty() {
        // Restart at offset 0 if the file is shorter than the read offset, which means that it was rotated.
        let last_byte =
            client.get_bytes(&format!("{}{}", source.read_path, source.offset.saturating_sub(1)))?;
        if last_byte.is_empty() && source.offset > 0 {
            source.offset = 0;
            source.partial_line.clear();
        }
        return Ok(Vec::new());
    }

    source.offset += bytes.len() as u64;
    source.partial_line.extend_from_slice(&bytes);
    let end = source.partial_line.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
    let complete_lines: Vec<u8> = source.partial_line.drain(..end).collect();
    Ok(String::from_utf8_lossy(&complete_lines)
        .lines()
        .map(|text| LogLine { time: parse_timestamp(text), source: index, text: text.to_owned() })
        .collect())
}

/// The timestamp of a text or JSON line, or an empty string if it has none.
fn parse_timestamp(line: &str) -> String {
    let from_json = || Some(serde_json::from_str::<Value>(line).ok()?["timestamp"].as_str()?.to_owned());
    let is_time = |word: &str| word.len() >= 20 && word.as_bytes().get(10) == Some(&b'T');
    match line.split(' ').next() {
        Some(word) if is_time(word) => word.to_owned(),
        _ if line.starts_with('{') => from_json().unwrap_or_default(),
        _ => String::new(),
    }
}

/// Returns the last `max_lines` lines in timestamp order, optionally filtered by job.
fn merge_and_filter(mut lines: Vec<LogLine>, job: Option<&str>, max_lines: usize) -> Vec<LogLine> {
    let mut previous_time = String::new();
    let mut source = usize::MAX;
    for line in &mut lines {
        // A line without a timestamp continues the previous line, so it inherits that timestamp.
        if line.time.is_empty() && line.source == source {
            line.time.clone_from(&previous_time);
        }
        (source, previous_time) = (line.source, line.time.clone());
    }

    lines.retain(|line| job.is_none_or(|job| line.text.contains(job)));
    lines.sort_by(|a, b| a.time.cmp(&b.time));
    // Drop duplicates, because a JobManager and a TaskManager in one process share a log.
    lines.dedup_by(|a, b| a.source != b.source && !a.time.is_empty() && a.text == b.text);
    lines.split_off(lines.len().saturating_sub(max_lines))
}

fn print_lines(
    lines: &[LogLine],
    sources: &[LogSource],
    show_process_name: bool,
    as_json: bool,
) -> Result<(), Failure> {
    for line in lines {
        let name = sources.get(line.source).map_or("", |source| source.name.as_str());
        let text = match (as_json, serde_json::from_str::<Value>(&line.text)) {
            (true, Ok(Value::Object(mut object))) => {
                object.insert("process".into(), name.into());
                Value::Object(object).to_string()
            }
            (true, _) => json!({ "process": name, "timestamp": line.time, "line": line.text }).to_string(),
            (false, _) if show_process_name => format!("[{name}] {}", line.text),
            (false, _) => line.text.clone(),
        };
        print(&format!("{text}\n"))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(source: usize, text: &str) -> LogLine {
        LogLine { time: parse_timestamp(text), source, text: text.to_owned() }
    }

    #[test]
    fn arguments_select_a_job_or_a_process() {
        let job = "26b91b04e029bb63134ba1cb05e9feb0".to_owned();
        let words = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>();
        let split = |list: &[String]| {
            split_selectors(list).ok().map(|(job, process)| (job.is_some(), process.map(str::to_owned)))
        };
        assert_eq!(split(&[]), Some((false, None)));
        assert_eq!(split(std::slice::from_ref(&job)), Some((true, None)));
        assert_eq!(split(&["tm-1".into(), job.clone()]), Some((true, Some("tm-1".into()))));
        assert_eq!(split(&words(&["tm-1", "tm-2"])), None);
    }

    #[test]
    fn lines_of_several_processes_are_merged_by_timestamp() {
        let lines = vec![
            line(0, "2026-11-25T02:47:30.2Z  INFO a: x job=1"),
            line(0, "  continued"),
            line(0, "2026-11-25T02:47:32.1Z  INFO a: z job=1"),
            line(1, "{\"timestamp\":\"2026-11-25T02:47:31.0Z\",\"message\":\"y\",\"job\":\"2\"}"),
        ];
        let texts = |lines: Vec<LogLine>| lines.iter().map(|line| line.text.len()).collect::<Vec<_>>();
        let all = texts(lines.clone());
        assert_eq!(texts(merge_and_filter(lines.clone(), None, 9)), [all[0], all[1], all[3], all[2]]);
        assert_eq!(texts(merge_and_filter(lines.clone(), None, 2)), [all[3], all[2]]);
        assert_eq!(texts(merge_and_filter(lines.clone(), Some("job=1"), 9)), [all[0], all[2]]);
        let twice = [lines[0].clone(), LogLine { source: 1, ..lines[0].clone() }];
        assert_eq!(
            merge_and_filter(twice.to_vec(), None, 9).len(),
            1,
            "a log shared by two roles should be printed once"
        );
    }
}
