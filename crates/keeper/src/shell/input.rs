//! Reads input lines for the interactive shell on a separate thread, so that watch notifications can be
//! printed in the meantime.

use std::io::{BufRead, IsTerminal, Write};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

use parking_lot::Mutex;
use rustyline::completion::Completer;
use rustyline::error::ReadlineError;
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::history::DefaultHistory;
use rustyline::validate::Validator;
use rustyline::{Editor, Helper};

use super::commands::COMMANDS;
use super::link::Link;

/// A request to the input thread.
enum InputRequest {
    /// Read a line, with this prompt.
    Line(String),
    /// Wait for the Enter key.
    Enter,
}

/// The handle to the thread that reads standard input.
pub(super) struct Input {
    requests: Sender<InputRequest>,
    lines: Receiver<Option<String>>,
    is_terminal: bool,
    /// The prompt of the line that is being edited.
    prompt: Option<String>,
    /// Whether the thread waits for Enter.
    is_waiting_for_enter: bool,
}

impl Input {
    /// Opens standard input. A terminal gets line editing, and path completion through `link`.
    pub(super) fn open(link: Arc<Mutex<Link>>) -> Input {
        let (requests, request_receiver) = channel();
        let (line_sender, lines) = channel();
        let is_terminal = std::io::stdin().is_terminal();
        let editor = if is_terminal { Editor::new().ok() } else { None };
        match editor {
            Some(mut editor) => {
                editor.set_helper(Some(Completion { link }));
                std::thread::spawn(move || edit_lines(editor, &request_receiver, &line_sender));
            }
            None => drop(std::thread::spawn(move || read_lines(&request_receiver, &line_sender))),
        }
        Input { requests, lines, is_terminal, prompt: None, is_waiting_for_enter: false }
    }

    /// Asks the input thread for a line, which [`Self::poll_line`] returns.
    pub(super) fn request_line(&mut self, prompt: String) {
        // If the thread is still reading a line for `watch`, use that line instead of requesting another.
        if !std::mem::take(&mut self.is_waiting_for_enter) {
            self.prompt = self.is_terminal.then(|| prompt.clone());
            // Ignore a send error: if the thread has exited, `poll_line` reports the end of the input.
            let _ = self.requests.send(InputRequest::Line(prompt));
        }
    }

    /// Waits up to `timeout` for the requested line. Returns `Some(None)` at the end of the input.
    pub(super) fn poll_line(&mut self, timeout: Duration) -> Option<Option<String>> {
        let line = match self.lines.recv_timeout(timeout) {
            Ok(line) => line,
            Err(RecvTimeoutError::Timeout) => return None,
            Err(RecvTimeoutError::Disconnected) => None,
        };
        self.prompt = None;
        Some(line)
    }

    /// Whether Enter was pressed since the first call. Always false if the input is not a terminal.
    pub(super) fn enter_was_pressed(&mut self) -> bool {
        if !self.is_terminal {
            return false;
        }
        if !self.is_waiting_for_enter {
            self.is_waiting_for_enter = true;
            let _ = self.requests.send(InputRequest::Enter);
        }
        match self.poll_line(Duration::ZERO) {
            Some(_) => {
                self.is_waiting_for_enter = false;
                true
            }
            None => false,
        }
    }

    /// Prints text. If a line is being edited, overwrites it and repeats the prompt. rustyline's external
    /// printer is not used, because it delays pasted input until the next key press.
    pub(super) fn print(&mut self, text: &str) {
        if text.is_empty() {
            return;
        }
        let shown = match &self.prompt {
            Some(prompt) => format!("\r\x1b[K{}{prompt}", text.replace('\n', "\r\n")),
            None => text.to_owned(),
        };
        let mut out = std::io::stdout();
        // Ignore a write error: if the terminal is closed, the input ends too.
        let _ = out.write_all(shown.as_bytes()).and_then(|()| out.flush());
    }

    /// Whether the input is a terminal.
    pub(super) fn is_terminal(&self) -> bool {
        self.is_terminal
    }
}

fn read_lines(request_receiver: &Receiver<InputRequest>, line_sender: &Sender<Option<String>>) {
    let mut lines = std::io::stdin().lock().lines();
    let mut is_first = true;
    while request_receiver.recv().is_ok() {
        let mut line = lines.next().and_then(Result::ok);
        if std::mem::take(&mut is_first) {
            // Strip a byte order mark.
            line = line.map(|line| line.trim_start_matches('\u{feff}').to_owned());
        }

        let ended = line.is_none();
        if line_sender.send(line).is_err() || ended {
            return;
        }
    }
}

fn edit_lines(
    mut editor: Editor<Completion, DefaultHistory>,
    request_receiver: &Receiver<InputRequest>,
    line_sender: &Sender<Option<String>>,
) {
    while let Ok(request) = request_receiver.recv() {
        let line = match request {
            InputRequest::Enter => {
                let mut line = String::new();
                std::io::stdin().read_line(&mut line).ok().filter(|count| *count > 0).map(|_| line)
            }
            InputRequest::Line(prompt) => match editor.readline(&prompt) {
                Ok(line) => {
                    // Ignore an error, because the history is only kept in memory.
                    let _ = editor.add_history_entry(&line);
                    Some(line)
                }
                Err(ReadlineError::Interrupted) => Some(String::new()),
                Err(_) => None,
            },
        };
        if line_sender.send(line).is_err() {
            return;
        }
    }
}

/// Tab completion of command names and znode paths.
struct Completion {
    link: Arc<Mutex<Link>>,
}

impl Completer for Completion {
    type Candidate = String;

    fn complete(
        &self,
        line: &str,
        position: usize,
        _: &rustyline::Context<'_>,
    ) -> rustyline::Result<(usize, Vec<String>)> {
        let before_cursor = line.get(..position).unwrap_or_default();
        let start = before_cursor.rfind(char::is_whitespace).map_or(0, |at| at + 1);
        let word = &before_cursor[start..];

        if start == 0 {
            let names = COMMANDS.iter().map(|command| command.name);
            return Ok((
                0,
                names.filter(|name| name.starts_with(word)).map(|name| format!("{name} ")).collect(),
            ));
        }

        let Some((parent, prefix)) = word.rsplit_once('/') else { return Ok((start, Vec::new())) };
        let mut link = self.link.lock();
        let path = if parent.is_empty() { "/" } else { parent };
        let children = link.client().ok().and_then(|client| client.get_children(path, false).ok());

        let mut children = children.unwrap_or_default();
        children.retain(|child| child.starts_with(prefix));
        children.sort_unstable();
        Ok((start + parent.len() + 1, children))
    }
}

impl Helper for Completion {}
impl Hinter for Completion {
    type Hint = String;
}
impl Highlighter for Completion {}
impl Validator for Completion {}
