//! Finds the tables that use the cluster's own ZooKeeper, and writes their znodes to a backup.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest as hash};
use streamkeeper_coordination::catalog::Catalog;
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_diagnostics::sql_options::OptionList;
use streamkeeper_zk_client::acl::{Acl, OPEN_ACL_UNSAFE};
use streamkeeper_zookeeper::{Error as ZkError, Options, ZooKeeper, block_on};

use super::{READ_BATCH_SIZE, SavedSubtree, SavedZnode, Subtree, split_quorum};
use crate::jobmanager::backup::error::BackupResult;
use crate::jobmanager::backup::manifest::write_chunk;
use crate::jobmanager::handle::JobManagerHandle;
use crate::sealed;

const QUORUM_OPTION: &str = "zookeeper.quorum";

/// The server shows this in place of a digest's hash to a client without the ADMIN permission.
const HIDDEN_HASH: &str = ":x";

/// Whether two connect strings have a server in common.
fn shares_server(one: &str, other: &str) -> bool {
    let addresses = |quorum: &str| Options::new(quorum).addresses(usize::MAX);
    let resolve = |addresses: &[String]| {
        Vec::from_iter(addresses.iter().filter_map(|address| address.to_socket_addrs().ok()).flatten())
    };
    let is_local = |address: &SocketAddr| address.ip().is_loopback() || address.ip().is_unspecified();
    let is_same =
        |a: &SocketAddr, b: &SocketAddr| a == b || a.port() == b.port() && is_local(a) && is_local(b);

    let (one, other) = (addresses(one), addresses(other));
    if one.iter().any(|address| other.contains(address)) {
        return true;
    }
    let other = resolve(&other);
    resolve(&one).iter().any(|a| other.iter().any(|b| is_same(a, b)))
}

/// The znodes of the table with these options, unless it uses another ZooKeeper than `own_quorum`.
fn subtree_of(mut options: BTreeMap<String, String>, own_quorum: &str) -> Option<Subtree> {
    let chroot = match options.remove(QUORUM_OPTION).filter(|quorum| quorum != own_quorum) {
        Some(quorum) if !shares_server(&quorum, own_quorum) => return None,
        quorum => quorum.map(|quorum| split_quorum(&quorum).1.to_owned()),
    };
    let path = options.remove("path")?;
    let depth = match options.get("mode").map(String::as_str) {
        Some("tree") => None,
        Some("children") => Some(1),
        _ => Some(0),
    };
    options.retain(|name, _| name == "connector" || name.starts_with("zookeeper."));
    Some(Subtree { chroot, path, depth, options })
}

