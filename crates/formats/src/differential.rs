//! Decodes seeded random JSON and CSV, much of it malformed, with and without the fast paths. Rows, errors,
//! warnings and consumed bytes must be the same. `STREAMKEEPER_SEEDS` sets the number of inputs.

use std::cell::Cell;
use std::collections::BTreeMap;

use streamkeeper_types::schema::{DataType, Field, TypeKind};

use crate::format::Format;
use crate::options::Options;
use crate::print::print_batch;

thread_local! {
    static IS_DISABLED: Cell<bool> = const { Cell::new(false) };
}

/// Whether this thread's decoders must use only their general parsers.
pub(crate) fn is_fast_path_disabled() -> bool {
    IS_DISABLED.get()
}

struct Generator {
    state: u64,
    /// One in `rarity` random choices is an unusual case.
    rarity: usize,
}

impl Generator {
    fn new(seed: u64) -> Self {
        Self { state: seed, rarity: [10, 60, 1_000][seed as usize % 3] }
    }

    /// SplitMix64.
    fn random_below(&mut self, bound: usize) -> usize {
        self.state = self.state.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let z = (self.state ^ self.state >> 30).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let z = (z ^ z >> 27).wrapping_mul(0x94D0_49BB_1331_11EB);
        ((z ^ z >> 31) % bound as u64) as usize
    }

    fn is_unusual(&mut self) -> bool {
        self.random_below(self.rarity) == 0
    }

    fn pick<T: Clone>(&mut self, all: &[T]) -> T {
        all[self.random_below(all.len())].clone()
    }

    fn digits(&mut self, max: usize) -> String {
        (0..=self.random_below(max)).map(|_| char::from(b'0' + self.random_below(10) as u8)).collect()
    }

    fn integer(&mut self, max_digits: usize) -> String {
        let max_digits = if self.is_unusual() { 21 } else { max_digits };
        let digits = self.digits(max_digits);
        let digits = if self.is_unusual() { &digits } else { digits.trim_start_matches('0') };
        format!("{}{digits:0>1}", self.pick(&["", "", "-"]))
    }

    fn date(&mut self) -> String {
        let year = if self.is_unusual() {
            self.pick(&[0, 1, 1677, 2262, 9999])
        } else {
            1890 + self.random_below(220)
        };
        let days = if self.is_unusual() { 32 } else { 28 };
        format!("{year:04}-{:02}-{:02}", 1 + self.random_below(12), 1 + self.random_below(days))
    }

    fn timestamp(&mut self, separator: char, zone: &str) -> String {
        let separator = if self.is_unusual() { self.pick(&[' ', 'T']) } else { separator };
        let extra = usize::from(self.is_unusual());
        let [hour, minute, second] =
            [24, 60, 60].map(|limit| (self.random_below(limit) + extra * 9).min(limit));
        let digits = self.pick(&[3, 3, 9 + extra]);
        let fraction =
            if self.random_below(3) == 0 { String::new() } else { format!(".{}", self.digits(digits)) };
        format!("{}{separator}{hour:02}:{minute:02}:{second:02}{fraction}{zone}", self.date())
    }

    fn text(&mut self, special: &[&str]) -> String {
        let length = self.pick(&[3, 12, 40]);
        let specials = self.pick(&[2, 100]);
        let piece = |this: &mut Self| match this.random_below(specials) {
            0 => this.pick(special).to_owned(),
            _ => this.pick(&["a", "bc", "é", " ", "7"]).to_owned(),
        };
        (0..self.random_below(length)).map(|_| piece(self)).collect()
    }

