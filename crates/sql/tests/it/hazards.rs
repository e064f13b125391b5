//! A job is warned or rejected for each documented hazard that it is exposed to, and a similar safe job is not.

use streamkeeper_sql::session::MaterializedTableMode;
use streamkeeper_sql_parser::parser::parse_script;

use crate::script_support::{RESTORE_VERSION_2, Scripts};

const TABLES: &str = "
    CREATE TABLE events (id INT, s STRING, ts TIMESTAMP(3), p AS PROCTIME(), WATERMARK FOR ts AS ts)
    WITH ('connector' = 'datagen');
    CREATE TABLE sample WITH ('number-of-rows' = '1') LIKE events;
    CREATE TABLE keyed (id INT PRIMARY KEY NOT ENFORCED) WITH ('connector' = 'datagen');
    CREATE TABLE debezium (id INT PRIMARY KEY NOT ENFORCED, ts TIMESTAMP(3), WATERMARK FOR ts AS ts)
    WITH ('connector' = 'kafka', 'topic' = 't', 'properties.bootstrap.servers' = '127.0.0.1:1',
          'format' = 'debezium-json', 'scan.startup.mode' = 'earliest-offset');
    CREATE TABLE keyless LIKE debezium (EXCLUDING CONSTRAINTS);
    CREATE TABLE wal (id INT PRIMARY KEY NOT ENFORCED)
    WITH ('connector' = 'postgres-cdc', 'hostname' = '127.0.0.1', 'port' = '1', 'username' = 'u', 'password' = 'p',
          'database-name' = 'd', 'schema-name' = 's', 'table-name' = 't', 'slot.name' = 's');
    CREATE TABLE files (id INT) WITH ('connector' = 'filesystem', 'path' = '.', 'format' = 'debezium-json');
    CREATE TABLE hole (id INT) WITH ('connector' = 'blackhole');
    CREATE TABLE documents (id INT PRIMARY KEY NOT ENFORCED, s STRING)
    WITH ('connector' = 'opensearch', 'hosts' = 'http://127.0.0.1:1', 'index' = 'i')";

const TTL: &str = "SET 'table.exec.state.ttl' = '1 h';";
const DEDUPLICATE: &str = "SET 'table.exec.source.cdc-events-duplicate' = 'true';";

struct Hazard {
    warning: &'static str,
    /// A script whose `?` is replaced with each entry of `exposed` and `safe`.
    script: &'static str,
    exposed: &'static [&'static str],
    safe: &'static [&'static str],
}

