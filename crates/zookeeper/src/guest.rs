//! The process's guest login. It admits clients without the cluster's credentials, such as those of tables, to a
//! keeper that requires authentication. No ACL names it.

use parking_lot::RwLock;

use crate::options::{Access, Options};

struct GuestLogin {
    quorum: String,
    credentials: String,
}

static GUEST_LOGIN: RwLock<Option<GuestLogin>> = RwLock::new(None);

/// Makes this process's clients of the servers in `quorum` also authenticate with these `user:password` credentials.
pub fn set_guest_login(quorum: &str, credentials: String) {
    let login = GuestLogin { quorum: quorum.to_owned(), credentials };
    *GUEST_LOGIN.write() = Some(login);
}

/// The guest credentials for a client's connection to `server`, if that server belongs to the cluster.
pub(crate) fn credentials(options: &Options, server: &str) -> Option<String> {
    // A creator's ACL names all of its identities, and would admit every guest.
    if options.access == Access::Creator {
        return None;
    }
    let login = GUEST_LOGIN.read();
    let login = login.as_ref()?;
    servers(&login.quorum).any(|own| own == server).then(|| login.credentials.clone())
}

fn servers(quorum: &str) -> impl Iterator<Item = &str> {
    quorum.split('/').next().unwrap_or_default().split(',').map(str::trim)
}
