//! The interactive shell of `streamkeeper sql`, driven through a pseudo terminal.

use std::process::{Command, Stdio};

use super::standalone::Standalone;
use super::support::run;
use super::terminal::Terminal;

const TABLES: &str = "CREATE TABLE departures (carrier STRING, dep_delay INT) WITH ('connector' = 'filesystem', 'path' = 'departures.csv', 'format' = 'csv');";

fn create_home_directory() -> tempfile::TempDir {
    let home = tempfile::tempdir().expect("temp dir should be created");
    std::fs::write(home.path().join("departures.csv"), "AA,5\nDL,7\nAA,9\n").expect("file should be written");
    home
}

#[test]
fn shell_supports_multiline_input_completion_and_history() {
    let home = create_home_directory();
    let mut terminal = Terminal::open(home.path(), &["sql"]);
    terminal.wait_until("a first line", |text| text.contains("HELP;") && text.ends_with("SQL>"));
    terminal.enter(TABLES);

    // A statement can span lines, and a quoted `;` is not a terminator.
    terminal.press("SELECT ';' AS semicolon,\r");
    terminal.wait_until("a prompt for more", |text| text.ends_with("\n  ->"));
    let shown = {
        terminal.press("  42 AS answer;\r");
        terminal.wait_until("the result", |text| text.ends_with("\nSQL>"))
    };
    assert!(shown.contains("semicolon") && shown.contains("42"), "{shown}");

    // Complete a keyword in the typed case, a column before its table is named, and a table.
    terminal.press("sel\t MAX(d.dep\t) AS worst FROM depar\t d;\r");
    let shown = terminal.wait_until("the result", |text| text.contains("worst") && text.ends_with("\nSQL>"));
    assert!(shown.contains("select MAX(d.dep_delay) AS worst FROM departures d;"), "{shown}");

    // An error shows its source location, and the shell continues.
    let shown = terminal.enter("SELECT carier FROM departures;");
    assert!(
        shown.contains("1:8:") && shown.contains("SELECT carier FROM departures;\n   |        ^^^^^^\n"),
        "{shown}"
    );

    // Ctrl-C discards the partial statement.
    terminal.press("SELECT 'never\r");
    terminal.wait_until("a prompt for more", |text| text.ends_with("\n  ->"));
    terminal.press("\x03");
    terminal.enter("SHOW TABLES;");
    terminal.press("\x04");
    assert!(terminal.wait_for_exit());

    // The history persists across shells.
    let mut terminal = Terminal::open(home.path(), &["sql"]);
    terminal.wait_until("a prompt", |text| text.ends_with("SQL>"));
    terminal.press("\x1b[A");
    terminal.wait_until("the last statement", |text| text.ends_with("SQL> SHOW TABLES;"));
    terminal.press("\x15quit\r");
    assert!(terminal.wait_for_exit());
}

const UNBOUNDED_TABLE: &str = "CREATE TABLE clicks (page INT) WITH ('connector' = 'datagen', 'rows-per-second' = '1000', \
    'fields.page.min' = '1', 'fields.page.max' = '3');";

#[test]
fn live_table_updates_in_place_until_the_query_is_cancelled() {
    let home = create_home_directory();
    let mut terminal = Terminal::open(home.path(), &["sql"]);
    terminal.enter(UNBOUNDED_TABLE);
    terminal.press("SELECT page, COUNT(*) AS visits FROM clicks GROUP BY page;\r");
    let running = |text: &str| text.contains("3 rows after") && text.contains("Ctrl-C ends the query");
    let first = terminal.wait_until("the table", running);
    let second = terminal.wait_until("a change", |text| running(text) && text != first);
    assert_eq!(second.matches("| visits |").count() + second.matches(" visits |").count() / 2, 1, "{second}");
    terminal.press("\x03");
    let shown = terminal.wait_until("the prompt", |text| text.ends_with("\nSQL>"));
    assert!(shown.contains("3 rows in set") && shown.contains("The query was stopped"), "{shown}");
    assert!(!shown.contains("Ctrl-C ends") && shown.matches(" visits |").count() == 1, "{shown}");

    // Changelog mode shows each change instead.
    terminal.enter("SET 'sql-client.execution.result-mode' = 'changelog';");
    terminal.press("SELECT page, COUNT(*) AS visits FROM clicks GROUP BY page;\r");
    terminal.wait_until("changes", |text| text.contains("| +U |") && text.contains("| -U |"));
    terminal.press("\x03");
    let shown = terminal.wait_until("the prompt", |text| text.ends_with("\nSQL>"));
    assert!(shown.contains("Received a total of"), "{shown}");
    let shown = terminal.enter("SELECT 6 * 7 AS answer;");
    assert!(shown.contains("answer") && shown.contains("42"), "{shown}");
}

