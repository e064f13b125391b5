//! Responses must conform to the OpenAPI document.

use serde_json::{Value, json};

use super::client::{get, json as get_json, send};
use super::leader::{ServedJobManager, submit, wait_for_tasks};
use crate::jobs::numbers::TOTAL_NUMBERS;
use crate::jobs::{TestCluster, wait_for};

/// Validates a value against the subset of JSON Schema that the document uses.
fn validate_schema(document: &Value, schema: &Value, value: &Value, json_path: &str) -> Result<(), String> {
    let reject = |what: &str| Err(format!("{json_path}: {what}: {value}"));
    if let Some(reference) = schema["$ref"].as_str() {
        let referenced = document.pointer(reference.trim_start_matches('#'));
        return validate_schema(
            document,
            referenced.unwrap_or_else(|| panic!("no {reference}")),
            value,
            json_path,
        );
    }

    if let Some(any) = schema["anyOf"].as_array() {
        let fits = any.iter().any(|schema| validate_schema(document, schema, value, json_path).is_ok());
        return if fits { Ok(()) } else { reject("none of anyOf") };
    }

    if schema["enum"].as_array().is_some_and(|all| !all.contains(value)) {
        return reject("not in enum");
    }

    let types = match &schema["type"] {
        Value::Array(types) => types.clone(),
        Value::Null => Vec::new(),
        single => vec![single.clone()],
    };
    let has_type = |kind: &Value| match kind.as_str().unwrap() {
        "object" => value.is_object(),
        "array" => value.is_array(),
        "string" => value.is_string(),
        "integer" => value.is_i64() || value.is_u64(),
        "number" => value.is_number(),
        "boolean" => value.is_boolean(),
        "null" => value.is_null(),
        other => panic!("unknown type {other}"),
    };
    if !types.is_empty() && !types.iter().any(has_type) {
        return reject(&format!("no {types:?}"));
    }

    // A null value has no required fields.
    if !value.is_null() {
        for name in schema["required"].as_array().into_iter().flatten() {
            if value.get(name.as_str().unwrap()).is_none() {
                return reject(&format!("{name} is missing"));
            }
        }
    }

    for (name, field) in value.as_object().into_iter().flatten() {
        let json_path = format!("{json_path}.{name}");
        match (schema["properties"].get(name), &schema["additionalProperties"]) {
            (Some(schema), _) => validate_schema(document, schema, field, &json_path)?,
            (None, Value::Object(schema)) => validate_schema(document, &json!(schema), field, &json_path)?,
            (None, _) if schema["properties"].is_object() => {
                return Err(format!("{json_path} is not described"));
            }
            (None, _) => {}
        }
    }

    for (index, item) in value.as_array().into_iter().flatten().enumerate() {
        validate_schema(document, &schema["items"], item, &format!("{json_path}[{index}]"))?;
    }
    Ok(())
}

/// Asserts that a response's status is documented, and that its body matches the schema.
fn assert_described(document: &Value, path: &str, method: &str, status: u16, body: &Value) {
    let operation = &document["paths"][path][method];
    let mut response = &operation["responses"][status.to_string()];
    if let Some(reference) = response["$ref"].as_str() {
        response = document.pointer(reference.trim_start_matches('#')).unwrap();
    }
    let schema = &response["content"]["application/json"]["schema"];
    assert!(schema.is_object(), "{method} {path}: {status} is not described");
    validate_schema(document, schema, body, path).unwrap();
}

