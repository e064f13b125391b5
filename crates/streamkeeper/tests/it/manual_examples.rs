//! The manual's Rust examples define the supported API, so each is compiled. The complete programs are doctests
//! of the facade, and this file gives the fragments their context.

use serde::{Deserialize, Serialize};
use streamkeeper::prelude::*;

use crate::manual::collect_files;
use crate::support::repository_root;

type Outcome = std::result::Result<(), Box<dyn std::error::Error>>;

/// The pages that `src/lib.rs` includes as doctests.
const DOCTEST_PAGES: &[&str] = &["docs/guides/datastream.md"];

#[test]
fn each_rust_example_of_the_manual_is_compiled() {
    let without_spaces = |text: &str| text.split_whitespace().collect::<String>();
    let compiled = without_spaces(include_str!("manual_examples.rs"));

    let mut pages = Vec::new();
    collect_files(&repository_root().join("docs"), "md", &mut pages);
    pages.retain(|page| !DOCTEST_PAGES.iter().any(|doctest| page.ends_with(doctest)));

    let mut example_count = 0;
    for page in pages {
        let text = std::fs::read_to_string(&page).expect("page should be readable");
        for rest in text.split("```rust\n").skip(1) {
            let (example, _) = rest.split_once("```").expect("fence should be closed");
            assert!(
                compiled.contains(&without_spaces(example)),
                "{}: add this here:\n{example}",
                page.display()
            );
            example_count += 1;
        }
    }
    assert!(example_count > 0);
}

#[test]
#[rustfmt::skip]
fn keeper_is_embedded() -> Outcome {
    use std::time::Duration;

    use streamkeeper_keeper::server::{Keeper, ServerOptions};
    use streamkeeper_zk_client::acl::OPEN_ACL_UNSAFE;
    use streamkeeper_zk_client::client::{Client, Create};

    let keeper = Keeper::start(ServerOptions::default())?;           // in memory, on a free port of 127.0.0.1
    let address = keeper.client_address().expect("the options name an address");
    let mut client = Client::connect(&address.to_string(), Duration::from_secs(10))?;
    client.create("/config", Some(b"v1"), OPEN_ACL_UNSAFE.clone(), Create::Persistent)?;
    keeper.stop()?;                                                  // flushes acknowledged writes, closes the sockets
    Ok(())
}

#[expect(dead_code, reason = "it only has to compile")]
fn keeper_persists_its_data(config: &streamkeeper_keeper::config::Config) -> Outcome {
    use streamkeeper_keeper::server::{Keeper, ServerOptions, StorageOptions};

    Keeper::start(ServerOptions { storage: Some(StorageOptions::new("data")), ..ServerOptions::default() })?;
    Keeper::from_config(config, "")?;
    Ok(())
}

#[expect(dead_code, reason = "it only has to compile")]
fn closure_is_registered(tables: &StreamTableEnvironment) -> Outcome {
    tables.create_temporary_function("plus", |a: i64, b: i64| a + b)?;
    Ok(())
}

#[expect(dead_code, reason = "it only has to compile")]
#[rustfmt::skip]
fn topic_is_copied(env: &StreamExecutionEnvironment) {
    #[derive(Clone, Serialize, Deserialize, Record)]
    struct Order {
        id: i64,
    }

    let orders = env.from_source(KafkaSource::<Order>::new("localhost:9092", "orders").group_id("shop").earliest());
    orders.sink_to(KafkaSink::new("localhost:9092", "copies").exactly_once("copies"));
}

#[expect(dead_code, reason = "it only has to compile")]
fn state_is_migrated() -> StateDescriptor {
    mod before {
        pub(super) type Account = i32;
    }
    type Account = i64;

    StateDescriptor::new("account").migrate(|old: before::Account| Account::from(old))
}
