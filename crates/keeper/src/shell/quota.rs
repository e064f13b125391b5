//! Shell commands for quotas, which are znodes below `/zookeeper/quota` that hold a subtree's limits and
//! usage.

use streamkeeper_keeper_database::tree::StatsTrack;
use streamkeeper_zk_client::acl::OPEN_ACL_UNSAFE;
use streamkeeper_zk_client::client::{Client, Create};
use streamkeeper_zk_client::proto::Code;

use super::words::Arguments;
use super::{CommandError, Context};

const QUOTA_ROOT: &str = "/zookeeper/quota";
/// The name of the znode that holds a quota's limits.
const LIMITS_ZNODE: &str = "zookeeper_limits";
/// The name of the znode that holds a quota's current usage.
const STATS_ZNODE: &str = "zookeeper_stats";

/// The command options and their quota keys: the soft and hard limits on znode count and bytes.
const QUOTA_KEYS_BY_OPTION: [(&str, &str); 4] =
    [("n", "count"), ("b", "bytes"), ("N", "countHardLimit"), ("B", "byteHardLimit")];

/// The option name, quota key and value of the limit option that was given. Several are an error.
fn selected_limit(arguments: &Arguments) -> Result<Option<(&'static str, &'static str, &str)>, CommandError> {
    let mut given = QUOTA_KEYS_BY_OPTION
        .iter()
        .filter_map(|(option, key)| Some((*option, *key, arguments.value(option)?)));
    let first = given.next();
    match given.next() {
        Some((option, ..)) => {
            Err(CommandError::Usage(format!("-{option} cannot be combined with another limit")))
        }
        None => Ok(first),
    }
}

fn read_quota(client: &mut Client, path: &str) -> Result<StatsTrack, CommandError> {
    let (data, _) = client.get_data(path, false)?;
    Ok(StatsTrack::parse(data.as_deref().unwrap_or_default()))
}

fn is_missing(problem: &CommandError) -> bool {
    matches!(problem, CommandError::Client(error) if error.code() == Some(Code::NoNode))
}

pub(super) fn list(context: &mut Context, arguments: &Arguments) -> Result<(), CommandError> {
    let path = arguments.path()?;
    let limits = format!("{QUOTA_ROOT}{path}/{LIMITS_ZNODE}");
    writeln!(context.err, "absolute path is {limits}")?;
    let client = context.link.client()?;
    let limits_and_stats = read_quota(client, &limits)
        .and_then(|limits| Ok((limits, read_quota(client, &format!("{QUOTA_ROOT}{path}/{STATS_ZNODE}"))?)));
    match limits_and_stats {
        Ok((limits, stats)) => {
            writeln!(context.out, "Output quota for {path} {limits}")?;
            writeln!(context.out, "Output stat for {path} {stats}")?;
        }
        Err(problem) if is_missing(&problem) => writeln!(context.err, "quota for {path} does not exist.")?,
        Err(problem) => return Err(problem),
    }
    Ok(())
}

