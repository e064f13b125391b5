//! Shell commands for znodes and their data.

use streamkeeper_keeper_database::owner::MAX_TTL_MS;
use streamkeeper_text::base64;
use streamkeeper_zk_client::acl::OPEN_ACL_UNSAFE;
use streamkeeper_zk_client::client::{Client, Create};
use streamkeeper_zk_client::proto::{Code, Request};

use super::words::Arguments;
use super::{CommandError, Context, format};

/// Whether to set a watch: with `-w`, or with zkCli's deprecated extra word after the path.
fn wants_watch(context: &mut Context, name: &str, arguments: &Arguments) -> Result<bool, CommandError> {
    if arguments.operand(1).is_some() {
        writeln!(context.err, "'{name} path [watch]' is deprecated; use '{name} -w path'")?;
    }
    Ok(arguments.has("w") || arguments.operand(1).is_some())
}

pub(super) fn create(context: &mut Context, arguments: &Arguments) -> Result<(), CommandError> {
    let usage = |text: &str| Err(CommandError::Usage(text.to_owned()));
    let ttl = arguments.number::<i64>("t")?;
    let create = match (arguments.has("e"), arguments.has("s"), arguments.has("c"), ttl) {
        (true, _, true, _) | (_, true, true, _) => {
            return usage(
                "-c cannot be combined with -e or -s: containers are neither ephemeral nor sequential",
            );
        }
        (true, _, _, Some(_)) => return usage("-t cannot be combined with -e"),
        (_, _, true, Some(_)) => return usage("-t cannot be combined with -c"),
        (_, _, _, Some(ttl)) if !(1..=MAX_TTL_MS).contains(&ttl) => {
            return Err(CommandError::Usage(format!("-t must be between 1 and {MAX_TTL_MS} ms, not {ttl}")));
        }
        (true, true, ..) => Create::EphemeralSequential,
        (true, false, ..) => Create::Ephemeral,
        (_, true, _, Some(ttl)) => Create::TtlSequential(ttl),
        (_, true, _, None) => Create::PersistentSequential,
        (_, _, true, _) => Create::Container,
        (.., Some(ttl)) => Create::Ttl(ttl),
        _ => Create::Persistent,
    };

    let path = arguments.required(0, "path")?;
    let sequential = matches!(
        create,
        Create::EphemeralSequential | Create::PersistentSequential | Create::TtlSequential(_)
    );
    // Validate with a digit appended, because a sequential znode's name may be only its sequence number.
    super::words::check_path(&if sequential { format!("{path}1") } else { path.to_owned() })?;
    let data = arguments.operand(1).map(str::as_bytes);
    let acl = match arguments.operand(2) {
        Some(text) => format::parse_acls(text).map_err(CommandError::Usage)?,
        None => OPEN_ACL_UNSAFE.clone(),
    };

    let created = context.link.client()?.create(path, data, acl, create)?;
    writeln!(context.err, "Created {created}")?;
    Ok(())
}

pub(super) fn delete(context: &mut Context, arguments: &Arguments) -> Result<(), CommandError> {
    let path = arguments.path()?;
    let mut version = arguments.number("v")?;
    if let Some(text) = arguments.operand(1) {
        writeln!(context.err, "'delete path [version]' is deprecated; use 'delete -v version path'")?;
        let number = text
            .parse()
            .map_err(|_| CommandError::Usage(format!("the version must be a number, not `{text}`")))?;
        version = version.or(Some(number));
    }
    context.link.client()?.delete(path, version.unwrap_or(-1))?;
    Ok(())
}

/// Visits a subtree in pre-order with sorted children, and skips concurrently deleted znodes. Returns the
/// paths that were watched.
pub(super) fn visit_subtree(
    client: &mut Client,
    root: &str,
    watch: bool,
    visit: &mut dyn FnMut(&mut Client, &str) -> Result<(), CommandError>,
) -> Result<Vec<String>, CommandError> {
    let mut watched = Vec::new();
    let mut stack = vec![root.to_owned()];
    while let Some(path) = stack.pop() {
        let mut children = match client.get_children(&path, watch) {
            Ok(children) => children,
            Err(error) if error.code() == Some(Code::NoNode) && path != root => continue,
            Err(error) => return Err(error.into()),
        };
        visit(client, &path)?;
        children.sort_unstable_by(|a, b| b.cmp(a));
        let base = if path == "/" { "" } else { path.as_str() };
        stack.extend(children.iter().map(|child| format!("{base}/{child}")));
        if watch {
            watched.push(path);
        }
    }
    Ok(watched)
}

