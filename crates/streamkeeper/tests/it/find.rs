//! All commands discover a cluster in the same way, and select jobs by id prefix.

use std::io::Read;
use std::path::Path;

use crate::standalone::Standalone;

/// Runs a command in the cluster's directory, and returns its exit code and combined output.
fn run_command(cluster: &Standalone, arguments: &[&str]) -> (Option<i32>, String) {
    let output = cluster.run_command(arguments);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.code(), text(&output.stdout) + &text(&output.stderr))
}

fn write_config_file(directory: &Path, lines: &[(&str, &str)]) {
    let text: String = lines.iter().map(|(key, value)| format!("{key}: {value}\n")).collect();
    std::fs::write(directory.join("streamkeeper.yaml"), text).expect("file should be written");
}

/// Starts a server that closes every connection without a response, and returns its port.
fn unresponsive_port() -> String {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("listener should bind");
    let port = listener.local_addr().expect("listener should have an address").port().to_string();
    std::thread::spawn(move || listener.incoming().for_each(drop));
    port
}

#[test]
fn every_command_finds_the_cluster_via_rest_or_zookeeper() {
    let directory = tempfile::tempdir().expect("temp dir should be created");
    let cluster = Standalone::start(directory.path());
    let (host, port) = cluster.rest.split_once(':').expect("address should be valid");

    let commands: [(&[&str], &str); 6] = [
        (&["list"], "No jobs."),
        (&["events"], "leadership-granted"),
        (&["gc"], "No orphans."),
        (&["config", "list"], ""),
        (&["zk", "ls", "/"], "streamkeeper"),
        (&["doctor"], " warnings, "),
    ];

    let check_all_commands = |how: &str| {
        for (command, expected) in commands {
            let (code, text) = run_command(&cluster, command);
            // `doctor` may report problems with the test machine.
            let is_done = code == Some(0) || command == ["doctor"];
            assert!(is_done && text.contains(expected), "{command:?} by {how}: {text}");
        }
    };

    write_config_file(directory.path(), &[("rest.address", host), ("rest.port", port)]);
    check_all_commands("rest.address");

    write_config_file(directory.path(), &[("high-availability.zookeeper.quorum", &cluster.zookeeper)]);
    check_all_commands("the quorum");

    let unresponsive = unresponsive_port();
    write_config_file(directory.path(), &[("rest.address", "127.0.0.1"), ("rest.port", &unresponsive)]);
    for (command, expected) in &commands[..4] {
        let (code, text) = run_command(&cluster, &[command, &["-m", &cluster.rest][..]].concat());
        assert!(code == Some(0) && text.contains(expected), "{command:?} by -m: {text}");
    }

    for command in [&["gc"][..], &["config", "list"]] {
        let (code, text) = run_command(&cluster, command);
        assert!(
            code == Some(2) && text.contains("no ZooKeeper is configured") && text.contains(&unresponsive),
            "{text}"
        );
    }
}

#[test]
fn job_is_selected_by_an_id_prefix() {
    let directory = tempfile::tempdir().expect("temp dir should be created");
    let cluster = Standalone::start(directory.path());

    let script = "CREATE TEMPORARY TABLE g (a INT) WITH ('connector' = 'datagen', 'rows-per-second' = '10');
        CREATE TEMPORARY TABLE b (a INT) WITH ('connector' = 'blackhole'); INSERT INTO b SELECT a FROM g";
    let ids = ["ab34567890123456789012345678901a", "ab34567890123456789012345678901b"];
    for id in ids {
        cluster.succeed_with(script, &["--detached", "--job-id", id]);
    }
    cluster.wait_until(|| cluster.jobs().iter().filter(|job| job["state"] == "RUNNING").count() == 2);

    let run_client = |arguments: &[&str]| {
        let output = cluster.run_client(arguments);
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        (output.status.code(), text + &String::from_utf8_lossy(&output.stderr))
    };

    let (code, text) = run_client(&["info", "AB34"]);
    assert!(code == Some(2) && ids.iter().all(|id| text.contains(&format!("{id}  RUNNING"))), "{text}");
    let (code, text) = run_client(&["checkpoint", "b"]);
    assert!(code == Some(2) && text.contains("no job has the name or id `b`"), "{text}");

    let (code, text) = run_client(&["cancel", ids[0]]);
    assert!(code == Some(0) && text.starts_with(&format!("Cancelled job {}.\n", ids[0])), "{text}");
    cluster.wait_until(|| cluster.jobs().iter().any(|job| job["state"] == "CANCELED"));

    let (code, text) = run_client(&["events", &ids[1][..31]]);
    assert!(code == Some(2) && text.contains("2 job ids"), "{text}");
    for command in ["events", "logs"] {
        let (code, text) = run_client(&[command, ids[1]]);
        assert!(code == Some(0) && text.contains("ab345678"), "{text}");
    }
}

#[test]
fn change_without_a_response_is_reported_as_uncertain() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("listener should bind");
    let address = listener.local_addr().expect("listener should have an address").to_string();
    std::thread::spawn(move || {
        for mut connection in listener.incoming().flatten() {
            connection.read_exact(&mut [0]).expect("a request should arrive");
        }
    });
    let error_of = |arguments: &[&str]| {
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_streamkeeper"));
        let output = command.args(arguments).args(["-m", &address]).output().expect("command should start");
        String::from_utf8_lossy(&output.stderr).into_owned()
    };

    let read = error_of(&["list"]);
    assert!(read.contains("specify another with -m"), "{read}");
    let change = error_of(&["rerun", &"a".repeat(32)]);
    assert!(change.contains("may have taken effect"), "{change}");
}
