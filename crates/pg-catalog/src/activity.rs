//! The rows of `pg_stat_activity`.

use std::net::SocketAddr;
use std::time::SystemTime;

use crate::plan::Row;
use crate::{Value, time};

/// A connection to the server, and its latest statement.
#[derive(Debug, Clone)]
pub struct Activity {
    /// The process id that identifies the connection to clients.
    pub process_id: i32,
    /// The authenticated user.
    pub user: String,
    /// The database that the client requested when it connected.
    pub database: String,
    /// The setting `application_name`.
    pub application: String,
    /// The client's address, or `None` if the querying user may not see it.
    pub address: Option<SocketAddr>,
    /// When the client connected.
    pub backend_start: SystemTime,
    /// When the latest statement started.
    pub query_start: Option<SystemTime>,
    /// When the state last changed.
    pub state_change: SystemTime,
    /// The connection's state, such as `active` or `idle`. `None` if the querying user may not see it.
    pub state: Option<&'static str>,
    /// The latest statement.
    pub query: String,
}

impl Activity {
    /// An idle connection that has just been opened.
    pub fn new(process_id: i32, user: &str, database: &str) -> Self {
        let now = SystemTime::now();
        Self {
            process_id,
            user: user.to_owned(),
            database: database.to_owned(),
            application: String::new(),
            address: None,
            backend_start: now,
            query_start: None,
            state_change: now,
            state: Some("idle"),
            query: String::new(),
        }
    }

    /// Converts the connection to a row of [`Store::Activity`](crate::store::Store::Activity).
    pub(crate) fn into_row(self) -> Row {
        let instant = |at: SystemTime| Value::Int(time::to_postgres_micros(at));
        Row::from([
            self.process_id.into(),
            self.user.into(),
            self.database.into(),
            self.application.into(),
            self.address.map(|address| address.ip().to_string()).into(),
            self.address.map(|address| i32::from(address.port())).into(),
            instant(self.backend_start),
            self.query_start.map(instant).into(),
            self.state.map(|_| instant(self.state_change)).into(),
            self.state.into(),
            self.query.into(),
        ])
    }
}