    /// A scalar other than a string, and whether JSON quotes it.
    fn scalar(&mut self, kind: &TypeKind, separator: char) -> (String, bool) {
        if self.is_unusual() {
            let odd =
                ["-0", "-0.0", "1e3", "1.5E-2", "1.", ".5", "", "NaN", "truer", "nul", "NA", "-1", "true"];
            return (self.pick(&odd).to_owned(), self.random_below(4) == 0);
        }
        match kind {
            TypeKind::Boolean => (self.pick(&["true", "false"]).to_owned(), false),
            TypeKind::TinyInt => (self.integer(2), false),
            TypeKind::SmallInt => (self.integer(4), false),
            TypeKind::Int => (self.integer(9), false),
            TypeKind::Double | TypeKind::Float | TypeKind::Decimal { .. } if self.random_below(4) > 0 => {
                let digits = self.pick(&[2, 2, 14]);
                (format!("{}.{}", self.integer(6), self.digits(digits)), false)
            }
            TypeKind::Date => (self.date(), true),
            TypeKind::Timestamp(_) => (self.timestamp(separator, ""), true),
            TypeKind::TimestampLtz(_) => (self.timestamp(separator, "Z"), true),
            _ => (self.integer(18), false),
        }
    }

    fn kind(&mut self, depth: usize) -> TypeKind {
        use TypeKind as T;
        match self.random_below(if depth == 0 { 12 } else { 16 }) {
            0 => self.pick(&[T::Boolean, T::TinyInt, T::SmallInt, T::Float]),
            1 => T::Int,
            2 | 3 => T::BigInt,
            4 => T::Double,
            5 => {
                let (precision, scale) = self.pick(&[(8, 2), (2, 2), (18, 0), (38, 18), (38, 30)]);
                T::Decimal { precision, scale }
            }
            6 => self.pick(&[T::Date, T::Boolean]),
            7 => T::Timestamp(self.pick(&[0, 3, 6, 9])),
            8 => T::TimestampLtz(self.pick(&[3, 6, 9])),
            9..12 => DataType::string().kind,
            12 => T::Array(Box::new(self.kind(depth - 1).into())),
            13 => T::Map(Box::new(DataType::string()), Box::new(self.kind(depth - 1).into())),
            _ => T::Row(self.columns(depth - 1)),
        }
    }

    /// Some names differ only after their first block.
    fn columns(&mut self, depth: usize) -> Vec<Field> {
        let column = |this: &mut Self, i| {
            Field::new(format!("{}{i}", "n".repeat(this.pick(&[1, 1, 5, 28, 40]))), this.kind(depth).into())
        };
        (0..=self.random_below(6)).map(|i| column(self, i)).collect()
    }

