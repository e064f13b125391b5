//! Rewrites the command line of `streamkeeper run PROGRAM` into a form that clap can parse.
//!
//! Flink's options have one dash and several letters (`-py`), and the program's own arguments follow the
//! program without a `--`. Invariant: a command line without a program or pipeline file is
//! returned unchanged.

use std::ffi::OsString;

use crate::pipeline::is_pipeline_file;

/// Flink's spellings of options, each with its Streamkeeper equivalent.
const ALIASES: [(&str, &str); 9] = [
    ("-py", "--python"),
    ("-pyfs", "--python-files"),
    ("--pyFiles", "--python-files"),
    ("-pyarch", "--python-archives"),
    ("--pyArchives", "--python-archives"),
    ("-pyreq", "--python-requirements"),
    ("--pyRequirements", "--python-requirements"),
    ("-pyexec", "--python-executable"),
    ("-pyclientexec", "--python-client-executable"),
];

/// The options whose value is the program.
const PROGRAM_OPTIONS: [&str; 3] = ["-j", "--jarfile", "--python"];

/// The options, besides [`PROGRAM_OPTIONS`], that take a value and apply to programs. They may also follow
/// the program on the command line.
const VALUE_OPTIONS: [&str; 16] = [
    "--engine",
    "-c",
    "--class",
    "-m",
    "--jobmanager",
    "-p",
    "--parallelism",
    "-s",
    "--from-savepoint",
    "-D",
    "--set",
    "--python-files",
    "--python-archives",
    "--python-requirements",
    "--python-executable",
    "--python-client-executable",
];
const FLAGS: [&str; 5] = ["-d", "--detached", "--embedded", "--allow-non-restored-state", "--claim"];

/// The options that take a value and apply only to SQL scripts.
const SCRIPT_OPTIONS: [&str; 10] =
    ["-f", "--file", "-e", "--execute", "-i", "--init", "--dialect", "--job-id", "--target", "--format"];

/// Rewrites a `run` command line, so that an option names the program and the program's arguments follow
/// `--`.
pub(crate) fn normalize(arguments: Vec<OsString>) -> Vec<OsString> {
    if arguments.get(1).is_none_or(|command| command != "run") {
        return arguments;
    }

    let mut normalized = arguments[..2].to_vec();
    let mut has_program = false;
    let mut rest = arguments[2..].iter().cloned();
    while let Some(argument) = rest.next() {
        let text = argument.to_str().unwrap_or_default();
        let text = ALIASES.iter().find(|(alias, _)| *alias == text).map_or(text, |(_, option)| *option);
        let (name, value) = text.split_once('=').map_or((text, None), |(name, value)| (name, Some(value)));
        let is_program = !has_program && PROGRAM_OPTIONS.contains(&name);

        if is_program || VALUE_OPTIONS.contains(&name) || (!has_program && SCRIPT_OPTIONS.contains(&name)) {
            has_program |= is_program;
            normalized.push(if text == "-D" { "--set" } else { text }.into());
            normalized.extend(if value.is_none() { rest.next() } else { None });
        } else if let Some(setting) = text.strip_prefix("-D") {
            normalized.extend(["--set".into(), setting.into()]);
        } else if FLAGS.contains(&text) || (!has_program && text.starts_with('-') && text != "--") {
            normalized.push(argument);
        } else if !has_program && (text.ends_with(".jar") || text.ends_with(".py")) {
            has_program = true;
            normalized.push(if text.ends_with(".jar") { "--jarfile" } else { "--python" }.into());
            normalized.push(argument);
        } else if !has_program && is_pipeline_file(argument.as_ref()) {
            normalized.extend(["--file".into(), argument]);
            normalized.extend(rest);
            return normalized;
        } else {
            normalized.push("--".into());
            normalized.extend(Some(argument).filter(|argument| argument != "--"));
            normalized.extend(rest.by_ref());
        }
    }

    if has_program { normalized } else { arguments }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn normalized(line: &str) -> String {
        let arguments = normalize(format!("streamkeeper {line}").split(' ').map(OsString::from).collect());
        arguments[1..].iter().map(|argument| argument.to_str().unwrap()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn options_end_at_the_first_argument_of_the_program() {
        for (line, expected) in [
            ("run a.jar", "run --jarfile a.jar"),
            ("run -c Main a.jar --file x -p 3", "run -c Main --jarfile a.jar -- --file x -p 3"),
            ("run a.jar -c Main --class=B -d b.jar", "run --jarfile a.jar -c Main --class=B -d -- b.jar"),
            ("run --engine flink a.jar x", "run --engine flink --jarfile a.jar -- x"),
            ("run a.jar -- -c x", "run --jarfile a.jar -- -c x"),
            ("run a.jar --help", "run --jarfile a.jar -- --help"),
            (
                "run -Da=b -D c=d -pyfs x.py -py j.py n",
                "run --set a=b --set c=d --python-files x.py --python j.py -- n",
            ),
        ] {
            assert_eq!(normalized(line), expected);
        }
    }

    #[test]
    fn command_lines_without_a_program_are_unchanged() {
        for line in
            ["run -f a.jar", "run job.sql", "run -e -py", "run --set pipeline.jars=a.jar -f x", "sql a.jar"]
        {
            assert_eq!(normalized(line), line);
        }
    }
}
