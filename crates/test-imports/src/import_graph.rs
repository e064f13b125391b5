//! Reads from a crate's source text which of its files use which.
//!
//! A path counts as a use of the file that defines the item, also if the path leads through named re-exports.
//! Comments, strings, items under `#[cfg(test)]` and method calls do not count.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

/// The segments of a path. For a module, they start below the crate's root.
type Segments = Vec<String>;

/// For each file, the files that it uses, with the names that it takes from them.
pub(crate) type ImportGraph = BTreeMap<String, BTreeMap<String, BTreeSet<String>>>;

/// Reads the crate whose root is `lib.rs` or `main.rs` in `directory`.
pub(crate) fn read_crate(directory: &Path) -> ImportGraph {
    import_graph(&|file| fs::read_to_string(directory.join(file)).ok())
}

/// Builds the graph of a crate. `read` returns the text of a file, if the file exists.
pub(crate) fn import_graph(read: &dyn Fn(&str) -> Option<String>) -> ImportGraph {
    let mut tree = ModuleTree::default();
    tree.load(Vec::new(), read);

    let mut graph = ImportGraph::new();
    for (name, module) in &tree.modules {
        let used_files = graph.entry(module.file.clone()).or_default();
        for path in &module.paths {
            let Some(Definition { module: owner, item: Some(item) }) = tree.resolve(name, path) else {
                continue;
            };
            let file = &tree.modules[&owner].file;
            if *file != module.file {
                used_files.entry(file.clone()).or_default().insert(item);
            }
        }
    }
    graph
}

/// The paths in one file that start with `crate`, including re-exports, without that first segment.
pub(crate) fn crate_paths(source: &str) -> BTreeSet<Segments> {
    let mut tree = ModuleTree::default();
    tree.parse(Vec::new(), "", &tokenize(source), &|_| Some(String::new()));

    let paths = tree.modules.values().flat_map(|module| module.paths.iter().chain(module.imports.values()));
    paths.filter(|path| path.len() > 1 && path[0] == "crate").map(|path| path[1..].to_vec()).collect()
}

#[derive(Default)]
struct ModuleTree {
    modules: BTreeMap<Segments, Module>,
}

#[derive(Default)]
struct Module {
    file: String,
    /// The path behind each name that a `use` declaration introduces.
    imports: BTreeMap<String, Segments>,
    /// The paths in the code. A re-export that the module itself does not use is not among them.
    paths: BTreeSet<Segments>,
}

/// The target of a path: a module, or one of its items.
struct Definition {
    module: Segments,
    item: Option<String>,
}

impl ModuleTree {
    fn load(&mut self, name: Segments, read: &dyn Fn(&str) -> Option<String>) {
        let stem = name.join("/");
        let candidates = if name.is_empty() {
            ["lib.rs".to_owned(), "main.rs".to_owned()]
        } else {
            [format!("{stem}.rs"), format!("{stem}/mod.rs")]
        };
        for file in &candidates {
            if let Some(source) = read(file) {
                return self.parse(name, file, &tokenize(&source), read);
            }
        }
        panic!("none of {candidates:?} exists");
    }

    fn parse(&mut self, name: Segments, file: &str, tokens: &[&str], read: &dyn Fn(&str) -> Option<String>) {
        let mut module = Module { file: file.to_owned(), ..Module::default() };
        let child_name = |child: &str| [&name[..], &[child.to_owned()]].concat();
        let mut at = 0;
        while at < tokens.len() {
            let rest = &tokens[at..];
            at += match rest {
                ["#", "[", "cfg", "(", "test", ..] | ["#", "[", "cfg", "(", "all", "(", "test", ..] => {
                    item_length(rest)
                }
                ["mod", child, ";", ..] => {
                    self.load(child_name(child), read);
                    3
                }
                ["mod", child, "{", ..] => {
                    let length = item_length(rest);
                    self.parse(child_name(child), file, &rest[3..length - 1], read);
                    length
                }
                ["use", first, ..] if is_word(first) => {
                    let length = rest.iter().position(|token| *token == ";").unwrap();
                    let is_reexport = matches!(tokens[..at], [.., "pub" | ")"]);
                    module.add_use(&rest[1..=length], is_reexport);
                    length
                }
                [".", member, ..] if is_word(member) => 2,
                [first, ..] if is_word(first) => {
                    let tail =
                        rest[1..].chunks(2).take_while(|pair| matches!(pair, ["::", next] if is_word(next)));
                    let length = 1 + 2 * tail.count();
                    module
                        .paths
                        .insert(rest[..length].iter().step_by(2).map(|word| (*word).to_owned()).collect());
                    length
                }
                _ => 1,
            };
        }
        self.modules.insert(name, module);
    }