    fn space(&mut self, default: &'static str) -> &'static str {
        if self.is_unusual() { self.pick(&["", " ", "\t ", "\r", "\n"]) } else { default }
    }

    fn json(&mut self, kind: &TypeKind, style: JsonStyle) -> String {
        match kind {
            _ if self.random_below(12) == 0 => "null".to_owned(),
            _ if self.is_unusual() => {
                let other = self.kind(1);
                self.json(&other, style)
            }
            TypeKind::Row(fields) => self.object(fields, style),
            TypeKind::Array(item) => {
                let items: Vec<String> =
                    (0..self.random_below(4)).map(|_| self.json(&item.kind, style)).collect();
                format!("[{}]", items.join(&format!(",{}", style.space)))
            }
            TypeKind::Map(_, value) => {
                let entries =
                    (0..self.random_below(4)).map(|i| Field::new(format!("k{i}"), (**value).clone()));
                self.object(&entries.collect::<Vec<_>>(), style)
            }
            TypeKind::Varchar(_) => {
                format!(
                    "\"{}\"",
                    self.text(&["\\\"", "\\\\", "\\n", "\\u00e9", "\\ud83d\\ude00", "{", "}", ","])
                )
            }
            _ => match self.scalar(kind, style.separator) {
                (text, true) => format!("\"{text}\""),
                (text, false) => text,
            },
        }
    }

    fn object(&mut self, fields: &[Field], style: JsonStyle) -> String {
        let mut fields = fields.to_vec();
        while !fields.is_empty() && self.random_below(4) == 0 {
            let a = self.random_below(fields.len());
            let b = self.random_below(fields.len());
            match self.random_below(4) {
                0 => fields.swap(a, b),
                1 => drop(fields.remove(a)),
                2 => fields.insert(a, fields[b].clone()),
                _ => fields.insert(a, Field::new(self.pick(&["x", "y", "n\\u0030"]), self.kind(1).into())),
            }
        }
        let mut members = Vec::new();
        for field in &fields {
            let first = if members.is_empty() { "" } else { style.space };
            let [a, b, c, d] = [first, "", style.space, ""].map(|default| self.space(default));
            members.push(format!(
                "{a}\"{}\"{b}:{c}{}{d}",
                field.name,
                self.json(&field.data_type.kind, style)
            ));
        }
        format!("{{{}}}", members.join(","))
    }

    fn csv_field(&mut self, kind: &TypeKind) -> String {
        match kind {
            TypeKind::Varchar(_) if self.random_below(2) == 0 => {
                format!("\"{}\"{}", self.text(&["\"\"", "\"\"", ",", ";", "\n"]), self.space(""))
            }
            TypeKind::Varchar(_) if self.is_unusual() => {
                self.pick(&["NA", "\"NA\"", "a\"b", "\"\""]).to_owned()
            }
            TypeKind::Varchar(_) => self.text(&["x"]),
            _ => self.scalar(kind, ' ').0 + self.space(""),
        }
    }

    /// Replaces, deletes or cuts off some of the ASCII characters of a record.
    fn corrupt(&mut self, mut record: String) -> String {
        while !record.is_empty() && self.random_below(self.rarity.div_ceil(3)) == 0 {
            let at = self.random_below(record.len());
            if record.as_bytes()[at].is_ascii() {
                let with = self
                    .pick(&["", "\"", "\\", ",", ":", "{", "}", "[", "]", "0", ".", "-", "e", "\0", "\n"]);
                let end = if self.random_below(5) == 0 { record.len() } else { at + 1 };
                record.replace_range(at..end, with);
            }
        }
        record
    }

    /// A format with some of the `optional` settings, and a projection of `columns`.
    fn table(&mut self, name: &str, optional: &[(&str, &str)], columns: usize) -> (Format, Vec<usize>) {
        let mut given = BTreeMap::from([("format".to_owned(), name.to_owned())]);
        let ignore = (self.random_below(2) == 0).then_some(("ignore-parse-errors", "true"));
        for (key, value) in optional.iter().copied().filter(|_| self.random_below(6) == 0).chain(ignore) {
            given.insert(format!("{name}.{key}"), value.to_owned());
        }
        if ignore.is_some() {
            given.remove("json.fail-on-missing-field");
        }
        let format = Format::from_options(&Options::new("t", "filesystem", &given)).unwrap();
        let format = if self.random_below(4) == 0 { format.exact(self.random_below(2) == 0) } else { format };
        let reads_all = self.random_below(2) == 0;
        (format, (0..columns).filter(|_| reads_all || self.random_below(2) == 0).collect())
    }
}

#[derive(Clone, Copy)]
struct JsonStyle {
    space: &'static str,
    separator: char,
}

/// Everything that a decoder reports for `text`, of which it receives `step` more bytes at a time.
fn transcript(
    format: &Format,
    columns: &[Field],
    projection: &[usize],
    text: &[u8],
    step: usize,
) -> Vec<String> {
    let mut decoder = format.decoder(columns, projection);
    let mut events = Vec::new();
    let mut at = 0;
    let mut end = step.min(text.len());
    while at < text.len() {
        let decoded = decoder.decode(&text[at..end], end == text.len(), usize::MAX, usize::MAX);
        events.push(format!("{decoded:?} {:?} {}", decoder.take_doubts(), decoder.take_skipped()));
        match decoded {
            Ok(_) if end == text.len() => break,
            Ok(used) => at += used,
            Err(error) => at = end.min(at + error.end + 1),
        }
        end = text.len().min(end + step);
    }
    match decoder.finish() {
        Ok(batch) => {
            let mut printed = Vec::new();
            print_batch(&batch, projection.len(), b"", &mut printed).unwrap();
            events.extend(String::from_utf8(printed).unwrap().lines().map(str::to_owned));
        }
        Err(error) => events.push(error.to_string()),
    }
    events
}

/// Compares the two paths on the inputs that `generate` returns, with their format, projection and columns.
fn compare(generate: impl Fn(&mut Generator) -> ((Format, Vec<usize>), Vec<Field>, String)) {
    let seeds = streamkeeper_test_rounds::seeds(100, 1000);
    let mut rows = 0;
    for seed in seeds.clone() {
        let mut generator = Generator::new(seed);
        let ((format, projection), columns, text) = generate(&mut generator);
        let step = generator.pick(&[37, 500, 1 << 20]);
        let [fast, general] = [false, true].map(|is_disabled| {
            IS_DISABLED.set(is_disabled);
            transcript(&format, &columns, &projection, text.as_bytes(), step)
        });
        IS_DISABLED.set(false);
        let difference = fast.iter().zip(&general).find(|(fast, general)| fast != general);
        assert!(fast == general, "seed {seed}: {difference:#?}\n{format:?}\n{columns:?}\n{text}");
        rows += fast.iter().filter(|event| event.contains("I[") || event.contains("U[")).count() as u64;
    }
    assert!(rows > 5 * (seeds.end - seeds.start), "only {rows} rows were valid");
}

#[test]
fn json_is_decoded_as_by_the_general_parser() {
    compare(|g| {
        let columns = g.columns(2);
        let style = JsonStyle { space: g.pick(&["", " "]), separator: g.pick(&[' ', ' ', ' ', 'T']) };
        let standard = ("timestamp-format.standard", g.pick(&["ISO-8601", "ANY"]));
        let optional = [standard, standard, ("multi-line", "true"), ("fail-on-missing-field", "true")];
        let mut text = String::new();
        for _ in 0..30 {
            let record = g.object(&columns, style);
            text += &g.corrupt(record);
            text += if g.is_unusual() { g.pick(&["", " ", ",", "\r\n", "\n\n", "\n[", "]\n"]) } else { "\n" };
        }
        text.truncate(text.trim_end().len());
        (g.table("json", &optional, columns.len()), columns, text)
    });
}

#[test]
fn changelogs_are_decoded_as_by_the_general_parser() {
    compare(|g| {
        let columns = g.columns(1);
        let source = g.columns(2);
        let style = JsonStyle { space: g.pick(&["", " "]), separator: g.pick(&[' ', 'T']) };
        let (name, [before, after, op], ops) = g.pick(&[
            ("debezium-json", ["before", "after", "op"], ["c", "u"]),
            ("maxwell-json", ["old", "data", "type"], ["insert", "update"]),
        ]);
        let mut text = String::new();
        for _ in 0..12 {
            let [old, new, source] = [&columns, &columns, &source].map(|fields| g.object(fields, style));
            let kind = g.pick(&ops);
            let record = format!(r#"{{"{before}":{old},"{after}":{new},"source":{source},"{op}":"{kind}"}}"#);
            text += &(g.corrupt(record) + "\n");
        }
        (g.table(name, &[], columns.len()), columns, text)
    });
}

#[test]
fn csv_is_decoded_as_by_the_general_parser() {
    compare(|g| {
        let columns = g.columns(0);
        let optional = [
            ("null-literal", g.pick(&["NA", "", "-1", "true"])),
            ("missing-values", g.pick(&["NA", "NA;-1", "false"])),
            g.pick(&[
                ("trim-blanks", "true"),
                ("escape-character", "\\"),
                ("disable-quote-character", "true"),
            ]),
            ("decimal-separator", g.pick(&[",", "."])),
            ("date-order", g.pick(&["DMY", "MDY"])),
        ];
        let mut text = String::new();
        for _ in 0..30 {
            let fields: Vec<String> =
                columns.iter().map(|column| g.csv_field(&column.data_type.kind)).collect();
            text += &g.corrupt(fields.join(","));
            text += g.pick(&["\n", "\n", "\r\n"]);
        }
        (g.table("csv", &optional, columns.len()), columns, text)
    });
}
