//! Locates Flink's jars, which provide the base classes and the type inference for Java UDFs.

use std::path::{Path, PathBuf};

/// The runtime jar, which also contains the Janino compiler.
const RUNTIME: &str = "flink-table-runtime";
/// Artifacts that the Maven cache must have in one Flink version. The next constant lists the optional ones.
const REQUIRED_ARTIFACTS: [&str; 4] = [RUNTIME, "flink-table-common", "flink-table-api-java", "flink-core"];
const OPTIONAL: [&str; 6] = [
    "flink-core-api",
    "flink-annotations",
    "flink-metrics-core",
    "flink-runtime",
    "flink-streaming-java",
    "flink-java",
];
const SHADED: [&str; 3] = ["flink-shaded-asm-9", "flink-shaded-guava", "flink-shaded-jackson"];
const LIBRARIES: [&str; 4] = [
    "org/slf4j/slf4j-api",
    "org/apache/commons/commons-lang3",
    "org/objenesis/objenesis",
    "com/esotericsoftware/reflectasm",
];

/// The locations that are searched for Flink's jars, in this order.
pub(super) struct JarSearchPaths {
    /// `java.flink-jars`.
    pub(super) configured: Option<PathBuf>,
    pub(super) flink_home: Option<PathBuf>,
    /// Maven's local repository.
    pub(super) maven: Option<PathBuf>,
}

impl JarSearchPaths {
    /// The entries of a class path.
    ///
    /// # Errors
    /// What is missing, and how to get it.
    pub(super) fn class_path(&self) -> Result<Vec<PathBuf>, String> {
        let named = [("'java.flink-jars'", &self.configured), ("FLINK_HOME", &self.flink_home)];
        if let Some((name, place)) = named.into_iter().find_map(|(name, place)| Some((name, place.as_ref()?)))
        {
            let has_flink =
                |directory: &PathBuf| names(directory).iter().any(|name| name.starts_with(RUNTIME));
            let found = [place.join("lib"), place.clone()].into_iter().find(has_flink);
            return found.map(|directory| vec![directory.join("*")]).ok_or_else(|| {
                format!(
                    "{name} is {}, but neither that directory nor its `lib` contains {RUNTIME}-….jar",
                    place.display()
                )
            });
        }
        self.maven.as_deref().and_then(of_maven).ok_or_else(|| {
            format!(
                "Java UDFs need Flink's jars, but none were found: set FLINK_HOME to a Flink \
                 installation, set 'java.flink-jars' to a directory with its jars, or download them \
                 with `mvn dependency:get -Dartifact=org.apache.flink:{RUNTIME}:2.3.0`"
            )
        })
    }
}

/// The jars of the newest Flink that is whole.
fn of_maven(repository: &Path) -> Option<Vec<PathBuf>> {
    let flink = repository.join("org/apache/flink");
    let is_whole =
        |version: &String| REQUIRED_ARTIFACTS.iter().all(|name| jar(&flink.join(name), version).is_some());
    let version = versions(&flink.join(RUNTIME)).into_iter().find(is_whole)?;
    let all = |artifact: PathBuf| versions(&artifact).into_iter().filter_map(move |v| jar(&artifact, &v));
    let kryo = if version.starts_with("1.") { ["kryo/kryo", "minlog/minlog"] } else { ["kryo", "minlog"] };
    let kryo = kryo.map(|name| repository.join("com/esotericsoftware").join(name));
    let libraries = LIBRARIES.map(|name| repository.join(name)).into_iter().chain(kryo);
    let own = REQUIRED_ARTIFACTS.iter().chain(&OPTIONAL).filter_map(|name| jar(&flink.join(name), &version));
    // The packages of these differ from version to version.
    let shaded = SHADED.iter().flat_map(|name| all(flink.join(name)));
    Some(own.chain(shaded).chain(libraries.filter_map(|artifact| all(artifact).next())).collect())
}

fn jar(artifact: &Path, version: &str) -> Option<PathBuf> {
    let name = artifact.file_name()?.to_str()?;
    Some(artifact.join(version).join(format!("{name}-{version}.jar"))).filter(|jar| jar.is_file())
}

/// The newest first.
fn versions(artifact: &Path) -> Vec<String> {
    let numbers = |version: &String| -> Vec<u32> {
        version.split(['.', '-']).map_while(|part| part.parse().ok()).collect()
    };
    let mut versions = names(artifact);
    versions.sort_by_key(|version| std::cmp::Reverse(numbers(version)));
    versions
}

/// What cannot be listed has nothing.
fn names(directory: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(file: &Path) {
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(file, "").unwrap();
    }

    #[test]
    fn what_is_named_comes_before_maven_whose_newest_whole_flink_counts() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name);
        let mut places = JarSearchPaths { configured: None, flink_home: None, maven: Some(at("m2")) };
        assert!(places.class_path().unwrap_err().contains("set FLINK_HOME"));
        for (version, names) in [
            ("1.9.0", &REQUIRED_ARTIFACTS[..]),
            ("1.20.1", &REQUIRED_ARTIFACTS),
            ("2.3.0", &REQUIRED_ARTIFACTS[..2]),
        ] {
            for name in names {
                put(&at(&format!("m2/org/apache/flink/{name}/{version}/{name}-{version}.jar")));
            }
        }
        let jars = places.class_path().unwrap();
        assert!(
            jars.len() == 4 && jars.iter().all(|jar| jar.parent().unwrap().ends_with("1.20.1")),
            "{jars:?}"
        );
        put(&at("flink/lib/flink-table-runtime-2.3.0.jar"));
        places.flink_home = Some(at("flink"));
        assert_eq!(places.class_path(), Ok(vec![at("flink/lib/*")]));
        places.configured = Some(at("typo"));
        assert!(places.class_path().unwrap_err().starts_with("'java.flink-jars' is "));
    }
}
