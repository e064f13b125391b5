//! Tests of the CLI's output and exit codes.

use crate::support::{command, fail, run, succeed};

#[test]
fn select_prints_its_rows() {
    let printed =
        succeed("SELECT a + 1, b FROM (VALUES (1, 'x'), (2, 'y')) AS t(a, b) WHERE a > 1;", &["--quiet"]);
    assert_eq!(printed.trim_end(), "+I[3, y]");
}

#[test]
fn tables_are_shown_and_described() {
    let printed = succeed(
        "CREATE TABLE t (a INT, b STRING NOT NULL) WITH ('connector' = 'blackhole'); SHOW TABLES; DESCRIBE t;",
        &["--quiet"],
    );
    assert!(printed.contains('t') && printed.contains("INT") && printed.contains("STRING"), "{printed}");
}

#[test]
fn settings_of_file_command_line_and_script_are_merged_in_that_order() {
    let directory = tempfile::tempdir().expect("temp dir");
    let file = directory.path().join("streamkeeper.yaml");
    std::fs::write(&file, "pipeline:\n  name: from-file\nparallelism.default: 3\n")
        .expect("file should be written");
    let mut command = command(&["--quiet", "--set", "parallelism.default=2"]);
    command.env("STREAMKEEPER_CONF", &file);
    let output = run(command, "SET 'table.local-time-zone' = 'UTC'; SET;");
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    for expected in ["from-file", "parallelism.default", "UTC"] {
        assert!(printed.contains(expected), "{printed}");
    }
    assert!(!printed.contains("'3'"), "{printed}");
}

#[test]
fn init_file_sets_up_the_session_as_in_flinks_client() {
    let directory = tempfile::tempdir().expect("temp dir");
    let file = directory.path().join("init.sql");
    let run_with_init = |text: &str| {
        std::fs::write(&file, text).expect("file should be written");
        let mut command = command(&["--quiet", "-i"]);
        command.arg(&file);
        let output = run(command, "SELECT a FROM t; SET;");
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        (output.status.code(), text(&output.stdout) + &text(&output.stderr))
    };
    let (code, printed) = run_with_init(
        "SET pipeline.name = of all = jobs ;
         SET table.local-time-zone=Europe/Berlin;
         CREATE VIEW t AS SELECT 7 AS a",
    );
    assert!(code == Some(0) && printed.contains("+I[7]"), "{printed}");
    assert!(printed.contains("of all = jobs") && printed.contains("Europe/Berlin"), "{printed}");
    let (code, printed) = run_with_init("CREATE VIEW t AS SELECT 7 AS a;\nSELECT 1;");
    assert!(code == Some(2) && printed.contains("init.sql:2: --init may only define keys"), "{printed}");
}

#[test]
fn truncated_flink_savepoint_is_reported() {
    let directory = tempfile::tempdir().expect("temp dir");
    std::fs::write(directory.path().join("_metadata"), b"\x49\x60\x67\x2d\x00\x00\x00\x06\xff\xfe")
        .expect("file should be written");
    let path = directory.path().to_str().expect("UTF-8");
    let stderr = fail("SELECT 1", &["--from-savepoint", path], 1);
    assert!(stderr.contains("Flink's _metadata is corrupt near byte 8"), "{stderr}");
}

#[test]
fn scripts_and_configurations_saved_on_windows_are_read() {
    let directory = tempfile::tempdir().expect("temp dir");
    let file = directory.path().join("streamkeeper.yaml");
    for (mark, text) in [("\u{feff}", "# ours\r\npipeline.name: ours\r\n"), ("", "pipeline.name: ours")] {
        let utf16 = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        let text = format!("{mark}{text}");
        for bytes in [text.clone().into_bytes(), utf16] {
            std::fs::write(&file, bytes).expect("file should be written");
            let mut command = command(&["--quiet"]);
            command.env("STREAMKEEPER_CONF", &file);
            let output = run(command, &format!("{mark}SET;\r\nSHOW TABLES;"));
            let printed = String::from_utf8_lossy(&output.stdout);
            assert!(output.status.success() && printed.contains("ours"), "{output:?}");
        }
    }
    assert_eq!(succeed("-- an old Mac's\rSELECT 1;\r", &["--quiet"]).trim_end(), "+I[1]");
}

#[test]
fn errors_show_their_source_location() {
    let stderr = fail("SELECT 1 +\n  nowhere\nFROM (VALUES (1)) AS t(a);", &["--quiet"], 2);
    assert!(stderr.contains("2:3"), "{stderr}");
    assert!(stderr.contains("nowhere") && stderr.contains("^^^^^^^"), "{stderr}");
}
