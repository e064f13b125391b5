//! `streamkeeper user`: manages the users of a cluster's REST API, who authenticate with a password or a
//! certificate.

use std::io::{BufRead, IsTerminal};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use streamkeeper_cluster::config::{ClusterConfig, HOSTS_SECRET};
use streamkeeper_cluster_access::Role;
use streamkeeper_cluster_access::password::PasswordHash;
use streamkeeper_cluster_access::users::{UserCredential, Users};
use streamkeeper_files::private;
use streamkeeper_node::credentials::generate_secret;

use crate::Failure;
use crate::commands::cluster::{DEFAULT_REST_ADDRESS, configuration};
use crate::local_secrets::with_local_secret;
use crate::output::print;

/// The configuration key of the users file.
const USERS_FILE_KEY: &str = "security.rest.users";

/// The arguments of `streamkeeper user`.
#[derive(Args, Debug)]
#[command(after_help = "\
Each role includes the permissions of the previous one:
  read         query the tables and views of its grants, on the PostgreSQL port
  see          query all stored tables; view jobs, events, logs and settings
  operate      run, stop and change jobs and tables
  administer   change configuration documents

Passwords are prompted for or read from standard input, and stored as salted hashes. Running JobManagers \
reload the file when it changes.

Examples:
  streamkeeper user add ann --role operate --file users
  streamkeeper jobmanager --set security.rest.users=users")]
pub(crate) struct UserArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Add a user, or change a user's password or role.
    Add {
        /// The user name, or a certificate's subject such as `CN=prometheus,O=Example`.
        name: String,
        /// The user's role.
        #[arg(long, value_name = "read|see|operate|administer", default_value = "see")]
        role: Role,
        /// Authenticate the user by a client certificate with this subject, instead of a password.
        #[arg(long)]
        certificate: bool,
        #[command(flatten)]
        place: UsersFileArgs,
    },
    /// Remove a user.
    Remove {
        /// The user name.
        name: String,
        #[command(flatten)]
        place: UsersFileArgs,
    },
    /// List users and their roles.
    List {
        #[command(flatten)]
        place: UsersFileArgs,
    },
    /// Print the login of a cluster that has a shared secret and no users, as user:password.
    Admin {
        /// The REST address of a cluster on this host [default: rest.address and rest.port].
        #[arg(short = 'm', long, value_name = "HOST:PORT")]
        address: Option<String>,
        /// Set a configuration key. May be repeated.
        #[arg(long = "set", value_name = "KEY=VALUE")]
        set: Vec<String>,
    },
    /// Write a shared secret for security.hosts.secret, unless the file exists.
    GenerateSecret {
        /// The file, which only its owner can read.
        file: PathBuf,
    },
}

#[derive(Args, Debug)]
struct UsersFileArgs {
    /// The users file [default: security.rest.users].
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Set a configuration key. May be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    set: Vec<String>,
}

impl UsersFileArgs {
    fn path(&self) -> Result<PathBuf, Failure> {
        if let Some(file) = &self.file {
            return Ok(file.clone());
        }
        let config = configuration(&self.set)?;
        let configured = config.get(USERS_FILE_KEY).map(PathBuf::from);
        configured.ok_or_else(|| {
            Failure::usage(format!("no users file is configured: use --file, or set {USERS_FILE_KEY}"))
        })
    }
}

/// Edits or lists the users file.
pub(crate) fn run(args: &UserArgs) -> Result<(), Failure> {
    match &args.command {
        Command::Add { name, role, certificate, place } => {
            let path = place.path()?;
            // Read the file first, so that an invalid file is reported before the password prompt.
            read_users(&path, true)?;
            let credential = match certificate {
                true => UserCredential::Certificate,
                false => {
                    let hashed = PasswordHash::new(&read_password(name)?);
                    UserCredential::Password(hashed.map_err(Failure::job)?)
                }
            };
            update_users(&path, true, |users| users.set(name, *role, credential).map_err(Failure::usage))?;
            print(&format!("{name} has the role `{role}` in {}\n", path.display()))
        }
        Command::Remove { name, place } => {
            let path = place.path()?;
            update_users(&path, false, |users| match users.remove(name) {
                true => Ok(()),
                false => Err(Failure::usage(format!("there is no user {name} in {}", path.display()))),
            })?;
            print(&format!("{name} was removed from {}\n", path.display()))
        }
        Command::List { place } => {
            let users = read_users(&place.path()?, false)?;
            let line = |(name, role, credential): (&str, Role, &UserCredential)| {
                let method =
                    if *credential == UserCredential::Certificate { "certificate" } else { "password" };
                format!("{:10}  {method:11}  {name}\n", role.name())
            };
            print(&users.iter().map(line).collect::<String>())
        }
        Command::Admin { address, set } => print_admin_login(address.clone(), set),
        Command::GenerateSecret { file } => match generate_secret(file).map_err(Failure::job)? {
            true => print(&format!("wrote a new secret to {}\n", file.display())),
            false => print(&format!("{} exists, and is unchanged\n", file.display())),
        },
    }
}

