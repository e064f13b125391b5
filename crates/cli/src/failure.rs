//! The error of a command: a message and an exit code.

use streamkeeper_node::live_config;

use crate::commands::config;

/// A command's error message and exit code.
#[derive(Debug)]
pub struct Failure {
    /// For standard error.
    pub message: String,
    /// Exit code.
    pub code: u8,
}

impl From<streamkeeper_cluster::Error> for Failure {
    fn from(error: streamkeeper_cluster::Error) -> Self {
        Self::job(error)
    }
}

impl Failure {
    /// A job failed: exit code 1.
    pub fn job(message: impl std::fmt::Display) -> Self {
        Self { message: format!("error: {message}"), code: 1 }
    }

    /// Documents of the configuration cannot be had.
    pub fn live_config(error: live_config::Error) -> Self {
        match error {
            live_config::Error::NoZooKeeper | live_config::Error::Login(_) => Self::usage(error),
            live_config::Error::Coordination(error) => config::failure(error),
            live_config::Error::TooLarge(_) | live_config::Error::Thread(_) => Self::job(error),
        }
    }

    /// The user's text or options are wrong: exit code 2.
    pub fn usage(message: impl std::fmt::Display) -> Self {
        Self { message: format!("error: {message}"), code: 2 }
    }
}
