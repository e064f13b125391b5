"""Mutations in the asynchronous ZooKeeper sessions. test_mutations.py runs this script."""

from mutate import main

# name, file, text, text in its place
MUTATIONS = [
    ("no pings are sent", "connection.rs", "dispatcher.send_unawaited(&Request::Ping);", ""),
    ("a read-only server is used", "connection.rs", "if negotiated.read_only {", "if false {"),
    ("missing credentials are noticed only later", "connection.rs", "link.confirm(&Request::Ping).await?;", ""),
    ("the last server is tried first", "connection.rs", "self.servers.rotate_left(1);", ""),
    ("the last seen zxid is not sent", "session_task.rs", "session.is_some() && !is_long_outage", "false"),
    ("a restored server is never accepted", "session_task.rs", "session.is_some() && !is_long_outage", "true"),
    ("a lost connection loses the session", "session_task.rs", "self.step(Event::Disconnected)", "self.step(Event::Expired)"),
    ("watches are not set on a new connection", "dispatcher.rs", "self.set_watch(&mut state, key);", ""),
    ("a shared watch is removed too early", "dispatcher.rs", "!state.watchers.is_watched(&key.path) && ", ""),
    ("a full queue drops events silently", "watch.rs", "=> self.send(Ok(WatchEvent::Watching)),", "=> {}"),
]

main("crates/zookeeper/src", MUTATIONS, ["-p", "streamkeeper-zookeeper", "--lib", "--test", "it"])