#[test]
fn responses_conform_to_the_openapi_document() {
    let cluster = TestCluster::start();
    let served = ServedJobManager::with_alerting(&cluster, "jm");
    let at = served.address();
    let leader = "/v1/streamkeeper/leader";
    let get_leader = || get(at, leader);
    let document = {
        served.wait_for_leadership();
        get_json(at, "/v1/streamkeeper/openapi.json")
    };

    assert_described(&document, leader, "get", 200, &get_leader().json());
    for path in ["/healthz", "/readyz", "/v1/streamkeeper/events"] {
        assert_described(&document, path, "get", 200, &get_json(at, path));
        assert_described(&document, path, "get", 405, &send(at, "POST", path, b"").json());
    }

    let jobs = "/v1/streamkeeper/jobs";
    let job_route = "/v1/streamkeeper/jobs/{jobid}";
    let _worker = cluster.task_manager("a", 2);
    cluster.numbers.allow(TOTAL_NUMBERS / 3);
    let submitted = submit(at, None, "numbers", 2);
    assert_described(&document, jobs, "post", submitted.status, &submitted.json());
    let id = submitted.json()["jobid"].as_str().unwrap().to_owned();

    let get_job_status = |id: &str| {
        let response = get(at, &job_route.replace("{jobid}", id));
        assert_described(&document, job_route, "get", response.status, &response.json());
        response.status
    };
    get_job_status(&id);
    wait_for_tasks(at, &id);
    assert_eq!(
        (get_job_status(&id), get_job_status("xyz"), get_job_status(&"0".repeat(32))),
        (200, 400, 404)
    );

    let overview = "/v1/streamkeeper/overview";
    let listed = get_json(at, &format!("{overview}?search=NUMB&show=running"));
    assert_described(&document, overview, "get", 200, &listed);
    assert_eq!((&listed["jobs"][0]["jobid"], &listed["matching"]), (&json!(id), &json!(1)));
    assert_eq!(get_json(at, &format!("{overview}?show=ended"))["jobs"], json!([]));
    for wrong in ["limit=0", "sort=size", "show=some"] {
        let refused = get(at, &format!("{overview}?{wrong}"));
        assert_eq!(refused.status, 400, "{wrong}");
        assert_described(&document, overview, "get", 400, &refused.json());
    }

    let jobmanagers_route = "/v1/streamkeeper/jobmanagers";
    assert_described(&document, jobmanagers_route, "get", 200, &get_json(at, jobmanagers_route));
    for (status, response) in [
        (409, submit(at, Some(&id), "numbers", 1)),
        (400, submit(at, None, "wrong", 1)),
        (413, send(at, "POST", jobs, &vec![b' '; 5 << 20])),
        (405, send(at, "PUT", jobs, b"")),
    ] {
        assert_eq!(response.status, status, "{response:?}");
        assert_described(&document, jobs, "post", status, &response.json());
    }

    let events = "/v1/streamkeeper/events";
    assert_described(&document, events, "get", 200, &get_json(at, events));
    assert_described(&document, events, "get", 400, &get(at, &format!("{events}?limit=0")).json());

    let upgrade = "/v1/streamkeeper/jobs/{jobid}/upgrade";
    let request_upgrade = |id: &str, body: Value| {
        let response = send(at, "POST", &upgrade.replace("{jobid}", id), body.to_string().as_bytes());
        assert_described(&document, upgrade, "post", response.status, &response.json());
        response
    };
    let last_upgrade = |id: &str| {
        let response = get(at, &upgrade.replace("{jobid}", id));
        assert_described(&document, upgrade, "get", response.status, &response.json());
        response
    };

    let _another = cluster.task_manager("b", 2);
    let body = json!({ "spec": crate::jobs::numbers::spec("numbers", 2) });
    let sql_job =
        send(at, "POST", jobs, body.to_string().as_bytes()).json()["jobid"].as_str().unwrap().to_owned();
    wait_for_tasks(at, &sql_job);
    assert_eq!((last_upgrade(&sql_job).status, last_upgrade("xyz").status), (404, 400));

    let upgrade_body = |name: &str, directory: &str| {
        let spec = crate::jobs::numbers::spec(name, 2);
        json!({ "spec": spec, "savepoint_directory": directory })
    };

    assert_eq!(
        request_upgrade(&id, upgrade_body("numbers", "/tmp")).status,
        400,
        "a compiled program cannot be upgraded to SQL"
    );
    assert_eq!(request_upgrade(&sql_job, json!({})).status, 400);
    assert_eq!(request_upgrade(&sql_job, upgrade_body("wrong", "/tmp")).status, 400);
    assert_eq!(request_upgrade(&sql_job, upgrade_body("numbers", "not/absolute")).status, 400);
    assert_eq!(request_upgrade(&"0".repeat(32), upgrade_body("numbers", "/tmp")).status, 404);
    assert_eq!(
        request_upgrade(&sql_job, upgrade_body("numbers", "/tmp")).status,
        200,
        "the job already runs this version"
    );

    let begun = request_upgrade(&sql_job, upgrade_body("second", "/proc/nowhere"));
    assert_eq!((begun.status, &last_upgrade(&sql_job).json()["id"]), (202, &begun.json()["id"]));
    wait_for("a refusal", || last_upgrade(&sql_job).json()["state"] == "REFUSED");

    for (action, body) in [("reread", r#"{"tables":[]}"#), ("pipeline", r#"{"definition":{}}"#)] {
        let response = send(at, "POST", &format!("{jobs}/{sql_job}/{action}"), body.as_bytes());
        assert_eq!(response.status, 400, "the job is no pipeline: {response:?}");
        assert_described(&document, &format!("{job_route}/{action}"), "post", 400, &response.json());
    }

    let catalog = "/v1/streamkeeper/catalog";
    assert_described(&document, catalog, "get", 200, &get_json(at, catalog));
    for body in [json!({}), json!({ "changes": [{ "what": "object", "database": "a/b", "object": "c" }] })] {
        let response = send(at, "POST", catalog, body.to_string().as_bytes());
        assert_eq!(response.status, 400, "{response:?}");
        assert_described(&document, catalog, "post", 400, &response.json());
    }

    assert_config_routes_documented(at, &document);
    assert_alert_routes_documented(at, &document);
    assert_web_ui_routes_documented(at, &document, &sql_job);

    // Check every documented GET endpoint.
    let described = document["paths"].as_object().unwrap();
    assert_eq!(described.len(), 55);
    let write = "/v1/streamkeeper/writes/{writeid}";
    assert_described(&document, write, "get", 404, &get(at, &write.replace("{writeid}", &id)).json());
    let script = "/v1/streamkeeper/scripts/{scriptid}";
    assert_described(&document, script, "get", 404, &get(at, &script.replace("{scriptid}", &id)).json());
    let is_checked = |path: &&String| {
        described[*path]["get"].is_object()
            && !path.ends_with("/upgrade")
            && *path != write
            && *path != script
    };
    for path in described.keys().filter(is_checked) {
        let path = path.replace("{jobid}", &id).replace("{scope}", "shared/rules");
        assert_ne!(get(at, &path).status, 404, "{path}");
    }

    let wrong = json!({ "jobid": id, "already": "no" });
    let schema = json!({ "$ref": "#/components/schemas/Submitted" });
    assert!(
        validate_schema(&document, &schema, &wrong, "").is_err(),
        "the validator should reject an invalid value"
    );
}

fn assert_web_ui_routes_documented(at: std::net::SocketAddr, document: &Value, job: &str) {
    let get_checked = |path: &str, query: &str| {
        let response = get(at, &format!("{}{query}", path.replace("{jobid}", job)));
        assert_described(document, path, "get", response.status, &response.json());
        (response.status, response.json())
    };

    let trends = "/v1/streamkeeper/trends";
    wait_for("samples", || {
        get_checked(trends, &format!("?job={job}")).1["series"]["rows_in_per_s"].is_array()
    });
    assert_eq!(
        get_checked(trends, "").1["series"]["slots_free"].as_array().map(|values| values.len() > 9),
        Some(false)
    );
    assert_eq!(
        (
            get_checked(trends, "?taskmanager=nobody").1["series"].to_string(),
            get_checked(trends, "?minutes=0").0
        ),
        ("{}".into(), 400)
    );

    assert_eq!(
        get_checked("/v1/streamkeeper/restorable", "").1,
        json!({ "restorable": [] }),
        "no directory is configured"
    );
    assert_eq!(get_checked("/v1/streamkeeper/scaling", "").1["jobs"][0]["scheduler"], "default");
    assert_eq!(get_checked("/v1/streamkeeper/tables", "").1, json!({ "tables": [] }));
    assert_eq!(get_checked("/v1/streamkeeper/lineage/overview", "").1["jobs"], json!([]));
    let needed = get_checked("/v1/streamkeeper/needed-checkpoints", "").1["needed"].clone();
    assert!(needed.as_array().is_some_and(|needed| needed.iter().any(|run| run["job"] == job)), "{needed}");

    // A compiled program's cluster reports SQL as unsupported.
    for path in ["connectors", "doctor", "jobs/{jobid}/sql", "lineage"] {
        assert_eq!(get_checked(&format!("/v1/streamkeeper/{path}"), "").0, 501, "{path}");
    }
    let planned = send(at, "POST", "/v1/streamkeeper/sql", b"{\"script\": \"SHOW TABLES\"}");
    assert_described(document, "/v1/streamkeeper/sql", "post", planned.status, &planned.json());
}

fn assert_config_routes_documented(at: std::net::SocketAddr, document: &Value) {
    let one = "/v1/streamkeeper/config/{scope}";
    let history = "/v1/streamkeeper/config-history/{scope}";
    let request = |method: &str, path: &str, scope: &str, body: Value| {
        let response = send(at, method, &path.replace("{scope}", scope), body.to_string().as_bytes());
        let path = path.split('?').next().unwrap_or(path);
        assert_described(document, path, &method.to_lowercase(), response.status, &response.json());
        (response.status, response.json())
    };
    let put = |scope: &str, body: Value| request("PUT", one, scope, body);
    let read = |path: &str, scope: &str| request("GET", path, scope, json!(null));

    assert_eq!((read(one, "shared/rules").0, read(history, "shared/rules").0), (404, 404));
    let rules =
        |threshold: u64| json!({ "data": { "threshold": threshold }, "comment": "a guess", "author": "ada" });
    assert_eq!(put("shared/rules", rules(5)).1["revision"], 1);
    let with_schema = json!({
        "data": { "threshold": 7 }, "expected_revision": 1,
        "schema": { "type": "object", "properties": { "threshold": { "type": "integer" } } },
    });
    assert_eq!(put("shared/rules", with_schema.clone()).1["revision"], 2);
    assert_eq!(put("shared/rules", with_schema).0, 409, "the expected revision is outdated");

    let wrong = put("shared/rules", json!({ "data": { "threshold": "x" } }));
    assert!(wrong.0 == 400 && wrong.1.to_string().contains("threshold"), "{wrong:?}");
    for (scope, body) in [("nobody/rules", rules(1)), ("shared/rules", json!({})), ("shared/job", rules(1))] {
        assert_eq!(put(scope, body).0, 400, "{scope}");
    }

    let now = read(one, "shared/rules").1;
    assert_eq!((&now["data"]["threshold"], &now["problem"]), (&json!(7), &Value::Null));
    assert_ne!(now["author"], "ada", "the author should default to the client's address");
    assert_eq!(read(&format!("{one}?revision=1"), "shared/rules").1["data"]["threshold"], 5);
    assert_eq!(read(&format!("{one}?revision=9"), "shared/rules").0, 404);
    assert_eq!(read(&format!("{one}?revision=x"), "shared/rules").0, 400);

    let revisions = read(history, "shared/rules").1["revisions"].clone();
    assert_eq!((&revisions[0]["revision"], &revisions[1]["author"]), (&json!(2), &json!("ada")));
    let listed = read("/v1/streamkeeper/config", "").1;
    let in_force = &listed["in_force"][0];
    assert_eq!(
        (&listed["documents"], &in_force["revision"], &in_force["problem"]),
        (&json!(["shared/rules"]), &json!(2), &json!(null))
    );

    // The schema is versioned with the data, so a rollback restores both.
    assert_eq!(put("shared/rules", json!({ "schema": null })).1["revision"], 3);
    assert_eq!(put("shared/rules", json!({ "rollback_to": 1, "expected_revision": 2 })).0, 409);
    assert_eq!(put("shared/rules", json!({ "rollback_to": 1, "data": {} })).0, 400);
    assert_eq!(put("shared/rules", json!({ "rollback_to": 9 })).0, 404);
    assert_eq!(put("shared/none", json!({ "comment": "x" })).0, 404);
    assert_eq!(put("shared/rules", json!({ "rollback_to": 2 })).1["comment"], "rollback to revision 2");
    assert!(read(one, "shared/rules").1["schema"].is_object());

    assert_eq!(request("PATCH", one, "limits", json!({ "set": { "a.b": 1 } })).1["scope"], "shared/limits");
    assert_eq!(request("PATCH", one, "limits", json!({ "unset": ["c"] })).0, 400);
    assert_eq!(request("DELETE", one, "limits", json!({})).1["revision"], 2);
    assert_eq!((request("DELETE", one, "limits", json!({})).0, read(one, "limits").0), (404, 404));

    let znode =
        |path: &str| request("GET", &format!("/v1/streamkeeper/zookeeper?path={path}"), "", json!(null));
    let root = znode("/").1;
    assert!(root["children"].as_array().is_some_and(|names| names.contains(&json!("jobs"))), "{root}");
    let rules = znode("/config/shared/rules").1;
    assert!(rules["text"].as_str().is_some_and(|text| text.contains("\"threshold\":7")), "{rules}");
    assert_eq!((znode("/nothing").0, znode("jobs").0, znode("/../x").0), (404, 400, 400));
    for forbidden in ["%00", "%02", "%C2%87", "%F0%9F%98%80"] {
        assert_eq!(znode(&format!("/jobs/{forbidden}")).0, 400, "{forbidden}");
    }
    let ensemble = request("GET", "/v1/streamkeeper/zookeeper/ensemble", "", json!(null)).1;
    assert_eq!(ensemble["connected"], true);
    assert_eq!(ensemble["servers"][0]["mode"], "standalone", "{ensemble}");
}

fn assert_alert_routes_documented(at: std::net::SocketAddr, document: &Value) {
    let path = "/v1/streamkeeper/alerts";
    let test = "/v1/streamkeeper/alerts/test";
    let post = |path: &str, body: Value| {
        let response = send(at, "POST", path, body.to_string().as_bytes());
        assert_described(document, path, "post", response.status, &response.json());
        (response.status, response.json())
    };
    let change = |change: Value| post(path, json!({ "change": change, "author": "ada" }));

    // A receiver that drops every connection.
    let receiver = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let at_receiver = format!("http://{}", receiver.local_addr().unwrap());
    std::thread::spawn(move || receiver.incoming().for_each(drop));
    let url = format!("{at_receiver}/hunter2");

    let changed = change(json!({
        "rules": { "job-restarts": { "threshold": 5 } },
        "receivers": { "ops": { "webhook": { "url": url }, "severity": "error" } },
    }));
    assert_eq!(changed, (200, json!({ "revision": 1 })));
    assert_eq!(change(json!({ "rules": { "job-restarts": { "for": "1 min" } } })).0, 200);
    assert_eq!(change(json!({ "rules": { "nothing": {} } })).0, 400);
    assert_eq!(post(path, json!({ "change": {}, "expected_revision": 1 })).0, 409);

    let mut listed = Value::Null;
    wait_for("the settings to take effect", || {
        listed = get_json(at, path);
        listed["revision"] == 2
    });
    assert_described(document, path, "get", 200, &listed);
    assert_eq!(listed["receivers"][0]["to"], format!("{at_receiver}/******"));
    let rules = listed["rules"].as_array().unwrap();
    let restarts = rules.iter().find(|rule| rule["name"] == "job-restarts").unwrap();
    assert_eq!((&restarts["threshold"], &restarts["time_ms"]), (&json!(5.0), &json!(60_000)));

    let tried = post(test, json!({}));
    let error = tried.1["receivers"][0]["error"].as_str().unwrap_or_default().to_owned();
    assert!(tried.0 == 200 && !error.is_empty() && !error.contains("hunter2"), "{error}");
    assert_eq!((post(test, json!({ "receiver": "x" })).0, post(test, json!({ "x": 1 })).0), (404, 400));
    assert_alert_actions_documented(at, document);

    // No other endpoint reveals the receiver's URL.
    for path in ["config/alerts", "config-history/alerts", "zookeeper?path=/config/alerts"] {
        let response = get(at, &format!("/v1/streamkeeper/{path}"));
        assert!(response.status == 200 && !response.json().to_string().contains("hunter2"), "{path}");
    }

    let put = json!({ "data": { "rules": 1 } }).to_string();
    assert_eq!(send(at, "PUT", "/v1/streamkeeper/config/alerts", put.as_bytes()).status, 400);
    assert_eq!(change(json!({ "receivers": null })).0, 200);
}

/// Checks the responses of the acknowledge, resolve and silence endpoints. No matching alert fires, but
/// silences can still be created.
fn assert_alert_actions_documented(at: std::net::SocketAddr, document: &Value) {
    let post = |what: &str, body: Value| {
        let path = format!("/v1/streamkeeper/alerts/{what}");
        let response = send(at, "POST", &path, body.to_string().as_bytes());
        assert_described(document, &path, "post", response.status, &response.json());
        (response.status, response.json())
    };

    for what in ["acknowledge", "resolve"] {
        let none = json!({ "rule": "certificate" });
        assert_eq!((post(what, none).0, post(what, json!({ "for": "1 h" })).0), (404, 400));
    }

    assert_eq!(post("silence", json!({ "rule": "nothing", "for": "1 h" })).0, 404);
    assert_eq!((post("silence", json!({})).0, post("silence", json!({ "for": "x" })).0), (400, 400));

    let silence =
        json!({ "rule": "taskmanager-lost", "for": "1 h", "comment": "new disks", "author": "ann" });
    assert!(post("silence", silence).1["until_ms"].is_i64());
    let silences = || get_json(at, "/v1/streamkeeper/alerts")["silences"].clone();
    assert_eq!((&silences()[0]["by"], &silences()[0]["comment"]), (&json!("ann"), &json!("new disks")));

    assert_eq!(
        post("silence", json!({ "rule": "taskmanager-lost", "for": "0 s" })).1["until_ms"],
        json!(null)
    );
    assert_eq!(silences(), json!([]));
}
