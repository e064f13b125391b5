//! Programs that were written for a released version compile as they are, and run: the examples, and what the documentation shows.
//!
//! A program reads its own arguments. So this starts itself once for each, with its name in [`PROGRAM`].

#![allow(clippy::all, unused, missing_docs, unreachable_pub, reason = "what was released is not changed")]

use std::process::Command;

/// Which program this is.
const PROGRAM: &str = "STREAMKEEPER_RELEASED_PROGRAM";

macro_rules! programs {
    ($($name:ident: $path:literal),* $(,)?) => {
        $(mod $name {
            include!($path);

            pub(super) fn run() -> bool {
                main().map_err(|error| eprintln!("{error}")).is_ok()
            }
        })*

        fn run(name: &str) -> bool {
            match name {
                $(stringify!($name) => $name::run(),)*
                _ => false,
            }
        }
    };
}

programs! {
    alert_rules: "86eee26/programs/alert_rules.rs",
    flight_sessions: "86eee26/programs/flight_sessions.rs",
    late_flights: "86eee26/programs/late_flights.rs",
    word_count: "86eee26/programs/word_count.rs",
    zookeeper_to_print: "86eee26/programs/zookeeper_to_print.rs",
    kafka_totals: "fa0267de/programs/kafka_totals.rs",
}

mod snippets {
    include!("86eee26/programs/snippets.rs");
}

/// Released programs may share these types between threads.
const _: () = {
    const fn is_shareable<T: Send + Sync>() {}
    is_shareable::<streamkeeper_sql::session::PlannedJob>();
    is_shareable::<streamkeeper_sql::session::StatementResult>();
};

/// Lists tables and settings with the signatures of fa0267de.
#[expect(deprecated, reason = "a released program")]
fn check_listings() {
    let mut session = streamkeeper::prelude::Session::new(streamkeeper_sql::config::new());
    let create = streamkeeper_sql::parser::parse_statement("CREATE TABLE t (a INT)").expect("valid SQL");
    session.execute(&create.node).expect("a new table");

    assert_eq!(session.catalog().names("default_database"), [("t".to_owned(), false)]);
    assert!(session.config().keys().any(|(name, ..)| *name == "parallelism.default"));
}

fn main() {
    if let Ok(name) = std::env::var(PROGRAM) {
        std::process::exit(i32::from(!run(&name)));
    }
    check_listings();

    // The others need a ZooKeeper, or Kafka.
    for (program, arguments, line) in [
        ("word_count", &["LICENSE", "--parallelism", "2"][..], "(apache, 1)"),
        ("flight_sessions", &["--set", "parallelism.default=1"], ": 2 flights, "),
        ("late_flights", &[], " departures"),
    ] {
        let root = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
        let this = std::env::current_exe().expect("this program");
        let output = Command::new(this).args(arguments).env(PROGRAM, program).current_dir(root).output();
        let output = output.expect("it starts");
        let (printed, errors) =
            (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        assert!(output.status.success() && printed.contains(line), "{program}: {errors}");
        println!("{program} of 86eee26 runs");
    }
}
