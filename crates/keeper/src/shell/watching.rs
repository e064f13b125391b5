//! Shell commands for watches.

use std::time::Duration;

use streamkeeper_zk_client::client::{AddWatchMode, Error};
use streamkeeper_zk_client::proto::WatcherType;

use super::words::Arguments;
use super::{CommandError, Context, format};

pub(super) fn add_watch(context: &mut Context, arguments: &Arguments) -> Result<(), CommandError> {
    let path = arguments.path()?;
    let mode = match arguments.value("m").map(str::to_lowercase).as_deref() {
        None | Some("persistent_recursive") => AddWatchMode::PersistentRecursive,
        Some("persistent") => AddWatchMode::Persistent,
        Some(other) => return Err(CommandError::Usage(format!("unknown mode {other}"))),
    };
    register_watch(context, path, mode)
}

fn register_watch(context: &mut Context, path: &str, mode: AddWatchMode) -> Result<(), CommandError> {
    context.link.client()?.add_watch(path, mode)?;
    let watches = &mut context.link.watches;
    let list = match mode {
        AddWatchMode::Persistent => &mut watches.persistent,
        AddWatchMode::PersistentRecursive => &mut watches.persistent_recursive,
    };
    if !list.iter().any(|watched| watched == path) {
        list.push(path.to_owned().into());
    }
    Ok(())
}

pub(super) fn remove_watches(context: &mut Context, arguments: &Arguments) -> Result<(), CommandError> {
    let path = arguments.path()?;
    let kinds = [
        ("c", WatcherType::Children),
        ("d", WatcherType::Data),
        ("p", WatcherType::Persistent),
        ("r", WatcherType::PersistentRecursive),
    ];
    let given = kinds.into_iter().find(|(option, _)| arguments.has(option));
    let kind = given.map_or(WatcherType::Any, |(_, kind)| kind);

    let removal = context.link.client().and_then(|client| Ok(client.remove_watches(path, kind)?));
    if let Err(problem) = removal {
        let is_disconnected = matches!(&problem, CommandError::NotConnected)
            || matches!(&problem, CommandError::Client(error) if error.code().is_none());
        // With `-l` and no connection, removing the watches locally is enough.
        if !(arguments.has("l") && is_disconnected) {
            return Err(problem);
        }
    }

    let watches = &mut context.link.watches;
    let lists = [
        (WatcherType::Children, &mut watches.child),
        (WatcherType::Data, &mut watches.data),
        (WatcherType::Data, &mut watches.exist),
        (WatcherType::Persistent, &mut watches.persistent),
        (WatcherType::PersistentRecursive, &mut watches.persistent_recursive),
    ];
    for (list_kind, list) in lists {
        if kind == WatcherType::Any || kind == list_kind {
            list.retain(|watched| watched != path);
        }
    }
    Ok(())
}

/// Prints one line per change at or below a path, until the process is interrupted or, in the interactive
/// shell, Enter is pressed.
pub(super) fn watch(context: &mut Context, arguments: &Arguments) -> Result<(), CommandError> {
    let path = arguments.path()?;
    register_watch(context, path, AddWatchMode::PersistentRecursive)?;
    if context.stops_on_enter {
        writeln!(context.err, "following {path}; press Enter to stop")?;
    }

    while !(context.should_stop)() {
        for notification in context.link.poll_notifications(Duration::from_millis(100)) {
            let event = format::event(notification.event_type());
            writeln!(context.out, "{event} {}", notification.path)?;
        }
        context.out.flush()?;
        // Reconnecting restores the watch, unless the session has expired.
        match context.link.client() {
            Ok(_) => {}
            Err(problem @ (CommandError::Client(Error::SessionExpired) | CommandError::NotConnected)) => {
                return Err(problem);
            }
            Err(_) => std::thread::sleep(Duration::from_millis(500)),
        }
    }

    let client = context.link.client()?;
    // Servers before 3.9 cannot remove persistent watches by type, so remove all watches of the path.
    if client.remove_watches(path, WatcherType::PersistentRecursive).is_err() {
        client.remove_watches(path, WatcherType::Any)?;
    }
    context.link.watches.persistent_recursive.retain(|watched| watched != path);
    Ok(())
}
