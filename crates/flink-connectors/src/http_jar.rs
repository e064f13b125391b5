//! Recognizes JARs that have a connector named `http`, such as the lookup source of Flink's HTTP connector. Their
//! tables must not go to the built-in sink of that name.

use std::fs::File;
use std::io::Read;
use std::path::Path;

/// The file in which a JAR lists its factory classes.
const FACTORY_LIST: &str = "META-INF/services/org.apache.flink.table.factories.Factory";

/// Maximum size of a factory list that is read, in bytes.
const MAX_LIST_BYTES: u64 = 1 << 20;

/// The package of GetInData's HTTP connector, whose factories have other names.
const GETINDATA_PACKAGE: &str = "com.getindata.";

/// Whether a JAR lists a factory class for HTTP. Only a JVM could read the factory's identifier, and the built-in
/// sink must not need Java. An unreadable JAR has none.
pub(crate) fn has_http_factory(jar: &Path) -> bool {
    let is_http_class = |line: &str| {
        let class = line.split('#').next().unwrap_or_default().trim();
        class.to_ascii_lowercase().contains("http") && !class.starts_with(GETINDATA_PACKAGE)
    };
    factory_list(jar).is_some_and(|list| list.lines().any(is_http_class))
}

fn factory_list(jar: &Path) -> Option<String> {
    let mut archive = zip::ZipArchive::new(std::io::BufReader::new(File::open(jar).ok()?)).ok()?;
    let mut list = String::new();
    archive.by_name(FACTORY_LIST).ok()?.take(MAX_LIST_BYTES).read_to_string(&mut list).ok()?;
    Some(list)
}
