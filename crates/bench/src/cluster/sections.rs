//! Structures a benchmark report into sections (prose, a table and charts) that the text and HTML renderers
//! share. Performs no I/O.
//!
//! Invariant: each section is self-contained: it explains what its results are and how they were measured.

use streamkeeper_cli::output::chart::LineChart;
use streamkeeper_cli::output::numbers::count;

use super::compare::Comparison;
use super::consistency::ReplicaConsistency;
use super::measure::{Latency, Measurement, PROBE_TIMEOUT_MS};
use super::numbers::{format_number, format_percent, number_or_dash, number_with_noise};
use super::report::{FaultPhaseResult, Report, WorkloadResult, consecutive_ranges};
use super::{charts, run_info};

/// One section of the report.
#[derive(Debug, Clone, Default)]
pub(super) struct Section {
    pub(super) title: String,
    /// The text above the table.
    pub(super) paragraphs: Vec<String>,
    pub(super) columns: Vec<&'static str>,
    pub(super) rows: Vec<Vec<String>>,
    pub(super) plots: Vec<LineChart>,
}

impl Section {
    pub(super) fn new(title: &str) -> Self {
        Self { title: title.to_owned(), ..Self::default() }
    }

    pub(super) fn paragraph(mut self, text: impl Into<String>) -> Self {
        self.paragraphs.push(text.into());
        self
    }

