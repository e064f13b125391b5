//! The keeper: a ZooKeeper-compatible server.
//!
//! A client's write request ([`streamkeeper_zk_client::proto`]) becomes a transaction, is logged, and is
//! applied to the tree of znodes ([`streamkeeper_keeper_database`]).
//!
//! To embed the server in another process, in memory and on a free local port:
//!
//! ```
//! use std::time::Duration;
//!
//! use streamkeeper_zk_client::acl::OPEN_ACL_UNSAFE;
//! use streamkeeper_zk_client::client::{Client, Create};
//! use streamkeeper_keeper::server::{Keeper, ServerOptions};
//!
//! let keeper = Keeper::start(ServerOptions::default())?;
//! let address = keeper.client_address().expect("the options name an address");
//!
//! let mut client = Client::connect(&address.to_string(), Duration::from_secs(10))?;
//! client.create("/config", Some(b"v1"), OPEN_ACL_UNSAFE.clone(), Create::Persistent)?;
//! let (data, stat) = client.get_data("/config", false)?;
//! assert_eq!((data.as_deref(), stat.version), (Some(&b"v1"[..]), 0));
//! client.close()?;
//!
//! keeper.stop()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! To run it with a data directory, configured with `zoo.cfg` keys:
//!
//! ```
//! use streamkeeper_keeper::config::Config;
//! use streamkeeper_keeper::server::Keeper;
//! # let directory = std::env::temp_dir().join(format!("keeper-doc-{}", std::process::id()));
//!
//! let directory = directory.display().to_string();
//! let (config, warnings) = Config::from_pairs([
//!     ("dataDir", directory.as_str()),
//!     ("clientPort", "0"),
//!     ("clientPortAddress", "127.0.0.1"),
//!     ("admin.enableServer", "false"),
//! ])?;
//! assert!(warnings.is_empty());
//! let keeper = Keeper::from_config(&config, "")?;
//! println!("clients connect to {}", keeper.client_address().expect("clientPort is set"));
//! keeper.stop()?;
//! # std::fs::remove_dir_all(&directory)?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

pub mod access;
pub mod admin;
pub mod authentication;
pub mod bench;
pub mod config;
pub mod core;
pub mod ensemble;
pub mod four_letter;
mod member_status;
pub mod metrics;
mod sasl_exchange;
pub mod server;
pub mod session;
pub mod shell;
pub mod tls;
pub mod watch;