fn print_admin_login(address: Option<String>, set: &[String]) -> Result<(), Failure> {
    let config = configuration(set)?;
    let address = address.or_else(|| ClusterConfig::new(config.clone()).rest_address());
    let address = address.as_deref().unwrap_or(DEFAULT_REST_ADDRESS);
    let login =
        ClusterConfig::new(with_local_secret(config, address)).admin_login().map_err(Failure::usage)?;
    let login = login.ok_or_else(|| {
        Failure::usage(format!(
            "no generated login is known for {address}: run this command on the cluster's host as its user, or set \
             {HOSTS_SECRET}. A cluster with users has no such login"
        ))
    })?;
    print(&format!("{}\n", login.expose()))
}

/// Reads, modifies and writes the users file under a lock.
fn update_users(
    path: &Path,
    allow_missing: bool,
    change: impl FnOnce(&mut Users) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let _lock = private::turn(private::directory(path));
    let mut users = read_users(path, allow_missing)?;
    change(&mut users)?;
    write_users(path, &users)
}

/// Reads the users file. A missing file is an error unless `allow_missing` is true.
fn read_users(path: &Path, allow_missing: bool) -> Result<Users, Failure> {
    let file_error =
        |problem: &dyn std::fmt::Display| Failure::usage(format!("{}: {problem}", path.display()));
    match std::fs::read_to_string(path) {
        Ok(text) => text.parse().map_err(|problem: String| file_error(&problem)),
        Err(error) if allow_missing && error.kind() == std::io::ErrorKind::NotFound => Ok(Users::default()),
        Err(error) => Err(file_error(&error)),
    }
}

fn write_users(path: &Path, users: &Users) -> Result<(), Failure> {
    let file_error = |error| Failure::job(format!("cannot write {}: {error}", path.display()));
    private::write(path, users.to_string().as_bytes()).map_err(file_error)
}

/// Prompts for a password with echo disabled.
fn read_password(name: &str) -> Result<String, Failure> {
    if !std::io::stdin().is_terminal() {
        return read_line().and_then(reject_empty);
    }
    let first = prompt_password(&format!("Password for {name}: "))?;
    match prompt_password("Again: ")? == first {
        true => reject_empty(first),
        false => Err(Failure::usage("the two passwords differ")),
    }
}

fn reject_empty(password: String) -> Result<String, Failure> {
    if password.is_empty() { Err(Failure::usage("the password is empty")) } else { Ok(password) }
}

fn read_line() -> Result<String, Failure> {
    let mut line = String::new();
    let read = std::io::stdin().lock().read_line(&mut line);
    read.map_err(|error| Failure::job(format!("cannot read the password: {error}")))?;
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}

#[cfg(unix)]
fn prompt_password(question: &str) -> Result<String, Failure> {
    use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
    let failed = |error: rustix::io::Errno| Failure::job(format!("cannot configure the terminal: {error}"));
    crate::output::screen::print_message(question);
    let terminal = std::io::stdin();
    let original = tcgetattr(&terminal).map_err(failed)?;
    let mut no_echo = original.clone();
    no_echo.local_modes.remove(LocalModes::ECHO);
    tcsetattr(&terminal, OptionalActions::Flush, &no_echo).map_err(failed)?;
    let response = read_line();
    tcsetattr(&terminal, OptionalActions::Flush, &original).map_err(failed)?;
    response
}

#[cfg(not(unix))]
fn prompt_password(question: &str) -> Result<String, Failure> {
    crate::output::screen::print_message(question);
    read_line()
}
