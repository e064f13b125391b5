//! The shell's connection, which restores its session, credentials and watches when it reconnects.

use std::time::{Duration, Instant};

use streamkeeper_zk_client::client::{Client, Error, Notification, Options};
use streamkeeper_zk_client::proto::{EventType, SetWatches};

use super::CommandError;

/// A connection that reconnects after a loss, with its session, identities and watches.
pub(super) struct Link {
    servers: String,
    options: Options,
    client: Option<Client>,
    is_disconnected: bool,
    identities: Vec<(String, Vec<u8>)>,
    /// The active watches, which are registered again after a reconnect.
    pub(super) watches: SetWatches<'static>,
}

impl Link {
    pub(super) fn new(servers: &str, options: Options) -> Self {
        Link {
            servers: servers.to_owned(),
            options,
            client: None,
            is_disconnected: false,
            identities: Vec::new(),
            watches: SetWatches::default(),
        }
    }

    /// Opens a session. With `retry`, retries until the timeout.
    pub(super) fn connect(&mut self, servers: Option<&str>, retry: bool) -> Result<(), CommandError> {
        self.close();
        if let Some(servers) = servers {
            self.servers = servers.to_owned();
        }
        let deadline = Instant::now() + self.options.timeout;
        loop {
            match Client::connect_with(&self.servers, self.options.clone()) {
                Ok(client) => {
                    self.client = Some(client);
                    self.is_disconnected = false;
                    return Ok(());
                }
                Err(error @ Error::Address(_)) => return Err(error.into()),
                Err(_) if retry && Instant::now() < deadline => {
                    std::thread::sleep(Duration::from_millis(100));
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Ends the session, if there is one.
    pub(super) fn close(&mut self) {
        if let Some(client) = self.client.take()
            && !self.is_disconnected
        {
            // Ignore an error: if the close request is lost, the session expires instead.
            let _ = client.close();
        }
        self.identities.clear();
        self.watches = SetWatches::default();
    }

    /// Returns the client, after reconnecting if the connection was lost.
    pub(super) fn client(&mut self) -> Result<&mut Client, CommandError> {
        if self.is_disconnected {
            self.restore_session()?;
        }
        self.client.as_mut().ok_or(CommandError::NotConnected)
    }

    fn restore_session(&mut self) -> Result<(), CommandError> {
        let Some(client) = &mut self.client else { return Ok(()) };
        if let Err(error) = client.reconnect() {
            if matches!(error, Error::SessionExpired) {
                self.client = None;
                self.is_disconnected = false;
            }
            return Err(error.into());
        }
        self.is_disconnected = false;
        for (scheme, auth) in &self.identities {
            client.auth(scheme, auth)?;
        }
        let watches = SetWatches { relative_zxid: client.last_zxid(), ..self.watches.clone() };
        if watches != (SetWatches { relative_zxid: watches.relative_zxid, ..SetWatches::default() }) {
            client.set_watches(watches)?;
        }
        Ok(())
    }

    /// Stores credentials, to send them again after a reconnect.
    pub(super) fn add_identity(&mut self, scheme: &str, auth: &[u8]) {
        self.identities.push((scheme.to_owned(), auth.to_vec()));
    }

    /// Marks the connection as lost if the error indicates that.
    pub(super) fn record_error(&mut self, command_error: &CommandError) {
        if let CommandError::Client(error) = command_error {
            self.is_disconnected |= error.is_connection_loss();
        }
    }

    /// Waits up to `timeout` for notifications. Returns an empty list while disconnected.
    pub(super) fn poll_notifications(&mut self, timeout: Duration) -> Vec<Notification> {
        let connected = if self.is_disconnected { None } else { self.client.as_mut() };
        let Some(client) = connected else {
            std::thread::sleep(timeout);
            return Vec::new();
        };
        let mut notifications = Vec::new();
        match client.notification(timeout) {
            Ok(first) => notifications.extend(first),
            Err(_) => self.is_disconnected = true,
        }
        notifications.extend(client.queued_notifications());
        for notification in &notifications {
            self.remove_fired_watches(notification);
        }
        notifications
    }

    /// Removes the one-shot watches that this notification has consumed.
    fn remove_fired_watches(&mut self, notification: &Notification) {
        let path = notification.path.as_str();
        let children_changed = notification.event_type() == Some(EventType::NodeChildrenChanged);
        let deleted = notification.event_type() == Some(EventType::NodeDeleted);
        if !children_changed {
            self.watches.data.retain(|watched| watched != path);
            self.watches.exist.retain(|watched| watched != path);
        }
        if children_changed || deleted {
            self.watches.child.retain(|watched| watched != path);
        }
    }

    /// The connection state, as zkCli's prompt shows it.
    pub(super) fn state(&self) -> &'static str {
        match &self.client {
            None => "CLOSED",
            Some(_) if self.is_disconnected => "CONNECTING",
            Some(client) if client.is_read_only() => "CONNECTEDREADONLY",
            Some(_) => "CONNECTED",
        }
    }

    /// The connect string.
    pub(super) fn servers(&self) -> &str {
        &self.servers
    }
}