    /// Follows `path` from the module `start`. Returns `None` for local names and for other crates.
    fn resolve(&self, start: &[String], path: &[String]) -> Option<Definition> {
        let mut module = start.to_vec();
        for (index, segment) in path.iter().enumerate() {
            let child = [&module[..], std::slice::from_ref(segment)].concat();
            let import = self.modules[&module].imports.get(segment);
            let is_last = index + 1 == path.len();
            match (segment.as_str(), import) {
                ("crate", _) => module.clear(),
                ("self", _) => {}
                ("super", _) => drop(module.pop()),
                // After `use run::run`, the name is both a module and a function.
                _ if self.modules.contains_key(&child) && !(is_last && import.is_some()) => module = child,
                (_, Some(import)) if import[0] != *segment || self.modules.contains_key(&child) => {
                    let target = self.resolve(&module, import)?;
                    if target.item.is_some() {
                        return Some(target);
                    }
                    module = target.module;
                }
                _ if index == 0 => return None,
                _ => return Some(Definition { module, item: Some(segment.clone()) }),
            }
        }
        Some(Definition { module, item: None })
    }
}

impl Module {
    /// Adds the declaration whose tokens follow `use`, up to and including the semicolon.
    fn add_use(&mut self, tokens: &[&str], is_reexport: bool) {
        let mut path = Segments::new();
        let mut prefix_lengths = Vec::new();
        let mut name = None;
        let mut tokens = tokens.iter().copied();
        while let Some(token) = tokens.next() {
            match token {
                "::" => {}
                "{" => prefix_lengths.push(path.len()),
                "as" => name = tokens.next().map(str::to_owned),
                "self" if !path.is_empty() => name = path.last().cloned(),
                "," | "}" | ";" => {
                    if let Some(name) = name.take() {
                        self.imports.insert(name, path.clone());
                        if !is_reexport {
                            self.paths.insert(path.clone());
                        }
                    }
                    if token == "}" {
                        prefix_lengths.pop();
                    }
                    path.truncate(prefix_lengths.last().copied().unwrap_or(0));
                }
                segment => {
                    path.push(segment.to_owned());
                    name = Some(segment.to_owned());
                }
            }
        }
    }
}

/// The number of tokens up to the end of the first item or statement, or else of the enclosing block.
fn item_length(tokens: &[&str]) -> usize {
    let mut depth = 0;
    for (at, token) in tokens.iter().enumerate() {
        match (*token, depth) {
            (";", 0) | ("}", 1) => return at + 1,
            (")" | "]" | "}", 0) => return at,
            ("(" | "[" | "{", _) => depth += 1,
            (")" | "]" | "}", _) => depth -= 1,
            _ => {}
        }
    }
    tokens.len()
}

fn is_word(token: &str) -> bool {
    token.starts_with(is_word_character)
}

fn is_word_character(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

/// Splits source text into words and punctuation, without comments, strings and character literals.
fn tokenize(source: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    let mut rest = source.trim_start();
    while !rest.is_empty() {
        if let Some(length) = comment_or_literal_length(rest) {
            rest = rest[length..].trim_start();
            continue;
        }
        let length = match rest.as_bytes() {
            [b':', b':', ..] | [b'.', b'.', ..] => 2,
            _ => rest.find(|character| !is_word_character(character)).unwrap_or(rest.len()).max(1),
        };
        tokens.push(&rest[..length]);
        rest = rest[length..].trim_start();
    }
    tokens
}

fn comment_or_literal_length(text: &str) -> Option<usize> {
    let bytes = text.as_bytes();
    match bytes {
        [b'/', b'/', ..] => Some(text.find('\n').unwrap_or(text.len())),
        [b'/', b'*', ..] => Some(text.find("*/")? + 2),
        [b'r', b'#' | b'"', ..] | [b'b', b'r', b'#' | b'"', ..] => {
            let delimited = text.trim_start_matches(['b', 'r']);
            let body = delimited.trim_start_matches('#').strip_prefix('"')?;
            let terminator = format!("\"{}", "#".repeat(delimited.len() - body.len() - 1));
            Some(text.len() - body.len() + body.find(&terminator)? + terminator.len())
        }
        [b'"', ..] | [b'\'', b'\\', ..] => {
            let mut at = 1;
            while bytes[at] != bytes[0] {
                at += if bytes[at] == b'\\' { 2 } else { 1 };
            }
            Some(at + 1)
        }
        // Without a closing quote, this is a lifetime.
        [b'\'', ..] => {
            let (at, character) = text.char_indices().nth(2)?;
            (character == '\'').then_some(at + 1)
        }
        _ => None,
    }
}
