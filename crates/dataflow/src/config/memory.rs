//! Parses memory sizes in Flink's syntax, and derives the memory budget for state from the configuration.

use std::path::PathBuf;

use super::Config;
use super::setting::{Kind, Setting, setting};
use crate::base::error::ConfigError;
use crate::spill::limits::{DISK_LIMIT_KEY, MEMORY_LIMIT_KEY, StateLimits};
use crate::spill::machine::part_of_machine;
use crate::spill::memory::StateMemory;

const MANAGED_SIZE_KEY: &str = "taskmanager.memory.managed.size";
const MANAGED_FRACTION_KEY: &str = "taskmanager.memory.managed.fraction";
const TMP_DIRS_KEY: &str = "io.tmp.dirs";
const STATE_BACKEND_KEY: &str = "state.backend.type";

/// Settings for the memory budget of state in a process, and for spilling beyond it.
pub const SETTINGS: &[Setting] = &[
    setting(
        MANAGED_SIZE_KEY,
        Kind::Checked(|text| parse_memory_size(text).map(drop)),
        "",
        "memory budget for [state](../operations/operations.md#state-and-memory), such as `512m`; `0`: unlimited. \
         This and the next three also apply to `streamkeeper sql`, from its first job on",
    ).or_by(&["taskmanager.memory.size"]),
    setting(
        MANAGED_FRACTION_KEY,
        Kind::Checked(|text| parse_fraction(text).map(drop)),
        "0.4",
        "the budget as a fraction of the machine's or the container's memory",
    ),
    setting(
        TMP_DIRS_KEY,
        Kind::Text,
        "",
        "directory to which state is spilled; if several are listed, the first is used",
    ).or_by(&["taskmanager.tmp.dirs"])
    .otherwise("the data directory of `standalone`, else `/var/tmp`"),
    setting(STATE_BACKEND_KEY, Kind::Text, "", "`hashmap`: all state stays in memory").or_by(&["state.backend"]),
];

impl Config {
    /// The limits on a job's state in each process.
    pub fn state_limits(&self) -> StateLimits {
        let limit = |key| parse_memory_size(self.get(key)?).ok().filter(|bytes| *bytes > 0);
        StateLimits { memory_bytes: limit(MEMORY_LIMIT_KEY), disk_bytes: limit(DISK_LIMIT_KEY) }
    }
}

/// A note for a user who has configured one of Flink's state backends.
pub(super) fn state_backend_note(key: &str, value: &str) -> Option<String> {
    if key != STATE_BACKEND_KEY || value.trim().is_empty() {
        return None;
    }
    if is_all_in_memory(value) {
        return Some(format!(
            "'{STATE_BACKEND_KEY}' is '{value}', which turns spilling off: all state stays in memory, even beyond \
             '{MANAGED_SIZE_KEY}'. Remove the key to let state spill to disk"
        ));
    }
    Some(format!(
        "'{STATE_BACKEND_KEY}' is '{value}', but Streamkeeper holds state in memory up to '{MANAGED_SIZE_KEY}', and \
         spills the rest to '{TMP_DIRS_KEY}'"
    ))
}

fn is_all_in_memory(backend: &str) -> bool {
    backend.trim().to_ascii_lowercase().contains("hashmap")
}

/// Parses a size such as `512m`, `1 gb` or a plain number into bytes.
///
/// # Errors
/// Fails if the text is not a memory size. The message lists the accepted formats.
pub fn parse_memory_size(text: &str) -> Result<u64, ConfigError> {
    let text = text.trim();
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    let (number, unit) = text.split_at(digits);
    let shift = match unit.trim().to_ascii_lowercase().as_str() {
        "" | "b" | "byte" | "bytes" => 0,
        "k" | "kb" | "kibibytes" => 10,
        "m" | "mb" | "mebibytes" => 20,
        "g" | "gb" | "gibibytes" => 30,
        "t" | "tb" | "tebibytes" => 40,
        _ => 64,
    };
    let bytes = number.parse::<u64>().ok().and_then(|number| number.checked_mul(1u64.checked_shl(shift)?));
    bytes.ok_or_else(|| "it must be a size such as `512m`, `1 gb` or `1048576`".into())
}

fn parse_fraction(text: &str) -> Result<f64, ConfigError> {
    let fraction = text.trim().parse::<f64>().ok().filter(|fraction| (0.0..=1.0).contains(fraction));
    fraction.ok_or_else(|| "it must be a number from 0 to 1".into())
}

/// The configured state memory of a process. `directory` is the default spill directory.
pub fn state_memory(config: &Config, directory: Option<PathBuf>) -> StateMemory {
    let size = config.get(MANAGED_SIZE_KEY).and_then(|size| parse_memory_size(size).ok());
    let fraction =
        config.get(MANAGED_FRACTION_KEY).and_then(|text| parse_fraction(text).ok()).unwrap_or_default();
    let limit = match size {
        _ if config.get(STATE_BACKEND_KEY).is_some_and(is_all_in_memory) => 0,
        Some(size) => usize::try_from(size).unwrap_or(usize::MAX),
        None => part_of_machine(fraction),
    };
    // As in Flink, zero managed memory means that all state is on the heap.
    let limit = if limit == 0 { usize::MAX } else { limit };
    let configured = config
        .get(TMP_DIRS_KEY)
        .and_then(|list| list.split([',', ':', '|']).map(str::trim).find(|path| !path.is_empty()));
    let directory = configured.map(PathBuf::from).or(directory).unwrap_or_else(StateMemory::usual_directory);
    StateMemory::checked(limit, directory)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_sizes_are_parsed_as_in_flink() {
        for (text, bytes) in
            [("512m", 512 << 20), ("1 gb", 1 << 30), (" 4096 ", 4096), ("64 kb", 65_536), ("7b", 7)]
        {
            assert_eq!(parse_memory_size(text), Ok(bytes), "{text}");
        }
        for text in ["", "m", "1.5g", "-1", "3 parsecs", "99999999999 tb"] {
            assert!(parse_memory_size(text).is_err(), "{text}");
        }
    }

    #[test]
    fn configuration_sets_state_memory_and_spill_directory() {
        let home = tempfile::tempdir().expect("a directory");
        let memory = |set: &[(&str, &str)]| {
            let mut config = Config::default();
            set.iter().for_each(|(key, value)| drop(config.set(key, value).expect("the setting is valid")));
            state_memory(&config, Some(home.path().into()))
        };

        let named = home.path().join("made");
        let named = format!("{},/b", named.display());
        let sized = memory(&[(MANAGED_SIZE_KEY, "64 mb"), (TMP_DIRS_KEY, &named)]);
        assert_eq!((sized.limit(), sized.directory()), (64 << 20, home.path().join("made").as_path()));
        assert_eq!(memory(&[]).directory(), home.path());
        assert_eq!(memory(&[(MANAGED_SIZE_KEY, "64 mb"), (TMP_DIRS_KEY, "/dev/null/x")]).limit(), 64 << 20);

        assert_eq!(memory(&[(MANAGED_SIZE_KEY, "0")]).limit(), usize::MAX);
        assert_eq!(
            memory(&[(MANAGED_SIZE_KEY, "64 mb"), (STATE_BACKEND_KEY, "hashmap")]).limit(),
            usize::MAX
        );
        assert!(memory(&[(MANAGED_FRACTION_KEY, "0.1")]).limit() < memory(&[]).limit());
        assert!(Config::default().set(MANAGED_FRACTION_KEY, "40%").is_err());
    }
}