fn is_within(path: &str, root: &str) -> bool {
    path.strip_prefix(root).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Converts an ACL. The hidden hash of the table's own user is computed from its `digest` credentials.
fn saved_acl(acl: &[Acl], digest: Option<&(String, String)>) -> Vec<(String, String, i32)> {
    if acl == &OPEN_ACL_UNSAFE[..] {
        return Vec::new();
    }
    let entry = |Acl { perms, id }: &Acl| {
        let name = match digest {
            Some((user, password)) if &*id.scheme == "digest" && *id.id == format!("{user}{HIDDEN_HASH}") => {
                let hashed = hash(&SHA1_FOR_LEGACY_USE_ONLY, format!("{user}:{password}").as_bytes());
                format!("{user}:{}", STANDARD.encode(hashed))
            }
            _ => id.id.to_string(),
        };
        (id.scheme.to_string(), name, *perms)
    };
    acl.iter().map(entry).collect()
}

/// The persistent znodes of a subtree.
#[derive(Default)]
struct Listing {
    creation: (i64, i64),
    znodes: Vec<SavedZnode>,
}

/// Reads a subtree level by level. `excluded` has the absolute paths of the subtrees that belong to no table.
async fn list(zookeeper: &ZooKeeper, subtree: &Subtree, excluded: &[&str]) -> Result<Listing, ZkError> {
    zookeeper.sync("/").await?;
    let chroot = split_quorum(&zookeeper.options().quorum).1;
    let mut listing = Listing::default();
    let mut level = vec![subtree.path.clone()];
    let mut depth = 0;
    while !level.is_empty() {
        level.retain(|path| !excluded.iter().any(|root| is_within(&format!("{chroot}{path}"), root)));
        let mut parents = Vec::new();
        for paths in level.chunks(READ_BATCH_SIZE) {
            let contents = zookeeper.get_many(paths.to_vec()).await?;
            let acls = zookeeper.acl_many(paths.to_vec()).await?;
            for ((path, content), acl) in paths.iter().zip(contents).zip(acls) {
                let (Some((data, stat)), Some(acl)) = (content, acl) else { continue };
                if stat.ephemeral_owner != 0 {
                    continue;
                }
                if depth == 0 {
                    listing.creation = (stat.czxid, stat.ctime);
                }
                if stat.num_children > 0 && subtree.depth.is_none_or(|max_depth| depth < max_depth) {
                    parents.push(path.clone());
                }
                let acl = saved_acl(&acl, zookeeper.options().digest.as_ref());
                listing.znodes.push(SavedZnode { path: path.clone(), data: STANDARD.encode(data), acl });
            }
        }

        level = children_of(zookeeper, &parents).await?;
        depth += 1;
    }
    Ok(listing)
}

async fn children_of(zookeeper: &ZooKeeper, parents: &[String]) -> Result<Vec<String>, ZkError> {
    let mut children = Vec::new();
    for parents in parents.chunks(READ_BATCH_SIZE) {
        for (parent, names) in parents.iter().zip(zookeeper.children_many(parents.to_vec()).await?) {
            let parent = parent.trim_end_matches('/');
            children.extend(names.into_iter().flatten().map(|name| format!("{parent}/{name}")));
        }
    }
    children.sort_unstable();
    Ok(children)
}

impl JobManagerHandle {
    /// Writes the znodes of the catalog's tables, and of the tables in `specs`, to the backup in `directory`.
    pub(in crate::jobmanager::backup) fn save_table_znodes(
        &self,
        catalog: &Catalog,
        specs: &[&JobSpec],
        directory: &Path,
        warnings: &mut Vec<String>,
    ) -> BackupResult<Vec<SavedSubtree>> {
        let Ok(sql) = self.planner().sql() else { return Ok(Vec::new()) };
        let open = |spec: &&JobSpec| sealed::open_job(spec).unwrap_or_else(|_| (*spec).clone());
        let tables =
            sql.zookeeper_tables(&sealed::open_catalog(catalog), &Vec::from_iter(specs.iter().map(open)));
        let own_quorum = self.own_quorum();
        let subtrees =
            BTreeSet::from_iter(tables.into_iter().filter_map(|options| subtree_of(options, &own_quorum)));

        let own_subtree = format!("{}{}", split_quorum(&own_quorum).1, self.cluster().layout().base());
        let mut saved = Vec::new();
        for mut subtree in subtrees {
            let Some(listing) = self.read_subtree(&subtree, &["/zookeeper", &own_subtree], warnings)? else {
                continue;
            };
            let has_hidden_hash = |znode: &&SavedZnode| {
                znode.acl.iter().any(|(scheme, id, _)| scheme == "digest" && id.ends_with(HIDDEN_HASH))
            };
            if let Some(znode) = listing.znodes.iter().find(has_hidden_hash) {
                warnings.push(format!(
                    "ZooKeeper hides the digests in the ACL of {} from its table, so those users lose their \
                     permissions in a restore: give the table's user the ADMIN permission",
                    znode.path
                ));
            }

            let content = serde_json::to_vec(&listing.znodes).map_err(|error| subtree.error(error))?;
            let file = write_chunk(directory, content)?;
            let is_secret = |options: &OptionList, name: &str| self.planner().is_secret_option(options, name);
            sealed::seal_options(&mut subtree.options, &is_secret);
            saved.push(SavedSubtree { subtree, creation: listing.creation, file });
        }
        Ok(saved)
    }

    /// Returns `None` if the subtree is empty, or its table cannot read it either.
    fn read_subtree(
        &self,
        subtree: &Subtree,
        excluded: &[&str],
        warnings: &mut Vec<String>,
    ) -> BackupResult<Option<Listing>> {
        let mut omit = |reason: String| {
            warnings.push(format!(
                "the backup omits the znodes at {}, because their table cannot read them: {reason}",
                subtree.path
            ));
            Ok(None)
        };
        let options = match self.session_options(subtree) {
            Ok(options) => options,
            Err(error) => return omit(error.to_string()),
        };

        let read = async {
            let zookeeper = ZooKeeper::connect(options).await?;
            let listing = list(&zookeeper, subtree, excluded).await;
            zookeeper.close().await;
            listing
        };
        match block_on(read) {
            Ok(listing) => Ok(Some(listing).filter(|listing| !listing.znodes.is_empty())),
            Err(error) if error.is_transient() => Err(subtree.error(error)),
            Err(error) => omit(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use streamkeeper_zk_client::acl::Id;

    use super::*;

    #[test]
    fn table_is_saved_only_if_it_uses_the_servers_of_the_cluster() {
        let chroot = |quorum: Option<&str>| {
            let options = [("path", "/a")].into_iter().chain(quorum.map(|quorum| (QUORUM_OPTION, quorum)));
            let options = options.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
            subtree_of(options, "127.0.0.1:2181,192.0.2.1:2181").map(|subtree| subtree.chroot)
        };
        assert_eq!(chroot(None), Some(None));
        assert_eq!(chroot(Some("192.0.2.1:2181/apps")), Some(Some("/apps".to_owned())));
        assert_eq!(chroot(Some("[::1]:2181")), Some(Some(String::new())));
        assert_eq!(chroot(Some("127.0.0.1:2182")), None);
    }

    #[test]
    fn hidden_hash_of_the_tables_user_is_computed() {
        let acl = ["super:x", "ann:x"].map(|id| Acl { perms: 1, id: Id::new("digest", id) });
        let saved = saved_acl(&acl, Some(&("super".to_owned(), "test".to_owned())));
        assert_eq!([&saved[0].1, &saved[1].1], ["super:D/InIHSb7yEEbrWz8b9l71RjZJU=", "ann:x"]);
    }
}