const HAZARDS: &[Hazard] = &[
    Hazard {
        warning: "a regular join can grow",
        script: "SELECT a.id FROM ? a JOIN wal b ON a.id = b.id",
        exposed: &["events", "(SELECT id FROM sample UNION ALL SELECT id FROM events)"],
        safe: &["sample", "debezium", "(SELECT DISTINCT id FROM events)"],
    },
    Hazard {
        warning: "a regular join can grow",
        script: "? a.id FROM events a JOIN sample b ON a.id = b.id",
        exposed: &["SELECT", "SELECT /*+ STATE_TTL('b' = '1h') */"],
        safe: &["SET 'table.exec.state.ttl' = '1 h'; SELECT", "SELECT /*+ STATE_TTL('a' = '1h') */"],
    },
    Hazard {
        warning: "a regular join can grow",
        script: "SELECT a.id FROM events a JOIN events b ON a.id = b.id AND a.ts >= b.ts ?",
        exposed: &[""],
        safe: &["AND a.ts <= b.ts + INTERVAL '1' HOUR"],
    },
    Hazard {
        warning: "GROUP BY on a time can grow",
        script: "SELECT COUNT(*) FROM TUMBLE(TABLE events, DESCRIPTOR(ts), INTERVAL '1' HOUR) GROUP BY ?",
        exposed: &["window_start"],
        safe: &["window_start, window_end", "id"],
    },
    Hazard {
        warning: "AGG can grow",
        script: "SELECT ? GROUP BY id",
        exposed: &["LISTAGG(s) FROM events", "ARRAY_AGG(s) FROM events"],
        safe: &["LISTAGG(s) FROM sample", "LISTAGG(DISTINCT s) FROM events", "ARRAY_AGG(id) FROM wal"],
    },
    Hazard {
        warning: "a Top-N with a variable N",
        script: "? SELECT id FROM events QUALIFY ROW_NUMBER() OVER (ORDER BY s DESC) <= id",
        exposed: &[""],
        safe: &[TTL],
    },
    Hazard {
        warning: "OVER window can grow",
        script: "SELECT SUM(id) OVER (ORDER BY ?) FROM events",
        exposed: &["s", "ts DESC"],
        safe: &["ts", "p"],
    },
    Hazard {
        warning: "can grow despite its TTL",
        script: "SET 'table.exec.state.ttl' = '1 h'; SELECT ?",
        exposed: &[
            "COLLECT(s) FROM events",
            "LAST_VALUE(id) FROM wal",
            "SUM(id) OVER (ORDER BY s) FROM events",
        ],
        safe: &[
            "COLLECT(s) FROM sample",
            "COUNT(DISTINCT s) FROM events",
            "MAX(id) FROM wal",
            "LAG(id) OVER (ORDER BY s) FROM events",
        ],
    },
    Hazard {
        warning: "a regular join can grow despite its TTL",
        script: "? SELECT /*+ STATE_TTL('a' = '1h') */ a.id FROM events a JOIN sample b ON a.id = b.id",
        exposed: &[RESTORE_VERSION_2],
        safe: &[""],
    },
    Hazard {
        warning: "has no key, and grows",
        script: "CREATE MATERIALIZED TABLE m AS SELECT ?",
        exposed: &["id FROM events"],
        safe: &["id FROM sample", "DISTINCT id FROM events", "COUNT(*) AS n FROM events"],
    },
    Hazard {
        warning: "add WITHIN",
        script: "SELECT * FROM events MATCH_RECOGNIZE (ORDER BY ts MEASURES B.id AS b PATTERN ? DEFINE A AS id > 0)",
        exposed: &["(A+ B)"],
        safe: &["(A B)", "(A+ B) WITHIN INTERVAL '1' HOUR"],
    },
    Hazard {
        warning: "a window over updating input",
        script: "SELECT COUNT(*) FROM TUMBLE(TABLE ?, DESCRIPTOR(ts), INTERVAL '1' HOUR) GROUP BY window_start, window_end",
        exposed: &["debezium"],
        safe: &["events"],
    },
    Hazard {
        warning: "delivered twice",
        script: "? SELECT SUM(id) FROM debezium",
        exposed: &[RESTORE_VERSION_2],
        safe: &[""],
    },
    Hazard {
        warning: "the state of the materializer",
        script: "? INSERT INTO documents SELECT id, s FROM events LEFT JOIN wal USING (id)",
        exposed: &[""],
        safe: &[TTL],
    },
    Hazard {
        warning: "repeats its PRIMARY KEY",
        script: "SELECT id FROM sample JOIN ? USING (id)",
        exposed: &["keyed"],
        safe: &["events", "wal"],
    },
    Hazard {
        warning: "retains all WAL",
        script: "? SELECT id FROM wal",
        exposed: &["INSERT INTO hole", "SET 'execution.checkpointing.interval' = '0'; INSERT INTO files"],
        safe: &["INSERT INTO files", "SET 'execution.checkpointing.interval' = '1 s'; INSERT INTO hole"],
    },
    Hazard {
        warning: "checkpoints are disabled",
        script: "SET 'execution.checkpointing.interval' = '0'; INSERT INTO ?",
        exposed: &["files SELECT id FROM events"],
        safe: &["files SELECT id FROM sample", "hole SELECT id FROM events"],
    },
    Hazard {
        warning: "the state of the materializer",
        script: "? INSERT INTO documents SELECT id, s FROM events ON CONFLICT DO DEDUPLICATE",
        exposed: &[""],
        safe: &[TTL],
    },
];

