//! A ZooKeeper shell with zkCli's commands, for one-shot and interactive use.
//!
//! A line is split into `words`, the first of which selects one of the `commands`. `format` prints results in
//! zkCli's format. The connection (`link`) reconnects after a loss. Lines come from `input`: a terminal with
//! line editing, or a pipe.

mod access;
mod backup;
mod commands;
mod format;
mod input;
mod link;
mod options;
mod quota;
mod watching;
mod words;
mod znodes;

use std::io::{IsTerminal, Write};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

pub use options::Options;

use streamkeeper_text::Visible;
use streamkeeper_tls::Settings as TlsSettings;
use streamkeeper_zk_client::client::{Error, Security};

use commands::{COMMANDS, Command};
use input::Input;
use link::Link;
use words::Arguments;

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
enum CommandError {
    /// The arguments are invalid. The command's usage is printed too.
    #[error("{0}")]
    Usage(String),
    /// There is no such command.
    #[error("Command not found: {0}; `help` lists the commands")]
    Unknown(String),
    /// A path is invalid.
    #[error("{0}")]
    Path(String),
    /// There is no session.
    #[error("Not connected")]
    NotConnected,
    /// A request failed.
    #[error("{}", explain(.0))]
    Client(#[from] Error),
    /// Any other failure, with its message.
    #[error("{0}")]
    Other(String),
    /// The output cannot be written.
    #[error("cannot write: {0}")]
    Output(#[from] std::io::Error),
}

fn explain(error: &Error) -> String {
    match error {
        Error::Refused { err, path, .. } => format::server_error(*err, path),
        error => error.to_string(),
    }
}

/// Builds the TLS settings for AdminServers, and the TLS and SASL settings for sessions. Offline commands do
/// not need the session settings.
fn security_settings(options: &Options, is_offline: bool) -> Result<(TlsSettings, Security), String> {
    let flags = std::env::var("CLIENT_JVMFLAGS").unwrap_or_default();
    let settings = options.client_settings(&flags).map_err(|error| error.to_string())?;
    let security = match is_offline {
        true => Security::default(),
        false => Security::of(&settings).map_err(|error| error.to_string())?,
    };
    Ok((settings.tls, security))
}

/// The connection and output streams that a command uses.
struct Context<'a> {
    link: &'a mut Link,
    /// The TLS settings for connections to AdminServers.
    tls: &'a TlsSettings,
    out: &'a mut dyn Write,
    err: &'a mut dyn Write,
    /// Polled between events. Returns true when `watch` should stop.
    should_stop: &'a mut dyn FnMut() -> bool,
    /// Whether the Enter key stops `watch`.
    stops_on_enter: bool,
}

/// A zkCli-compatible shell, with its connection and command history.
pub struct Shell {
    link: Arc<Mutex<Link>>,
    tls: TlsSettings,
    out: Box<dyn Write>,
    err: Box<dyn Write>,
    history: Vec<String>,
    print_watches: bool,
}

/// Standard output. On a terminal, control characters are escaped, because znode data is untrusted.
fn escaping_stdout() -> Box<dyn Write> {
    let out = std::io::stdout();
    if out.is_terminal() { Box::new(Visible(out)) } else { Box::new(out) }
}

/// The outcome of executing a line.
enum Outcome {
    Done,
    Failed,
    Quit,
}

impl Shell {
    /// Runs the shell on standard input and output. Returns whether the last command succeeded.
    pub fn run(options: Options) -> bool {
        let command = options.command.first().and_then(|name| Command::named(name));
        let is_offline = command.is_some_and(|command| command.offline);
        let (tls, security) = match security_settings(&options, is_offline) {
            Ok(security) => security,
            Err(problem) => {
                eprintln!("{problem}");
                return false;
            }
        };

        let client_options = streamkeeper_zk_client::client::Options {
            timeout: options.timeout,
            connect_timeout: options.timeout.min(Duration::from_secs(10)),
            read_only: Some(options.read_only),
            security,
            ..streamkeeper_zk_client::client::Options::default()
        };
        let mut shell = Shell {
            link: Arc::new(Mutex::new(Link::new(&options.servers, client_options))),
            tls,
            out: escaping_stdout(),
            err: Box::new(std::io::stderr()),
            history: Vec::new(),
            print_watches: true,
        };

        let interactive = options.command.is_empty();
        if interactive {
            shell.print_line(&format!("Connecting to {}", options.servers));
        }
        let connected = match is_offline {
            true => Ok(()),
            false => shell.link.lock().connect(None, options.wait_for_connection),
        };
        let failed = connected.is_err();
        if let Err(problem) = connected {
            shell.print_error(&problem.to_string());
        }

        match (interactive, failed) {
            // Start the shell even after a failed connection attempt, because the user can run `connect`.
            (true, _) => shell.run_interactive(),
            (false, true) => false,
            (false, false) => {
                let outcome = shell.execute(&options.command, None);
                shell.link.lock().close();
                !matches!(outcome, Outcome::Failed)
            }
        }
    }

    fn print_line(&mut self, text: &str) {
        // Ignore a closed pipe here. The next command's output reports it.
        let _ = writeln!(self.out, "{text}").and_then(|()| self.out.flush());
    }

    fn print_error(&mut self, text: &str) {
        let _ = writeln!(self.err, "{text}");
    }

