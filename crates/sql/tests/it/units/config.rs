//! Tests of `sql/src/config/mod.rs`.

#[test]
fn job_parameters_can_be_quoted() {
    let mut config = streamkeeper_sql::config::new();
    config.set("pipeline.global-job-parameters", "a: 1, url:'http://h:1/x,y',").expect("valid");
    assert_eq!(
        streamkeeper_sql::config::java_settings(&config, "".as_ref()).parameters,
        ["a", "1", "url", "http://h:1/x,y"]
    );
}

#[test]
fn sql_keys_are_validated_and_override_common_keys() {
    let mut config = streamkeeper_sql::config::new();
    assert!(config.set("table.local-time-zone", "Mars/Phobos").is_err());
    config.set("parallelism.default", "4").expect("valid");
    assert_eq!(streamkeeper_sql::config::parallelism(&config), 4);
    config.set("table.exec.resource.default-parallelism", "2").expect("valid");
    assert_eq!(streamkeeper_sql::config::parallelism(&config), 2);
}