/// The hazards for which a new job is rejected.
const REJECTED: &[Hazard] = &[
    Hazard {
        warning: "delivered twice",
        script: "SELECT SUM(id) FROM ?",
        exposed: &["keyless"],
        safe: &["debezium"],
    },
    Hazard {
        warning: "delivered twice",
        script: "SELECT ?",
        exposed: &["id FROM keyless JOIN wal USING (id)"],
        safe: &["id FROM keyless", "id FROM debezium JOIN wal USING (id)", "SUM(id) FROM wal"],
    },
    Hazard {
        warning: "delivered twice",
        script: "INSERT INTO documents SELECT id / 2, 's' FROM ?",
        exposed: &["(SELECT id FROM keyless UNION ALL SELECT id FROM wal)"],
        safe: &["debezium"],
    },
    Hazard {
        warning: "delivered twice",
        script: "? SELECT SUM(id) FROM keyless",
        exposed: &[""],
        safe: &["SET 'table.exec.source.cdc-events-duplicate' = 'false';", RESTORE_VERSION_2],
    },
    Hazard {
        warning: "non-deterministic condition",
        script: "SELECT a.id FROM wal a LEFT JOIN sample b ON a.id = b.id ? b.ts > LOCALTIMESTAMP",
        exposed: &["AND"],
        safe: &["WHERE"],
    },
    Hazard {
        warning: "number of matches changes",
        script: "SELECT SUM(f.id) FROM (SELECT ? AS k, PROCTIME() AS p FROM wal) w
                 JOIN files FOR SYSTEM_TIME AS OF w.p f ON w.k = f.id",
        exposed: &["id / 2"],
        safe: &["id"],
    },
    Hazard {
        warning: "does not apply to the lookup table",
        script: "? SELECT e.id FROM events e JOIN files FOR SYSTEM_TIME AS OF e.p f ON e.id = f.id",
        exposed: &[DEDUPLICATE],
        safe: &[""],
    },
    Hazard {
        warning: "remains in its old index",
        script: "CREATE TABLE d WITH ('index' = '?') LIKE documents; INSERT INTO d SELECT id, s FROM events",
        exposed: &["i-{s}"],
        safe: &["i-{id}", "i"],
    },
    Hazard {
        warning: "remains in its old index",
        script: "INSERT INTO documents /*+ OPTIONS('index' = 'i-{s}') */ SELECT id, CAST(RAND() AS STRING) FROM ?",
        exposed: &["events"],
        safe: &["keyed", "events ON CONFLICT DO DEDUPLICATE"],
    },
];

/// Plans a script without running its job, and returns the warnings.
fn warnings_of(script: &str) -> Result<Vec<String>, String> {
    let mut scripts = Scripts::new(TABLES);
    scripts.session.set_materializing(MaterializedTableMode::Planned);
    for statement in parse_script(script).map_err(|error| error.message)? {
        scripts.session.execute(&statement.node).map_err(|error| error.message)?;
    }
    Ok(scripts.session.take_warnings())
}

#[test]
fn only_jobs_exposed_to_a_hazard_get_its_warning() {
    let mut failures = Vec::new();
    for hazard in HAZARDS {
        for variant in hazard.exposed.iter().chain(hazard.safe) {
            let script = hazard.script.replace('?', variant);
            let warnings = warnings_of(&script);
            let warns = warnings.as_ref().map(|all| all.iter().any(|text| text.contains(hazard.warning)));
            if warns != Ok(hazard.exposed.contains(variant)) {
                failures.push(format!("{script}: {warnings:?}"));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn only_jobs_that_can_be_wrong_are_rejected() {
    for hazard in REJECTED {
        for variant in hazard.exposed.iter().chain(hazard.safe) {
            let script = hazard.script.replace('?', variant);
            match warnings_of(&script) {
                Ok(_) => assert!(hazard.safe.contains(variant), "{script}"),
                Err(error) => {
                    assert!(
                        hazard.exposed.contains(variant) && error.contains(hazard.warning),
                        "{script}: {error}"
                    );
                }
            }
        }
    }
}