pub(super) fn delete_all(context: &mut Context, arguments: &Arguments) -> Result<(), CommandError> {
    let path = arguments.path()?;
    let batch_size: usize = arguments.number("b")?.unwrap_or(1000);
    if batch_size == 0 {
        return Err(CommandError::Usage("-b must be at least 1".to_owned()));
    }

    let client = context.link.client()?;
    let mut paths = Vec::new();
    visit_subtree(client, path, false, &mut |_, path| {
        paths.push(path.to_owned());
        Ok(())
    })?;

    // Delete children first, and skip `/`, which cannot be deleted.
    paths.retain(|path| path != "/");
    paths.reverse();
    let mut first_error = None;
    for batch in paths.chunks(batch_size) {
        let delete = |path: &String| Request::Delete { path: path.clone().into(), version: -1 };
        let results = client.multi(batch.iter().map(delete).collect())?;
        first_error = first_error.or_else(|| {
            let failed = results.iter().position(|result| !matches!(result.err, 0 | -2))?;
            Some(format::server_error(results[failed].err, batch.get(failed).map_or("", String::as_str)))
        });
    }

    match first_error {
        Some(reason) => {
            Err(CommandError::Other(format!("Failed to delete some node(s) in the subtree! {reason}")))
        }
        None => Ok(()),
    }
}

pub(super) fn get(context: &mut Context, arguments: &Arguments) -> Result<(), CommandError> {
    let path = arguments.path()?;
    let watch = wants_watch(context, "get", arguments)?;
    let (data, stat) = context.link.client()?.get_data(path, watch)?;
    if watch {
        context.link.watches.data.push(path.to_owned().into());
    }
    let data = data.as_deref().unwrap_or(b"null");
    if arguments.has("x") {
        writeln!(context.out, "{}", format::hex_dump(data))?;
    } else if arguments.has("b") {
        let mut text = String::new();
        base64::append(data, &mut text);
        writeln!(context.out, "{text}")?;
    } else {
        writeln!(context.out, "{}", String::from_utf8_lossy(data))?;
    }
    if arguments.has("s") {
        write!(context.out, "{}", format::stat(&stat))?;
    }
    Ok(())
}

pub(super) fn set(context: &mut Context, arguments: &Arguments) -> Result<(), CommandError> {
    let path = arguments.path()?;
    let text = arguments.required(1, "data")?;
    let data = match arguments.has("b") {
        true => {
            let mut bytes = Vec::new();
            if !base64::decode(text.as_bytes(), &mut bytes) {
                return Err(CommandError::Usage(format!("`{text}` is not base64")));
            }
            bytes
        }
        false => text.as_bytes().to_vec(),
    };
    let version = arguments.number("v")?.unwrap_or(-1);
    let stat = context.link.client()?.set_data(path, Some(&data), version)?;
    if arguments.has("s") {
        write!(context.out, "{}", format::stat(&stat))?;
    }
    Ok(())
}

pub(super) fn ls(context: &mut Context, arguments: &Arguments) -> Result<(), CommandError> {
    let path = arguments.path()?;
    let watch = wants_watch(context, "ls", arguments)?;
    let client = context.link.client()?;

    if arguments.has("R") {
        let watched =
            visit_subtree(client, path, watch, &mut |_, path| Ok(writeln!(context.out, "{path}")?))?;
        context.link.watches.child.extend(watched.into_iter().map(Into::into));
        return Ok(());
    }

    let (mut children, stat) = client.get_children2(path, watch)?;
    if watch {
        context.link.watches.child.push(path.to_owned().into());
    }

    children.sort_unstable();
    writeln!(context.out, "[{}]", children.join(", "))?;
    if arguments.has("s") {
        write!(context.out, "{}", format::stat(&stat))?;
    }
    Ok(())
}

pub(super) fn stat(context: &mut Context, arguments: &Arguments) -> Result<(), CommandError> {
    let path = arguments.path()?;
    let watch = wants_watch(context, "stat", arguments)?;
    let stat = context.link.client()?.exists(path, watch)?;
    if watch {
        let watches = &mut context.link.watches;
        let list = if stat.is_some() { &mut watches.data } else { &mut watches.exist };
        list.push(path.to_owned().into());
    }
    let stat = stat.ok_or_else(|| CommandError::Other(format::server_error(Code::NoNode as i32, path)))?;
    write!(context.out, "{}", format::stat(&stat))?;
    Ok(())
}

pub(super) fn sync(context: &mut Context, arguments: &Arguments) -> Result<(), CommandError> {
    context.link.client()?.sync(arguments.path()?)?;
    writeln!(context.out, "Sync is OK")?;
    Ok(())
}

pub(super) fn all_children_number(context: &mut Context, arguments: &Arguments) -> Result<(), CommandError> {
    let number = context.link.client()?.get_all_children_number(arguments.path()?)?;
    writeln!(context.out, "{number}")?;
    Ok(())
}

pub(super) fn ephemerals(context: &mut Context, arguments: &Arguments) -> Result<(), CommandError> {
    let prefix = arguments.operand(0).unwrap_or("/");
    super::words::check_path(prefix)?;
    let paths = context.link.client()?.get_ephemerals(prefix)?;
    writeln!(context.out, "[{}]", paths.join(", "))?;
    Ok(())
}
