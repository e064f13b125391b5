//! Runs the binary in a pseudo terminal, so that tests can send keys and read the screen.

use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nix::pty::{OpenptyResult, Winsize, openpty};

/// The timeout for expected output.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The environment variable that passes the program's arguments to [`launch_as_session_leader`].
const ARGUMENTS_ENV: &str = "STREAMKEEPER_TEST_TERMINAL";

/// A terminal of 160 columns and 40 lines, in which the program runs until this is dropped.
pub(crate) struct Terminal {
    keyboard: File,
    process: Child,
    screen: Arc<Mutex<Screen>>,
}

impl Terminal {
    /// Starts `streamkeeper` with these arguments in a directory, which is the user's home as well.
    pub(crate) fn open(directory: &Path, arguments: &[&str]) -> Self {
        let size = Winsize { ws_row: 40, ws_col: 160, ws_xpixel: 0, ws_ypixel: 0 };
        let OpenptyResult { master, slave } =
            openpty(Some(&size), None).expect("pseudo terminal should open");
        let clone_slave = || slave.try_clone().expect("file descriptor should be cloned");

        let mut command = Command::new(std::env::current_exe().expect("test executable should have a path"));
        command
            .args(["terminal::launch_as_session_leader", "--exact", "--ignored", "--nocapture"])
            .env(ARGUMENTS_ENV, arguments.join("\n"))
            .env("HOME", directory)
            .env("TERM", "xterm")
            .current_dir(directory)
            .stdin(clone_slave())
            .stdout(clone_slave())
            .stderr(clone_slave());

        let process = command.spawn().expect("process should start");
        drop((command, slave));

        let screen = Arc::new(Mutex::new(Screen::default()));
        let output = File::from(master.try_clone().expect("file descriptor should be cloned"));
        let shown = screen.clone();
        std::thread::spawn(move || read_into_screen(output, &shown));
        Self { keyboard: File::from(master), process, screen }
    }

    /// Presses keys; `\r` is Enter, `\t` Tab, `\x03` Ctrl-C, `\x04` Ctrl-D.
    pub(crate) fn press(&mut self, keys: &str) {
        self.keyboard.write_all(keys.as_bytes()).expect("terminal should accept the keys");
    }

    /// The screen's text, including the scrollback.
    pub(crate) fn text(&self) -> String {
        self.screen.lock().expect("lock should not be poisoned").text()
    }

    /// Waits until the screen's text satisfies `condition`, and returns it.
    pub(crate) fn wait_until(&self, what: &str, condition: impl Fn(&str) -> bool) -> String {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let text = self.text();
            if condition(&text) {
                return text;
            }
            assert!(Instant::now() < deadline, "{what} does not appear:\n{text}");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Types a line at the prompt, and returns the output up to the next prompt.
    pub(crate) fn enter(&mut self, line: &str) -> String {
        let before = self.wait_until("a prompt", |text| text.ends_with("SQL>")).len();
        self.press(line);
        self.press("\r");
        let text =
            self.wait_until("the next prompt", |text| text.len() > before + 5 && text.ends_with("\nSQL>"));
        text[before..].to_owned()
    }

    /// Waits for the program to exit, and returns whether it succeeded.
    pub(crate) fn wait_for_exit(&mut self) -> bool {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            if let Some(status) = self.process.try_wait().expect("process status should be available") {
                return status.success();
            }
            assert!(Instant::now() < deadline, "the program did not exit:\n{}", self.text());
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // `kill` fails only if the process has already exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Not a test, but the launcher for the program. Only a session leader can acquire a controlling terminal,
/// without which Ctrl-C sends no signal.
#[test]
#[ignore = "the terminal tests start it"]
fn launch_as_session_leader() {
    let Ok(arguments) = std::env::var(ARGUMENTS_ENV) else { return };
    rustix::process::setsid().expect("process should not lead a process group yet");
    rustix::process::ioctl_tiocsctty(std::io::stdin()).expect("terminal should not control another session");
    let error = Command::new(env!("CARGO_BIN_EXE_streamkeeper"))
        .args(arguments.split('\n'))
        .env_remove(ARGUMENTS_ENV)
        .exec();
    panic!("the program does not start: {error}");
}

/// Reads until the last process has closed the terminal.
fn read_into_screen(mut output: File, screen: &Mutex<Screen>) {
    let mut bytes = [0; 4096];
    let mut undecoded = Vec::new();
    while let Ok(count @ 1..) = output.read(&mut bytes) {
        undecoded.extend_from_slice(&bytes[..count]);
        // Decode only complete UTF-8 characters, because a character may be split across reads.
        let valid_bytes = match std::str::from_utf8(&undecoded) {
            Ok(text) => text.len(),
            Err(error) => error.valid_up_to(),
        };
        let text = String::from_utf8_lossy(&undecoded[..valid_bytes]).into_owned();
        undecoded.drain(..valid_bytes);
        let mut screen = screen.lock().expect("lock should not be poisoned");
        text.chars().for_each(|character| screen.feed(character));
    }
}

/// A minimal terminal emulator with scrollback.
#[derive(Default)]
struct Screen {
    lines: Vec<Vec<char>>,
    row: usize,
    column: usize,
    /// The escape sequence being parsed.
    escape: Option<String>,
}

impl Screen {
    fn text(&self) -> String {
        let lines = self.lines.iter().map(|line| line.iter().collect::<String>().trim_end().to_owned());
        lines.collect::<Vec<_>>().join("\n").trim_end().to_owned()
    }

    fn feed(&mut self, character: char) {
        if let Some(mut escape) = self.escape.take() {
            escape.push(character);
            let is_complete = escape.len() > 1 && character.is_ascii_alphabetic() || !escape.starts_with('[');
            if is_complete {
                self.apply_escape(&escape)
            } else {
                self.escape = Some(escape)
            }
            return;
        }
        match character {
            '\x1b' => self.escape = Some(String::new()),
            '\n' => self.row += 1,
            '\r' => self.column = 0,
            '\x08' => self.column = self.column.saturating_sub(1),
            '\x07' => {}
            character => {
                let row = self.row;
                let column = self.column;
                if self.lines.len() <= row {
                    self.lines.resize(row + 1, Vec::new());
                }
                let line = &mut self.lines[row];
                if line.len() <= column {
                    line.resize(column + 1, ' ');
                }
                line[column] = character;
                self.column += 1;
            }
        }
    }

    fn apply_escape(&mut self, escape: &str) {
        let number = escape[1..escape.len() - 1].parse::<usize>();
        let count = number.clone().unwrap_or(1);
        match escape.chars().last() {
            Some('A') => self.row = self.row.saturating_sub(count),
            Some('B') => self.row += count,
            Some('C') => self.column += count,
            Some('D') => self.column = self.column.saturating_sub(count),
            Some('G') => self.column = count - 1,
            Some('K') => {
                if let Some(line) = self.lines.get_mut(self.row) {
                    line.truncate(self.column);
                }
            }
            Some('J') if number.unwrap_or(0) == 0 => {
                self.lines.truncate(self.row + 1);
                if let Some(line) = self.lines.get_mut(self.row) {
                    line.truncate(self.column);
                }
            }
            Some('J') => self.lines.clear(),
            Some('H') => (self.row, self.column) = (0, 0),
            // Ignore colors and modes.
            _ => {}
        }
    }
}