    pub(super) fn table(mut self, columns: &[&'static str]) -> Self {
        self.columns = columns.to_vec();
        self
    }

    pub(super) fn row<const N: usize>(&mut self, cells: [String; N]) {
        self.rows.push(cells.to_vec());
    }
}

/// All sections, in order.
pub(super) fn sections(report: &Report, comparison: &Comparison) -> Vec<Section> {
    let mut sections = vec![summary_section(report)];
    if let Some(workload) = &report.stream {
        sections.push(streaming_section(report, workload));
    }
    if let Some(workload) = &report.zookeeper {
        sections.push(zookeeper_section(workload));
    }
    if let Some(fault_phase) = &report.faults {
        sections.push(faults_section(fault_phase));
    }
    sections.extend([
        consistency_section(report),
        run_info::processes_section(report),
        run_info::comparison_section(comparison),
    ]);
    sections.extend([run_info::environment_section(report), run_info::settings_section(report)]);
    if !report.not_measured.is_empty() {
        let mut section = Section::new("Not measured").table(&["what", "why"]);
        for line in &report.not_measured {
            let (what, why) = line.split_once(": ").unwrap_or((line, ""));
            section.row([what.to_owned(), why.to_owned()]);
        }
        sections.push(section);
    }
    sections
}

fn summary_section(report: &Report) -> Section {
    let build = &report.environment.build;
    let mut section = Section::new("Summary").paragraph(format!(
        "Started {}, took {} s, on {} cores, {build} build. Cluster: {}.",
        report.began,
        format_number(report.wall_s),
        report.environment.cores,
        report.settings.cluster
    ));
    if build != "release" {
        section = section.paragraph(
            "This is a debug build, which is many times slower than a release build: its results are \
             meaningless.",
        );
    }
    if let Some(busy) = report.environment.background_cpu_percent() {
        section = section.paragraph(format!(
            "Other processes used up to {busy:.0} % of the CPU before or during the run. The results \
             reflect the remaining capacity, and will vary."
        ));
    }

    section = section.table(&["figure", "value", "description"]);
    if let Some(workload) = &report.stream {
        section.row([
            "throughput".into(),
            format!("{} rows/s", number_with_noise(workload.maximum.per_s)),
            "rows per second that reached the sink, with an unthrottled source".into(),
        ]);
        add_half_load_latency(&mut section, "row", workload);
    }
    if let Some(workload) = &report.zookeeper {
        section.row([
            "ZooKeeper".into(),
            format!("{} requests/s", number_with_noise(workload.maximum.per_s)),
            "alternating reads and writes per second that the server answered at full load".into(),
        ]);
        add_half_load_latency(&mut section, "request", workload);
    }

    match &report.faults {
        Some(fault_phase) => section.row([
            "availability".into(),
            format!("{} %", format_percent(fault_phase.availability.percent)),
            format!(
                "share of {} seconds whose probe row reached the sink within {} s, {}",
                fault_phase.availability.seconds,
                PROBE_TIMEOUT_MS / 1000,
                match fault_phase.events.len() as u64 {
                    0 => "without any fault".to_owned(),
                    faults => format!("with {} injected", count_with_noun(faults, "fault")),
                }
            ),
        ]),
        None => section.row(["availability".into(), "not measured".into(), "no faults were injected".into()]),
    }
    match &report.rows {
        Some(rows) => section.row([
            "consistency".into(),
            format!("{} %", format_percent(rows.percent)),
            "committed rows equal to those of an undisturbed run of the same input".into(),
        ]),
        None => section.row(["consistency".into(), "not measured".into(), "see below".into()]),
    }
    section.row([
        "replicas".into(),
        describe_replicas(&report.replicas).0,
        describe_replicas(&report.replicas).1,
    ]);
    section
}

/// Adds the latency at the middle load level to the section.
fn add_half_load_latency(section: &mut Section, noun: &str, workload: &WorkloadResult) {
    let Some(level) = workload
        .levels
        .iter()
        .min_by(|a, b| (a.share_percent - 50.0).abs().total_cmp(&(b.share_percent - 50.0).abs()))
    else {
        return;
    };
    section.row([
        format!("latency of a {noun}"),
        format!(
            "p50 {} ms, p99 {} ms",
            value_or_dash(level.latency.p50_ms),
            value_or_dash(level.latency.p99_ms)
        ),
        format!(
            "at {} % of that throughput, from when the {noun} was due",
            format_number(level.share_percent)
        ),
    ]);
}

const LOAD_LEVEL_COLUMNS: [&str; 10] = [
    "load %",
    "offered/s",
    "achieved/s",
    "p50 ms",
    "p90 ms",
    "p99 ms",
    "p99.9 ms",
    "max ms",
    "per s and ms",
    "CPU cores",
];

const OPEN_LOOP_NOTE: &str = "The load is an open loop: each item is sent at a time fixed in advance, and its latency is measured \
 from that time, so stalls show up in full. A warm-up before each case is excluded. The column “per \
 s and ms” is throughput divided by the p50 latency.";

fn with_load_levels(mut section: Section, workload: &WorkloadResult) -> Section {
    section = section.table(&LOAD_LEVEL_COLUMNS);
    for level in &workload.levels {
        let latency = &level.latency;
        let remark = if level.is_sustained() { "" } else { " *" };
        section.row([
            format!("{}{remark}", format_number(level.share_percent)),
            format_number(level.offered_per_s),
            number_with_noise(level.achieved_per_s),
            value_or_dash(latency.p50_ms),
            value_or_dash(latency.p90_ms),
            value_or_dash(latency.p99_ms),
            value_or_dash(latency.p999_ms),
            number_or_dash(latency.max_ms),
            number_or_dash(level.throughput_per_latency_ms()),
            number_or_dash(level.cpu_cores),
        ]);
    }

    if workload.levels.iter().any(|level| !level.is_sustained()) {
        section = section.paragraph(
            "* The system could not keep up: less than 95 % arrived in the measurement window, or some \
         never arrived. The latencies then show how far it had fallen behind.",
        );
    }
    let missing: u64 = workload.levels.iter().map(|level| level.missing).sum();
    if missing > 0 {
        section = section.paragraph(format!(
            "{} never arrived; each is counted with the time that the benchmark waited for it.",
            count(missing)
        ));
    }
    section
}

fn streaming_section(report: &Report, workload: &WorkloadResult) -> Section {
    let description = match report.settings.sink.as_str() {
        "print" => {
            "A source generates rows. They are partitioned by key over both TaskManagers, counted in \
             keyed state, and printed by a sink. A row's latency runs from when it was due to when \
             the printed line was read."
        }
        _ => {
            "A source generates rows. They are partitioned by key and counted in keyed state; \
             sampled rows also go into exactly-once files. A row has arrived when its file is \
             committed, so its latency includes the wait for the next checkpoint. “Achieved” counts \
             the rows that were due in the measurement window and arrived."
        }
    };
    let section = Section::new("Rows through a job")
        .paragraph(description)
        .paragraph(format!(
            "At most {} rows/s (± is half the range over five slices of the measurement window). {}",
            number_with_noise(workload.maximum.per_s),
            cpu_efficiency_text(workload, "rows")
        ))
        .paragraph(OPEN_LOOP_NOTE)
        .paragraph("Under load, a row waits in the exchange for others to fill a buffer, up to execution.buffer-timeout.interval (100 ms by default); its latency includes that.");
    let mut section = with_load_levels(section, workload);
    section.plots.push(charts::latency_by_load(
        "Latency of a row by load",
        "offered rows per second",
        workload,
    ));
    section
}

fn cpu_efficiency_text(workload: &WorkloadResult, noun: &str) -> String {
    match workload.maximum.per_cpu_s {
        Some(per_cpu_s) => {
            format!(
                "That is {} {noun} per CPU second, over all processes of the cluster.",
                format_number(per_cpu_s)
            )
        }
        None => "The CPU time of the cluster's processes is not available from this machine.".into(),
    }
}

fn zookeeper_section(workload: &WorkloadResult) -> Section {
    let section = Section::new("Requests to ZooKeeper")
        .paragraph(
            "One client with one connection alternates setData and getData on a znode of 100 bytes. A write is answered once it is on disk. No job runs meanwhile.",
        )
        .paragraph(format!("At most {} requests/s (± as above). {}", number_with_noise(workload.maximum.per_s), cpu_efficiency_text(workload, "requests")))
        .paragraph(OPEN_LOOP_NOTE);
    let mut section = with_load_levels(section, workload);
    section.plots.push(charts::latency_by_load(
        "Latency of a request by load",
        "offered requests per second",
        workload,
    ));
    section
}

fn faults_section(fault_phase: &FaultPhaseResult) -> Section {
    let availability = &fault_phase.availability;
    let (title, during) = match fault_phase.events.len() {
        0 => ("A steady load", "without any fault".to_owned()),
        _ => ("Under faults", "while processes are killed (SIGKILL) and started again".to_owned()),
    };
    let mut section = Section::new(title)
        .paragraph(format!(
            "The same job, at {} rows/s, for {} s, {during}.",
            format_number(fault_phase.offered_per_s),
            availability.seconds
        ))
        .paragraph(format!(
            "Availability = 100 · (seconds − seconds down) / seconds = 100 · ({} − {}) / {} = {} %. The first sampled row due in each second is its \
             probe. A second is down if its probe does not reach the sink within {} s. {}",
            availability.seconds,
            availability.down.len(),
            availability.seconds,
            format_percent(availability.percent),
            PROBE_TIMEOUT_MS / 1000,
            downtime_text(fault_phase)
        ))
        .paragraph(format!(
            "Latency over that time: {}. {} of {} sampled rows never arrived.",
            latency_text(&fault_phase.latency),
            count(fault_phase.missing),
            count(fault_phase.samples)
        ))
        .table(&["at s", "fault", "process", "started again at s", "new leader after s", "tasks restarted", "longest gap at the sink s"]);
    for event in &fault_phase.events {
        section.row([
            format_number(event.at_s),
            event.fault.clone(),
            event.victim.clone(),
            number_or_dash(event.back_s),
            if event.fault == "leader-kill" { number_or_dash(event.new_leader_s) } else { String::new() },
            number_or_dash(event.restarted.map(|tasks| tasks as f64)),
            number_or_dash(event.gap_s),
        ]);
    }
    section.plots.extend(charts::timelines(fault_phase));
    section
}

/// Describes each range of downtime, and the fault that preceded it.
fn downtime_text(fault_phase: &FaultPhaseResult) -> String {
    let ranges = consecutive_ranges(&fault_phase.availability.down);
    if ranges.is_empty() {
        return "No second was down.".into();
    }
    let descriptions = ranges.into_iter().map(|(from, to)| {
        let range_text =
            if from == to { format!("second {from}") } else { format!("seconds {from} to {to}") };
        // Attribute the downtime to the latest fault before the end of the range's last second.
        match fault_phase.events.iter().rfind(|event| event.at_s < to as f64 + 1.0) {
            Some(event) => format!("{range_text} (after {} at {} s)", event.fault, format_number(event.at_s)),
            None => range_text,
        }
    });
    format!("Down, counted from 0: {}.", descriptions.collect::<Vec<_>>().join(", "))
}

fn latency_text(latency: &Latency) -> String {
    format!(
        "p50 {} ms, p90 {} ms, p99 {} ms, p99.9 {} ms, max {} ms",
        value_or_dash(latency.p50_ms),
        value_or_dash(latency.p90_ms),
        value_or_dash(latency.p99_ms),
        value_or_dash(latency.p999_ms),
        number_or_dash(latency.max_ms)
    )
}

fn consistency_section(report: &Report) -> Section {
    let mut section = Section::new("Consistency");
    section = match &report.rows {
        Some(rows) => section.paragraph(format!(
            "During the same time a second job reads a bounded input and writes rows and window counts to exactly-once files. Afterwards the same job runs \
             in one process without faults, and the files are compared. Consistency = 100 · equal / (expected + extra) = 100 · {} / ({} + {}) = {} %; {} missing.",
            count(rows.equal),
            count(rows.expected),
            count(rows.extra),
            format_percent(rows.percent),
            count_with_noun(rows.missing, "row")
        )),
        None => section.paragraph("Rows: not measured."),
    };
    let (value, why) = describe_replicas(&report.replicas);
    section.paragraph(format!("Replicas of ZooKeeper's data: {value} ({why})."))
}

/// Describes the replica consistency as a value and its explanation.
fn describe_replicas(replicas: &ReplicaConsistency) -> (String, String) {
    match replicas {
        ReplicaConsistency::OneServer => ("not applicable".into(), "one server: not applicable".into()),
        ReplicaConsistency::Unknown(reason) => ("not measured".into(), reason.clone()),
        ReplicaConsistency::Compared { servers, zxids, equal, percent: share } => (
            format!("{} %", format_percent(*share)),
            format!(
                "the digests of {servers} servers match at {equal} of the {zxids} zxids that more \
                 than one server reported"
            ),
        ),
    }
}

/// Formats a count with its noun: `1 fault`, `2 faults`.
fn count_with_noun(number: u64, noun: &str) -> String {
    format!("{} {noun}{}", count(number), if number == 1 { "" } else { "s" })
}

fn value_or_dash(measurement: Option<Measurement>) -> String {
    number_or_dash(measurement.map(|measurement| measurement.value))
}
