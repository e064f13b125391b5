//! The rules by which Flink's scripts derive a JVM's options and class path from the configuration and the
//! environment. `tests/interop/test_flink_engine_scripts.py` compares the results with the scripts' own.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use super::settings::Settings;
use super::supervisor::Role;

/// Flink installs a security manager. Earlier Java versions allow that by default, and later ones never.
const JAVA_VERSIONS_WITH_SECURITY_MANAGER_FLAG: std::ops::RangeInclusive<u32> = 18..=23;

/// The inputs of Flink's scripts.
pub(super) struct ScriptInputs<'a> {
    pub(super) settings: &'a Settings,
    /// The JVM's environment variables.
    pub(super) variables: BTreeMap<String, String>,
}

impl ScriptInputs<'_> {
    fn variable(&self, name: &str) -> Option<&str> {
        self.variables.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    fn setting(&self, key: &str) -> Option<&str> {
        self.settings.get(key).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// An environment variable, or else the setting that stands for it.
    pub(super) fn variable_or_setting(&self, name: &str, key: &str) -> Option<&str> {
        self.variable(name).or(self.setting(key))
    }

    /// A JVM's options. A later option overrides an earlier one.
    pub(super) fn jvm_options(
        &self,
        role: Role,
        memory_options: Vec<String>,
        java_version: Option<u32>,
    ) -> Vec<String> {
        let mut options = self.expand(self.variable("JVM_ARGS").unwrap_or_default());
        options.extend(memory_options);
        options.push("-XX:+IgnoreUnrecognizedVMOptions".to_owned());
        options.extend(self.options_for("FLINK_ENV_JAVA_OPTS", "all", self.setting("env.java.opts")));
        if java_version.is_some_and(|version| JAVA_VERSIONS_WITH_SECURITY_MANAGER_FLAG.contains(&version)) {
            options.push("-Djava.security.manager=allow".to_owned());
        }

        let variable = match role {
            Role::JobManager => "FLINK_ENV_JAVA_OPTS_JM",
            Role::TaskManager => "FLINK_ENV_JAVA_OPTS_TM",
            Role::Client => "FLINK_ENV_JAVA_OPTS_CLI",
        };
        options.extend(self.options_for(variable, role.key(), None));
        options
    }

    /// The options in `variable`, or else those of the two `env.java` keys that end with `scope`.
    fn options_for(&self, variable: &str, scope: &str, fallback: Option<&str>) -> Vec<String> {
        if let Some(options) = self.variable(variable) {
            return self.expand(options);
        }
        let defaults = self.setting(&format!("env.java.default-opts.{scope}"));
        let configured = self.setting(&format!("env.java.opts.{scope}")).or(fallback);
        defaults.into_iter().chain(configured).flat_map(|options| self.expand(options)).collect()
    }

    /// Removes quotes, replaces `$NAME` and `${NAME}`, and splits the result into options. Unlike the scripts'
    /// `eval`, it runs no commands.
    fn expand(&self, text: &str) -> Vec<String> {
        let mut expanded = String::new();
        let mut open_quote = None;
        let mut rest = text.chars();
        while let Some(character) = rest.next() {
            match (character, open_quote) {
                _ if open_quote == Some(character) => open_quote = None,
                ('"' | '\'', None) => open_quote = Some(character),
                ('\\', None) => expanded.extend(rest.next()),
                ('$', None | Some('"')) => match split_variable_name(rest.as_str()) {
                    Some((name, after)) => {
                        expanded.push_str(self.variable(name).unwrap_or_default());
                        rest = after.chars();
                    }
                    None => expanded.push('$'),
                },
                _ => expanded.push(character),
            }
        }
        expanded.split_whitespace().map(str::to_owned).collect()
    }

    /// The class path entries that follow Flink's JARs: Hadoop's JARs, and the configuration directories of
    /// Hadoop, YARN and HBase.
    pub(super) fn hadoop_class_path(&self) -> Vec<PathBuf> {
        let configured = |name, key| self.variable_or_setting(name, key).map(PathBuf::from);
        let existing = |path: PathBuf| path.is_dir().then_some(path);
        let below = |home, directory| existing(Path::new(self.variable(home)?).join(directory));

        let jars = self.variable("HADOOP_CLASSPATH").map(PathBuf::from);
        let mut hadoop = configured("HADOOP_CONF_DIR", "env.hadoop.conf.dir")
            .or_else(|| below("HADOOP_HOME", "etc/hadoop"))
            .or_else(|| below("HADOOP_HOME", "conf"));
        if hadoop.is_none() && jars.is_none() {
            hadoop = existing("/etc/hadoop/conf".into());
        }
        let yarn = configured("YARN_CONF_DIR", "env.yarn.conf.dir");
        let hbase = configured("HBASE_CONF_DIR", "env.hbase.conf.dir")
            .or_else(|| below("HBASE_HOME", "conf"))
            .or_else(|| existing("/etc/hbase/conf".into()));

        let lists = [jars, hadoop, yarn, hbase];
        let entries = lists.iter().flatten().flat_map(std::env::split_paths);
        entries.filter(|entry| !entry.as_os_str().is_empty()).collect()
    }
}

/// Splits the text after a `$` into the variable's name and the rest.
fn split_variable_name(text: &str) -> Option<(&str, &str)> {
    if let Some(braced) = text.strip_prefix('{') {
        return braced.split_once('}');
    }
    let length = text.find(|next: char| !next.is_ascii_alphanumeric() && next != '_').unwrap_or(text.len());
    (length > 0).then(|| text.split_at(length))
}

/// The JARs in `lib` and its subdirectories, by path, with `flink-dist` last.
pub(super) fn flink_jars(lib: &Path) -> io::Result<Vec<PathBuf>> {
    let mut jars = Vec::new();
    let mut directories = vec![lib.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory)? {
            let entry = entry?;
            let path = entry.path();
            if entry.file_type()?.is_dir() {
                directories.push(path);
            } else if path.extension().is_some_and(|extension| extension == "jar") {
                jars.push(path);
            }
        }
    }

    jars.sort_by(|a, b| a.as_os_str().cmp(b.as_os_str()));
    jars.sort_by_key(|jar| {
        jar.file_name().is_some_and(|name| name.to_string_lossy().starts_with("flink-dist"))
    });
    Ok(jars)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::cluster::program::flink_engine::settings::parse_legacy_file;

    #[test]
    fn options_are_expanded_and_ordered_as_in_the_scripts() {
        let file = "env.java.opts: -Dunused\nenv.java.opts.all: \"-Da=${A}.log -Db=$A\" # comment: no\n\
                    env.java.opts.taskmanager: -Dc='$A' -Dd=\\$A\nenv.java.opts.client: -Dunused";
        let settings = parse_legacy_file(file).into_iter().collect();
        let variables = [("A", "x"), ("JVM_ARGS", "-Xmx1g"), ("FLINK_ENV_JAVA_OPTS_CLI", "-De")];
        let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let inputs = ScriptInputs { settings: &settings, variables };

        let options =
            |role, version| inputs.jvm_options(role, vec!["-Xmx2g".into()], Some(version)).join(" ");
        let shared = "-Xmx1g -Xmx2g -XX:+IgnoreUnrecognizedVMOptions -Da=x.log -Db=x";
        assert_eq!(options(Role::TaskManager, 17), format!("{shared} -Dc=$A -Dd=$A"));
        assert_eq!(options(Role::Client, 21), format!("{shared} -Djava.security.manager=allow -De"));
    }
}