#[test]
fn shell_writes_results_to_files_and_sources_scripts() {
    let home = create_home_directory();
    std::fs::write(home.path().join("tables.sql"), format!("{TABLES}\nSHOW TABLES;\nSELECT x;"))
        .expect("file should be written");
    let mut terminal = Terminal::open(home.path(), &["sql", "--history", "typed"]);
    let shown = terminal.enter("SOURCE 'tables.sql';");
    assert!(shown.contains("departures") && shown.contains("tables.sql:3:8:"), "{shown}");
    terminal.enter("\\o late.csv");
    terminal.enter("SELECT carrier, SUM(dep_delay) AS total FROM departures GROUP BY carrier;");
    terminal.enter("\\o");
    let text = std::fs::read_to_string(home.path().join("late.csv")).expect("file should be readable");
    assert_eq!(text, "carrier,total\nAA,14\nDL,7\n");
    let shown = terminal.enter("SELECT carrier, dep_delay FROM departures WHERE carrier = 'DL' \\G");
    assert!(shown.contains("  carrier: DL\ndep_delay: 7\n"), "{shown}");

    // Escape sequences in data must not reach the terminal.
    std::fs::write(home.path().join("departures.csv"), "\x1b]0;title\x07\x1b[2J,5\n")
        .expect("file should be written");
    let shown = terminal.enter("SELECT carrier FROM departures;");
    assert!(shown.contains("]0;title") && shown.contains("[2J") && shown.contains("1b"), "{shown}");
    assert!(
        std::fs::read_to_string(home.path().join("typed"))
            .expect("file should be readable")
            .ends_with("FROM departures;\n")
    );
}

#[test]
fn piped_input_is_run_as_a_script() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_streamkeeper"));
    command.arg("sql").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let output = run(command, "SELECT 'a', 1");
    assert_eq!(String::from_utf8_lossy(&output.stdout), "+I[a, 1]\n");
}

#[test]
fn asynchronous_jobs_run_in_the_background() {
    let home = create_home_directory();
    let mut terminal = Terminal::open(home.path(), &["sql"]);
    terminal.enter(UNBOUNDED_TABLE);
    terminal.enter("CREATE TABLE nowhere (page INT) WITH ('connector' = 'blackhole');");
    // Ctrl-C cancels a foreground job.
    terminal.press("INSERT INTO nowhere SELECT page FROM clicks;\r");
    terminal.wait_until("the job", |text| text.contains("RUNNING"));
    terminal.press("\x03");
    terminal.wait_until("the prompt", |text| text.contains("was cancelled") && text.ends_with("\nSQL>"));

    terminal.enter("SET 'table.dml-sync' = 'false';");
    let shown = terminal.enter("INSERT INTO nowhere SELECT page FROM clicks;");
    let id = shown.split("is running with id ").nth(1).and_then(|rest| rest.split_whitespace().next());
    let id = id.expect("id should be present").to_owned();
    let shown = terminal.enter("SHOW JOBS;");
    assert!(shown.contains("CANCELED") && shown.contains(&id), "{shown}");

    let shown = terminal.enter("QUIT;");
    assert!(shown.contains("a job is running in this shell"), "{shown}");

    terminal.enter(&format!("STOP JOB '{}';", &id[..8]));
    // Job outcomes are reported before the next prompt.
    let is_reported = (0..600).any(|_| {
        std::thread::sleep(std::time::Duration::from_millis(100));
        terminal.enter("SHOW VIEWS;");
        terminal.text().matches("was cancelled").count() == 2
    });
    assert!(is_reported, "{}", terminal.text());
}

#[test]
fn shell_survives_losing_its_cluster() {
    let home = create_home_directory();
    let cluster = Standalone::start(home.path());
    let mut terminal = Terminal::open(home.path(), &["sql", "-m", &cluster.rest]);
    terminal.enter(TABLES);
    terminal.enter("CREATE TABLE late (carrier STRING) WITH ('connector' = 'filesystem', 'path' = 'late', 'format' = 'csv');");
    let shown = terminal.enter("INSERT INTO late SELECT carrier FROM departures WHERE dep_delay > 5;");
    assert!(shown.contains("Job has been submitted with JobID"), "{shown}");
    cluster.wait_until(|| cluster.jobs().iter().any(|job| job["state"] == "FINISHED"));
    let shown = terminal.enter("SHOW JOBS;");
    assert!(shown.contains("insert-into") && shown.contains("FINISHED"), "{shown}");
    let shown = terminal.enter("SELECT carrier FROM late;");
    assert!(shown.contains("| DL") && shown.contains("2 rows in set"), "{shown}");
    // Other clients see the tables too.
    assert!(cluster.run("SHOW TABLES").0.contains("departures"));

    drop(cluster);
    terminal.press("SHOW TABLES;\r");
    terminal.wait_until("what is waited for", |text| text.contains("Waiting for a leading JobManager"));
    terminal.press("\x03");
    let shown = terminal.wait_until("the prompt", |text| text.ends_with("\nSQL>"));
    assert!(shown.contains("does not respond"), "{shown}");
    let shown = terminal.enter("SET;");
    assert!(shown.contains("Empty set"), "{shown}");
}
