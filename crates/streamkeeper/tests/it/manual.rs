//! The manual's links resolve, and the sections that messages refer to exist.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::support::repository_root;

/// Recursively collects the files with this suffix.
pub(crate) fn collect_files(directory: &Path, suffix: &str, found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(directory)
        .expect("directory should be readable")
        .map(|entry| entry.expect("directory entry should be readable").path())
    {
        if entry.is_dir() {
            collect_files(&entry, suffix, found);
        } else if entry.extension().is_some_and(|extension| extension == suffix) {
            found.push(entry);
        }
    }
}

/// A page's lines, without fenced and indented code blocks.
fn prose(page: &str) -> Vec<&str> {
    let mut is_fenced = false;
    let is_prose = |line: &&str| {
        let is_fence = line.trim_start().starts_with("```");
        is_fenced ^= is_fence;
        !is_fenced && !is_fence && !line.starts_with("    ")
    };
    page.lines().filter(is_prose).collect()
}

/// The anchor that GitHub generates for a heading.
fn anchor(heading: &str) -> String {
    let is_anchor_char = |c: &char| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_');
    heading
        .trim()
        .to_lowercase()
        .chars()
        .filter(is_anchor_char)
        .map(|c| if c == ' ' { '-' } else { c })
        .collect()
}

fn anchors(page: &str) -> Vec<String> {
    let mut seen: BTreeMap<String, usize> = BTreeMap::new();
    let headings = prose(page).into_iter().filter(|line| line.starts_with('#'));
    let unique_anchors = headings.map(|line| {
        let name = anchor(line.trim_start_matches('#'));
        let occurrences = seen.entry(name.clone()).or_default();
        *occurrences += 1;
        if *occurrences == 1 { name } else { format!("{name}-{}", *occurrences - 1) }
    });
    unique_anchors.collect()
}

#[test]
fn manual_links_resolve() {
    let root = repository_root();
    let mut pages = Vec::new();
    for directory in ["docs", "examples", "crates", "benches"] {
        collect_files(&root.join(directory), "md", &mut pages);
    }
    pages.extend(["README.md", "ARCHITECTURE.md", "CONTRIBUTING.md"].map(|page| root.join(page)));
    let mut broken = Vec::new();
    for page in &pages {
        let text = std::fs::read_to_string(page).expect("file should be readable");
        let prose = prose(&text).join("\n");
        let links = prose.split("](").skip(1).filter_map(|rest| rest.split_once(')')).map(|(link, _)| link);
        for link in links.filter(|link| !link.contains("://") && !link.contains(char::is_whitespace)) {
            let (file, section) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { page.clone() } else { page.with_file_name(file) };
            let has_section = || {
                let target = std::fs::read_to_string(&target).unwrap_or_default();
                anchors(&target).iter().any(|anchor| anchor == section)
            };
            if !target.exists() || !section.is_empty() && !has_section() {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

/// A message refers to a section as `docs/operations/cluster.md (Security)` or `docs/operations/cluster.md,
/// Security`.
#[test]
fn messages_refer_to_existing_manual_sections() {
    let root = repository_root();
    let mut sources = Vec::new();
    collect_files(&root.join("crates"), "rs", &mut sources);
    let mut reference_count = 0;
    for source in sources.iter().filter(|source| source.components().any(|part| part.as_os_str() == "src")) {
        let text = std::fs::read_to_string(source).expect("file should be readable");
        for rest in text.split("docs/").skip(1) {
            let Some((page, rest)) = rest.split_once(".md") else { continue };
            if !page.chars().all(|c| c.is_ascii_lowercase() || c == '-' || c == '/') {
                continue;
            }
            let manual = std::fs::read_to_string(root.join(format!("docs/{page}.md")));
            let manual = manual.unwrap_or_else(|_| panic!("{}: docs/{page}.md", source.display()));
            let section = rest.strip_prefix(" (").or_else(|| rest.strip_prefix(", ")).unwrap_or_default();
            let section = section.split([')', '"', '.', '\n', '`']).next().unwrap_or_default();
            if section.starts_with(char::is_uppercase) {
                reference_count += 1;
                let exists = anchors(&manual).contains(&anchor(section));
                assert!(exists, "{}: docs/{page}.md has no heading `{section}`", source.display());
            }
        }
    }
    assert!(reference_count > 5, "found only {reference_count} references to the manual");
}