pub(super) fn set(context: &mut Context, arguments: &Arguments) -> Result<(), CommandError> {
    let path = arguments.path()?;
    if path.starts_with(QUOTA_ROOT) {
        return Err(CommandError::Other(format!("cannot set a quota under the path: {QUOTA_ROOT}")));
    }
    let Some((option, key, value)) = selected_limit(arguments)? else {
        return Err(CommandError::Usage("one of -n, -b, -N, -B is required".to_owned()));
    };
    let min = i64::from(key.starts_with("count"));
    let value: i64 = value.parse().ok().filter(|value| *value >= min).ok_or_else(|| {
        CommandError::Usage(format!("-{option} needs a number of at least {min}, not `{value}`"))
    })?;

    let client = context.link.client()?;
    if client.exists(path, false)?.is_none() {
        return Err(CommandError::Other(format!("{path} does not exist.")));
    }
    reject_nested(client, path)?;

    client.create_all(&format!("{QUOTA_ROOT}{path}"))?;
    let limits_path = format!("{QUOTA_ROOT}{path}/{LIMITS_ZNODE}");
    let stats_path = format!("{QUOTA_ROOT}{path}/{STATS_ZNODE}");
    let mut limits = StatsTrack::default();
    for (_, key) in QUOTA_KEYS_BY_OPTION {
        limits.set(key, -1);
    }
    let acl = || OPEN_ACL_UNSAFE.clone();
    match read_quota(client, &limits_path) {
        Ok(mut existing_limits) => {
            existing_limits.set(key, value);
            client.set_data(&limits_path, Some(existing_limits.to_string().as_bytes()), -1)?;
        }
        Err(problem) if is_missing(&problem) => {
            limits.set(key, value);
            client.create(&limits_path, Some(limits.to_string().as_bytes()), acl(), Create::Persistent)?;
            client.create(&stats_path, Some(b"count=0,bytes=0"), acl(), Create::Persistent)?;
        }
        Err(problem) => return Err(problem),
    }

    let stats = read_quota(client, &stats_path)?;
    let usage = stats.get(if key.starts_with("count") { "count" } else { "bytes" });
    if value < usage {
        let what = if key.starts_with("count") { "count" } else { "bytes" };
        writeln!(
            context.out,
            "[Warning]: the {what} quota is less than the current usage of {path}: {usage}"
        )?;
    }
    Ok(())
}

/// Rejects a quota whose subtree is inside, or contains, another quota's subtree.
fn reject_nested(client: &mut Client, path: &str) -> Result<(), CommandError> {
    let ends = path.match_indices('/').map(|(at, _)| at).filter(|at| *at > 0);
    for parent in ends.map(|end| &path[..end]) {
        if client.exists(&format!("{QUOTA_ROOT}{parent}/{LIMITS_ZNODE}"), false)?.is_some() {
            return Err(CommandError::Other(format!("{path} has a parent {parent} which has a quota")));
        }
    }
    let quota_path = format!("{QUOTA_ROOT}{path}");
    let visited =
        super::znodes::visit_subtree(client, &quota_path, false, &mut |_, descendant| match descendant
            .strip_suffix(LIMITS_ZNODE)
            .and_then(|descendant| descendant.strip_suffix('/'))
        {
            Some(limited) if limited != quota_path => {
                let child = limited.strip_prefix(QUOTA_ROOT).unwrap_or(limited);
                Err(CommandError::Other(format!("{path} has a child {child} which has a quota")))
            }
            _ => Ok(()),
        });
    match visited {
        Err(problem) if !is_missing(&problem) => Err(problem),
        _ => Ok(()),
    }
}

pub(super) fn delete(context: &mut Context, arguments: &Arguments) -> Result<(), CommandError> {
    let path = arguments.path()?;
    let limit = selected_limit(arguments)?;
    let client = context.link.client()?;
    let quota_path = format!("{QUOTA_ROOT}{path}");
    let limits_path = format!("{quota_path}/{LIMITS_ZNODE}");
    let mut limits = match read_quota(client, &limits_path) {
        Err(problem) if is_missing(&problem) => {
            writeln!(context.out, "Quota does not exist for {path}")?;
            return Ok(());
        }
        limits => limits?,
    };

    if let Some((_, key, _)) = limit {
        limits.set(key, -1);
        client.set_data(&limits_path, Some(limits.to_string().as_bytes()), -1)?;
        return Ok(());
    }

    for name in [LIMITS_ZNODE, STATS_ZNODE] {
        client.delete(&format!("{quota_path}/{name}"), -1)?;
    }
    // Delete the ancestors that existed only for this quota.
    let mut ancestor = quota_path.as_str();
    while ancestor != QUOTA_ROOT && client.get_children(ancestor, false)?.is_empty() {
        client.delete(ancestor, -1)?;
        ancestor = ancestor.rsplit_once('/').map_or(QUOTA_ROOT, |(parent, _)| parent);
    }
    Ok(())
}
