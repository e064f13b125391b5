//! Sections about the run itself: what it used, what it was on, how it was set, and the last run beside it. Pure.

use super::compare::Comparison;
use super::numbers::{maybe, number};
use super::report::Report;
use super::sections::Section;

pub(super) fn processes(report: &Report) -> Section {
    let mut section = Section::new("Processes");
    if report.processes.is_empty() {
        return section.say("The processes are not ours: their CPU time and memory were not measured.");
    }
    section = section
        .say("CPU is user and system time of all lives of a process, memory the peak of its resident set. “bench” is the load generator itself, on the same machine.")
        .table(&["process", "starts", "wall s", "CPU s", "CPU/wall", "peak MiB"]);
    for process in &report.processes {
        section.row([
            process.name.clone(),
            process.starts.to_string(),
            number(process.wall_s),
            maybe(process.cpu_s),
            maybe(process.cpu_s.map(|cpu| cpu / process.wall_s.max(0.01))),
            maybe(process.peak_mib),
        ]);
    }
    section
}

pub(super) fn compared(comparison: &Comparison) -> Section {
    let section = Section::new("Compared with the last run");
    match comparison {
        Comparison::None(reason) => section.say(format!("Not compared: {reason}.")),
        Comparison::Lines(remarks, differences) => {
            let section = remarks.iter().fold(section, |section, remark| section.say(remark.clone()));
            let mut section = section
                .say("A difference is above the noise when it is larger than twice what the figure differed by between five parts of a run, of the two runs \
                     the larger. Loads are shares of each run's own maximum, so a latency may be of another number a second. Runs on a machine that others use differ by more than that.")
                .table(&["figure", "before", "now", "unit", "change", "remark"]);
            for difference in differences {
                section.row([
                    difference.name.clone(),
                    number(difference.before),
                    number(difference.now),
                    difference.unit.to_owned(),
                    difference.percent().map_or_else(String::new, |percent| format!("{percent:+.1} %")),
                    difference.remark.clone(),
                ]);
            }
            section
        }
    }
}

pub(super) fn environment(report: &Report) -> Section {
    let environment = &report.environment;
    let mut section = Section::new("Environment").table(&["what", "value"]);
    if report.processes.is_empty() {
        section = section.say("Of the machine that the load came from; the cluster may be on others.");
    }
    let unknown = || "unknown".to_owned();
    let mut row = |what: &str, value: String| section.rows.push(vec![what.to_owned(), value]);
    row("processor", format!("{}, {} cores", environment.processor, environment.cores));
    row("memory", environment.memory_mib.map_or_else(unknown, |mib| format!("{mib} MiB")));
    row("kernel", environment.kernel.clone());
    let file_system = environment.file_system.clone().unwrap_or_else(unknown);
    row("data", format!("{} ({file_system})", environment.directory));
    row(
        "fsync of 4 KiB there",
        format!("p50 {} ms, p99 {} ms", maybe(environment.fsync_p50_ms), maybe(environment.fsync_p99_ms)),
    );
    row("streamkeeper", format!("{}, {} build", environment.version, environment.build));
    row("ZooKeeper", environment.zookeeper.clone());
    row(
        "load before the run",
        format!(
            "load average {}, processors busy to {} %",
            maybe(environment.load_average),
            maybe(environment.busy_percent)
        ),
    );
    row(
        "used by others during the run",
        format!("{} % of the processors' time", maybe(environment.others_percent)),
    );
    row(
        "taken by the host during the run",
        format!("{} % of the processors' time", maybe(environment.stolen_percent)),
    );
    section
}

pub(super) fn settings(report: &Report) -> Section {
    let settings = &report.settings;
    let mut section = Section::new("Settings").table(&["what", "value"]);
    let known = |count: Option<usize>| count.map_or_else(|| "unknown".to_owned(), |count| count.to_string());
    let mut row = |what: &str, value: String| section.rows.push(vec![what.to_owned(), value]);
    row(
        "JobManagers, TaskManagers",
        format!("{}, {}", known(settings.job_managers), known(settings.task_managers)),
    );
    row("parallelism of the jobs", settings.parallelism.to_string());
    row(
        "each case",
        format!(
            "{} s of warm-up, {} s measured; of requests half of that",
            settings.warm_up_s, settings.measured_s
        ),
    );
    row("fault plan", if settings.plan.is_empty() { "none".into() } else { settings.plan.join("; ") });
    row("configuration of the cluster", settings.configuration.join("; "));
    row("configuration of the jobs", settings.job_configuration.join("; "));
    section
}