    fn run_interactive(&mut self) -> bool {
        self.print_line("Welcome to ZooKeeper!");
        let mut input = Input::open(self.link.clone());
        let mut succeeded = true;
        loop {
            let prompt = {
                let link = self.link.lock();
                format!("[zk: {}({}) {}] ", link.servers(), link.state(), self.history.len())
            };
            input.request_line(prompt);
            let line = loop {
                if let Some(line) = input.poll_line(Duration::from_millis(10)) {
                    break line;
                }
                let notification_text = self.poll_notifications(Duration::from_millis(40));
                if !notification_text.is_empty() {
                    input.print(&notification_text);
                }
            };
            let Some(line) = line else { break };
            let line = line.trim();
            if line.is_empty() {
                continue;
            }

            let outcome = self.execute_line(line, &mut input);
            let notification_text = self.poll_notifications(Duration::ZERO);
            input.print(&notification_text);
            match outcome {
                Outcome::Done => succeeded = true,
                Outcome::Failed => succeeded = false,
                Outcome::Quit => break,
            }
        }

        self.link.lock().close();
        succeeded
    }

    /// Waits for notifications, and formats them.
    fn poll_notifications(&mut self, timeout: Duration) -> String {
        let notifications = self.link.lock().poll_notifications(timeout);
        match self.print_watches {
            true => notifications.iter().map(format::watcher_block).collect(),
            false => String::new(),
        }
    }

    /// Runs a line and adds it to the history. For `redo`, the repeated line is added.
    fn execute_line(&mut self, line: &str, input: &mut Input) -> Outcome {
        let mut line = line.to_owned();
        let mut words = words::split(&line);
        if let [redo, number] = words.as_slice()
            && redo == "redo"
        {
            let found = number.parse::<usize>().ok().and_then(|number| self.history.get(number)).cloned();
            match found {
                Some(earlier) if !earlier.starts_with("redo") => line = earlier,
                Some(_) => return self.fail(&CommandError::Other("No redoing redos".to_owned()), None),
                None => {
                    return self.fail(&CommandError::Other(format!("There is no command {number}")), None);
                }
            }
            words = words::split(&line);
        }
        self.history.push(line);
        self.execute(&words, Some(input))
    }

    fn fail(&mut self, problem: &CommandError, command: Option<&Command>) -> Outcome {
        self.print_error(&problem.to_string());
        if let (CommandError::Usage(_), Some(command)) = (problem, command) {
            self.print_error(&format!("usage: {} {}", command.name, command.usage));
        }
        Outcome::Failed
    }

    fn execute(&mut self, words: &[String], input: Option<&mut Input>) -> Outcome {
        let Some((name, words)) = words.split_first() else { return Outcome::Done };
        if matches!(name.as_str(), "quit" | "exit") {
            return Outcome::Quit;
        }
        let Some(command) = Command::named(name) else {
            return self.fail(&CommandError::Unknown(name.clone()), None);
        };
        let result = command.parse(words).and_then(|arguments| match command.run {
            Some(run) => self.run_command(run, &arguments, input),
            None => self.run_builtin(command.name, &arguments),
        });
        match result {
            Ok(()) => Outcome::Done,
            Err(CommandError::Output(_)) => Outcome::Quit,
            Err(problem) => self.fail(&problem, Some(command)),
        }
    }

    fn run_command(
        &mut self,
        run: commands::CommandHandler,
        arguments: &Arguments,
        input: Option<&mut Input>,
    ) -> Result<(), CommandError> {
        let mut link = self.link.lock();
        let mut input = input;
        let stops_on_enter = input.as_ref().is_some_and(|input| input.is_terminal());
        let mut should_stop = || input.as_mut().is_some_and(|input| input.enter_was_pressed());

        let mut context = Context {
            link: &mut link,
            tls: &self.tls,
            out: &mut self.out,
            err: &mut self.err,
            should_stop: &mut should_stop,
            stops_on_enter,
        };

        let result = run(&mut context, arguments);
        if let Err(problem) = &result {
            link.record_error(problem);
        }
        self.out.flush()?;
        result
    }

    /// Runs a built-in command.
    fn run_builtin(&mut self, name: &str, arguments: &Arguments) -> Result<(), CommandError> {
        match (name, arguments.operand(0)) {
            ("connect", servers) => return self.link.lock().connect(servers, false),
            ("close", _) => self.link.lock().close(),
            ("history", _) => {
                let first = self.history.len().saturating_sub(11);
                for (number, line) in self.history.iter().enumerate().skip(first) {
                    writeln!(self.out, "{number} - {line}")?;
                }
            }
            ("printwatches", None) => {
                let state = if self.print_watches { "on" } else { "off" };
                writeln!(self.out, "printwatches is {state}")?;
            }
            ("printwatches", Some("on")) => self.print_watches = true,
            ("printwatches", Some("off")) => self.print_watches = false,
            ("help", _) => {
                for command in COMMANDS {
                    writeln!(self.out, "{}", format!("\t{} {}", command.name, command.usage).trim_end())?;
                }
            }
            ("redo", _) => return Err(CommandError::Usage("`redo` has no command history here".to_owned())),
            _ => return Err(CommandError::Usage("expected on or off".to_owned())),
        }
        Ok(())
    }
}
