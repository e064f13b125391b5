//! Decodes seeded random JSON and CSV, much of it malformed, with and without the fast paths. Rows, errors,
//! warnings and consumed bytes must be the same. `STREAMKEEPER_SEEDS` sets the number of inputs.

use std::cell::Cell;
use std::collections::BTreeMap;

use arrow::array::{ArrayRef, AsArray, RecordBatch};
use arrow::datatypes::Int32Type;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use crate::documents::DocumentDecoder;
use crate::fast_paths::{self, FastPaths};
use crate::format::Format;
use crate::options::Options;

thread_local! {
    static REGULAR_RECORDS: Cell<usize> = const { Cell::new(0) };
    static GROUPED_RECORDS: Cell<usize> = const { Cell::new(0) };
}

/// Counts the records that a fast path has decoded, so that the tests can assert that the fast paths ran.
pub(crate) fn count_regular_records(count: usize) {
    REGULAR_RECORDS.set(REGULAR_RECORDS.get() + count);
}

/// Counts the records that were decoded in groups.
pub(crate) fn count_grouped_records(count: usize) {
    GROUPED_RECORDS.set(GROUPED_RECORDS.get() + count);
}

struct Generator {
    state: u64,
    /// One in `rarity` random choices is an unusual case.
    rarity: usize,
    /// One in this many objects has fields swapped, removed, duplicated or added.
    shuffle_rarity: usize,
    /// The rarity of special characters: one in this many pieces of a string is special. It applies to half
    /// of all strings.
    special_rarity: usize,
    /// One in this many decimals has any number of digits. The others fit their type.
    overflow_rarity: usize,
}

impl Generator {
    fn new(seed: u64) -> Self {
        Self {
            state: seed,
            rarity: [10, 60, 1_000][seed as usize % 3],
            shuffle_rarity: [4, 30][seed as usize % 2],
            special_rarity: 2,
            overflow_rarity: 1,
        }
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
        if self.random_below(2) == 0 {
            return format!("2024-02-29{separator}23:59:{second:02}{fraction}{zone}");
        }
        format!("{}{separator}{hour:02}:{minute:02}:{second:02}{fraction}{zone}", self.date())
    }

    fn text(&mut self, special: &[&str]) -> String {
        let length = self.pick(&[3, 12, 40]);
        let specials = self.pick(&[self.special_rarity, 100]);
        let piece = |this: &mut Self| match this.random_below(specials) {
            0 => this.pick(special).to_owned(),
            _ => this.pick(&["a", "bc", "é", " ", "7"]).to_owned(),
        };
        (0..self.random_below(length)).map(|_| piece(self)).collect()
    }

    /// Generates a non-string scalar, and returns whether JSON quotes it.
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
            TypeKind::Decimal { precision, scale } if self.random_below(self.overflow_rarity) > 0 => {
                let whole = match usize::from(precision - scale) {
                    0 => "0".to_owned(),
                    digits => self.integer(digits),
                };
                (format!("{whole}.{}", self.digits(2)), false)
            }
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

    fn random_type(&mut self, depth: usize) -> TypeKind {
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
            12 => T::Array(Box::new(self.random_type(depth - 1).into())),
            13 => T::Map(Box::new(DataType::string()), Box::new(self.random_type(depth - 1).into())),
            _ => T::Row(self.columns(depth - 1)),
        }
    }

    /// Generates columns. Some names differ only after their first SIMD block.
    fn columns(&mut self, depth: usize) -> Vec<Field> {
        let column = |this: &mut Self, i| {
            Field::new(
                format!("{}{i}", "n".repeat(this.pick(&[1, 1, 5, 28, 40]))),
                this.random_type(depth).into(),
            )
        };
        (0..=self.random_below(6)).map(|i| column(self, i)).collect()
    }

    fn random_whitespace(&mut self, default: &'static str) -> &'static str {
        if self.is_unusual() { self.pick(&["", " ", "\t ", "\r", "\n"]) } else { default }
    }

    fn json(&mut self, kind: &TypeKind, style: JsonStyle) -> String {
        match kind {
            _ if self.random_below(12) == 0 => "null".to_owned(),
            _ if self.is_unusual() => {
                let other = self.random_type(1);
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
                    self.text(&[
                        "\\\"",
                        "\\\\",
                        "\\n",
                        "\\t\\r\\/",
                        "\\b",
                        "\\u00e9",
                        "\\ud83d\\ude00",
                        "{",
                        "}",
                        ","
                    ])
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
        while !fields.is_empty() && self.random_below(self.shuffle_rarity) == 0 {
            let a = self.random_below(fields.len());
            let b = self.random_below(fields.len());
            match self.random_below(4) {
                0 => fields.swap(a, b),
                1 => drop(fields.remove(a)),
                2 => fields.insert(a, fields[b].clone()),
                _ => fields
                    .insert(a, Field::new(self.pick(&["x", "y", "n\\u0030"]), self.random_type(1).into())),
            }
        }
        fields.retain(|field| !field.name.ends_with('2') || self.random_below(3) > 0);
        let mut members = Vec::new();
        for field in &fields {
            let first = if members.is_empty() { "" } else { style.space };
            let [a, b, c, d] = [first, "", style.space, ""].map(|default| self.random_whitespace(default));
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
                format!(
                    "\"{}\"{}",
                    self.text(&["\"\"", "\"\"", ",", ";", "\n", "\r\n"]),
                    self.random_whitespace("")
                )
            }
            TypeKind::Varchar(_) if self.is_unusual() => {
                self.pick(&["NA", "\"NA\"", "a\"b", "a\"\"b\"", "\"\"", " \"a,b\"", "a\\,b"]).to_owned()
            }
            TypeKind::Varchar(_) => self.text(&["x"]),
            _ if self.random_below(20) == 0 => format!("\"{}\"", self.scalar(kind, ' ').0),
            _ => self.scalar(kind, ' ').0 + self.random_whitespace(""),
        }
    }

    /// Replaces, deletes or cuts off some of the ASCII characters of a record.
    fn corrupt(&mut self, mut record: String) -> String {
        while !record.is_empty() && self.random_below(self.rarity.div_ceil(3)) == 0 {
            let at = self.random_below(record.len());
            if record.as_bytes()[at].is_ascii() {
                let replacement = self.pick(&[
                    "", "\"", "\\", ",", ":", "{", "}", "[", "]", "0", ".", "-", "e", "\0", "\n", "\r", "#",
                    " ", "\u{feff}",
                ]);
                let end = if self.random_below(5) == 0 { record.len() } else { at + 1 };
                record.replace_range(at..end, replacement);
            }
        }
        record
    }

    /// Picks a format with all `required` and some `optional` settings, and a projection of `columns`
    /// columns.
    fn random_format_and_projection(
        &mut self,
        name: &str,
        required: &[(&str, &str)],
        optional: &[(&str, &str)],
        columns: usize,
    ) -> (Format, Vec<usize>) {
        let mut settings = BTreeMap::from([("format".to_owned(), name.to_owned())]);
        let ignore = (self.random_below(2) == 0).then_some(("ignore-parse-errors", "true"));
        for (key, value) in optional.iter().copied().filter(|_| self.random_below(6) == 0).chain(ignore) {
            settings.insert(format!("{name}.{key}"), value.to_owned());
        }
        if ignore.is_some() {
            settings.remove("json.fail-on-missing-field");
        }
        settings.extend(required.iter().map(|(key, value)| (format!("{name}.{key}"), (*value).to_owned())));

        let format = Format::from_options(&Options::new("t", "filesystem", &settings)).unwrap();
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

/// A table and its input.
struct Case {
    format: Format,
    columns: Vec<Field>,
    projection: Vec<usize>,
    /// The records with their line ends.
    records: Vec<Vec<u8>>,
}

/// How a reader passes a file to its decoder.
#[derive(Debug, Clone, Copy)]
struct ReadSettings {
    /// The number of additional bytes that each call receives.
    chunk_bytes: usize,
    /// The offset at which the split ends.
    split_end: usize,
    max_rows: usize,
}

impl Case {
    fn new(
        generator: &mut Generator,
        table: (Format, Vec<usize>),
        columns: Vec<Field>,
        records: Vec<String>,
    ) -> Self {
        let mut records: Vec<Vec<u8>> = records.into_iter().map(String::into_bytes).collect();
        if generator.random_below(10) == 0 {
            records[0].splice(0..0, "\u{feff}".bytes());
        }
        if generator.random_below(10) == 0 {
            let record = generator.random_below(records.len());
            let at = generator.random_below(records[record].len() + 1);
            records[record].insert(at, generator.pick(&[0x80, 0xc3, 0xff]));
        }
        Self { format: table.0, columns, projection: table.1, records }
    }

    /// Decodes the records as one file, and returns everything that the decoder reports.
    fn file_transcript(&self, reading: ReadSettings) -> Transcript {
        let text = self.records.concat();
        let mut decoder = self.format.decoder(&self.columns, &self.projection);
        decoder.start_file();
        let mut transcript = Transcript::default();
        let mut at = 0;
        let mut end = reading.chunk_bytes.min(text.len());
        while at < text.len() {
            let stop_at = reading.split_end.saturating_sub(at);
            let decoded = decoder.decode(&text[at..end], end == text.len(), stop_at, reading.max_rows);
            let counts = (decoder.rows(), decoder.take_skipped(), decoder.at_line_start());
            transcript.events.push(format!("{decoded:?} {:?} {counts:?}", decoder.take_doubts()));

            let is_full = decoder.rows() >= reading.max_rows;
            match decoded {
                Ok(_) if end == text.len() && !is_full => break,
                Ok(used) => at += used,
                Err(error) => at = end.min(at + error.end + 1),
            }
            if is_full {
                transcript.add_batch(decoder.finish());
            }
            end = text.len().min(end + reading.chunk_bytes);
        }
        transcript.add_batch(decoder.finish());
        transcript
    }

    /// Decodes each record as a message, and returns everything that the decoder reports. Most messages lack
    /// their line end, and the bytes between them look like the rest of a truncated one.
    fn message_transcript(&self, decodes_runs: bool, is_checked: bool) -> Transcript {
        const GAPS: [&[u8]; 9] =
            [b"", b"\0\x02\xff", b"}", b"\"}", b"1}", b"]}", b"\n", b"}\n", b",\"a\":1}"];

        let mut bytes = Vec::new();
        let mut documents = Vec::new();
        for (index, record) in self.records.iter().enumerate() {
            let start = bytes.len();
            bytes.extend(if index.is_multiple_of(4) { record } else { record.trim_ascii_end() });
            documents.push(start..bytes.len());
            bytes.extend(GAPS[record.len() % GAPS.len()]);
        }

        let decoder = DocumentDecoder::new(&self.format, &self.columns, &self.projection);
        let mut decoder = if is_checked { decoder.checked() } else { decoder };
        let mut transcript = Transcript::default();
        let mut index = 0;
        while index < documents.len() {
            let run = &documents[index..documents.len().min(index + 1 + index % 7)];
            let pushed = match if decodes_runs { decoder.push_run(&bytes, run) } else { 0 } {
                0 => vec![decoder.push(&bytes[run[0].clone()])],
                count => (0..count).map(|_| Ok(1)).collect(),
            };
            for pushed in pushed {
                let reports = (decoder.take_doubts(), decoder.take_skipped());
                transcript.events.push(format!("{pushed:?} {reports:?}"));
                index += 1;
            }
        }
        match decoder.finish() {
            Ok(columns) => transcript.columns.extend(columns),
            Err(error) => transcript.events.push(error.to_string()),
        }
        transcript
    }
}

#[derive(Default)]
struct Transcript {
    events: Vec<String>,
    /// The columns of all batches.
    columns: Vec<ArrayRef>,
}

impl Transcript {
    fn add_batch(&mut self, batch: OperatorResult<RecordBatch>) {
        match batch {
            Ok(batch) => self.columns.extend_from_slice(batch.columns()),
            Err(error) => self.events.push(error.to_string()),
        }
    }

    fn difference(&self, other: &Self) -> Option<String> {
        if self.events != other.events {
            return Some(format!("{:#?}", self.events.iter().zip(&other.events).find(|(a, b)| a != b)));
        }
        let columns = self.columns.iter().zip(&other.columns).find(|(a, b)| a != b);
        columns.map(|columns| format!("{columns:?}"))
    }
}

/// Compares all fast paths with the general parser on the cases that `generate` returns.
fn compare_with_general_parser(generate: impl Fn(&mut Generator) -> Case) {
    let mut record_count = 0;
    for seed in streamkeeper_test_rounds::seeds(200, 5_000) {
        let mut generator = Generator::new(seed);
        let case = generate(&mut generator);
        let reading = ReadSettings {
            chunk_bytes: generator.pick(&[37, 500, 1 << 20, 1 << 20]),
            split_end: generator.pick(&[1_000, usize::MAX, usize::MAX, usize::MAX]),
            max_rows: generator.pick(&[1, 13, usize::MAX, usize::MAX]),
        };
        let is_checked = seed % 5 == 0;
        let messages = |decodes_runs| case.message_transcript(decodes_runs, is_checked);
        let decode = || [case.file_transcript(reading), messages(false), messages(true)];
        let transcripts = |paths| fast_paths::with(paths, decode);

        let expected = transcripts(FastPaths::Disabled);
        for paths in [FastPaths::All, FastPaths::Baseline] {
            for (found, expected) in transcripts(paths).iter().zip(&expected) {
                if let Some(difference) = found.difference(expected) {
                    let text = String::from_utf8_lossy(&case.records.concat()).into_owned();
                    let Case { format, columns, projection, .. } = &case;
                    panic!(
                        "seed {seed}, {paths:?}: {difference}\n{reading:?}\n{format:?}\n{columns:?} \
                         {projection:?}\n{text}"
                    );
                }
            }
            record_count += case.records.len();
        }
    }
    let regular_count = REGULAR_RECORDS.take();
    assert!(
        regular_count > record_count * 3 / 20,
        "the fast paths decoded only {regular_count} of {record_count} records"
    );
}

#[test]
fn json_is_decoded_as_by_the_general_parser() {
    compare_with_general_parser(|g| {
        let depth = g.random_below(3);
        let columns = g.columns(depth);
        let mut fields = columns.clone();
        for index in 0..g.pick(&[0, 0, 1, 4]) {
            let at = g.pick(&[0, fields.len(), fields.len()]);
            fields.insert(at, Field::new(format!("unknown{index}"), g.random_type(depth).into()));
        }
        let style = JsonStyle { space: g.pick(&["", " "]), separator: g.pick(&[' ', ' ', ' ', 'T']) };
        let line_end = g.pick(&["\n", "\n", "\r\n"]);

        let mut records = Vec::new();
        for index in 0..30 {
            let record = g.object(&fields, style);
            let end =
                if g.is_unusual() { g.pick(&["", " ", ",", "\r\n", "\n\n", "\n[", "]\n"]) } else { line_end };
            records.push(g.corrupt(record) + if index < 29 { end } else { "" });
        }

        let standard = ("timestamp-format.standard", g.pick(&["ISO-8601", "ANY"]));
        let optional = [standard, standard, ("multi-line", "true"), ("fail-on-missing-field", "true")];
        let table = g.random_format_and_projection("json", &[], &optional, columns.len());
        Case::new(g, table, columns, records)
    });
    let grouped_count = GROUPED_RECORDS.take();
    assert!(grouped_count > 1_000, "runs had only {grouped_count} records");
}

/// A Kafka Connect schema that gives all columns one logical type.
fn connect_schema(columns: &[Field], logical_type: &str) -> String {
    let field =
        |column: &Field| format!(r#"{{"field":"{}","name":"io.debezium.time.{logical_type}"}}"#, column.name);
    let fields: Vec<String> = columns.iter().map(field).collect();
    format!(r#"{{"fields":[{{"field":"after","fields":[{}]}}]}}"#, fields.join(","))
}

fn changelog_case(g: &mut Generator, record_count: usize) -> Case {
    let columns = g.columns(1);
    let source = g.columns(1);
    let style = JsonStyle { space: g.pick(&["", " "]), separator: g.pick(&[' ', 'T']) };
    let (name, [before, after, op], ops) = g.pick(&[
        ("debezium-json", ["before", "after", "op"], ["c", "u", "d"]),
        ("debezium-json", ["before", "after", "op"], ["r", "u", "d"]),
        ("ogg-json", ["before", "after", "op_type"], ["I", "U", "D"]),
        ("maxwell-json", ["old", "data", "type"], ["insert", "update", "delete"]),
    ]);
    let has_schema = name == "debezium-json" && g.random_below(3) == 0;
    let rotation = g.pick(&[0, 0, 1, 3]);
    let has_source = g.random_below(2) == 0;
    let run_length = g.pick(&[1, 10]);
    let mut change = 0;

    let mut records = Vec::new();
    for _ in 0..record_count {
        if g.random_below(run_length) == 0 {
            change = g.random_below(3);
        }
        let [old, new] = [0, 2].map(|without| {
            if (change == without) != g.is_unusual() { "null".to_owned() } else { g.object(&columns, style) }
        });
        let mut members = vec![
            format!(r#""{before}":{old}"#),
            format!(r#""{after}":{new}"#),
            format!(r#""source":{}"#, g.object(&source, style)),
            format!(r#""{op}":"{}""#, if g.is_unusual() { g.pick(&["T", "x", "\\"]) } else { ops[change] }),
        ];
        members.retain(|member| has_source || !member.starts_with("\"source"));
        members.rotate_left(rotation);
        if g.is_unusual() {
            members.push(g.pick(&members));
        }

        let mut record = format!("{{{}}}", members.join(","));
        if has_schema {
            let schema = connect_schema(&columns, if g.random_below(8) == 0 { "Timestamp" } else { "Date" });
            record = format!(r#"{{"schema":{schema},"payload":{record}}}"#);
        }
        records.push(g.corrupt(record) + "\n");
    }

    let required = if has_schema { vec![("schema-include", "true")] } else { Vec::new() };
    let table = g.random_format_and_projection(name, &required, &[], columns.len());
    Case::new(g, table, columns, records)
}

#[test]
fn changelogs_are_decoded_as_by_the_general_parser() {
    compare_with_general_parser(|g| changelog_case(g, 16));
}

#[test]
fn long_regular_changelogs_are_decoded_in_groups_as_by_the_general_parser() {
    const RECORD_COUNT: usize = 80;

    let case_count = Cell::new(0);
    compare_with_general_parser(|g| {
        case_count.set(case_count.get() + 1);
        g.rarity *= 20;
        g.shuffle_rarity *= 20;
        g.special_rarity = 100;
        g.overflow_rarity = g.rarity;
        changelog_case(g, RECORD_COUNT)
    });
    let grouped_count = GROUPED_RECORDS.take();
    assert!(grouped_count > case_count.get() * RECORD_COUNT / 4, "groups had only {grouped_count} records");
}

#[test]
fn changes_that_share_a_line_are_all_decoded() {
    const RECORD_COUNT: usize = 200;

    let columns = [Field::new("id", TypeKind::Int.into())];
    let dialects = [
        ("debezium-json", r#"{"before":null,"after":{"id":ID},"op":"c","ts_ms":1}"#),
        ("ogg-json", r#"{"after":{"id":ID},"op_type":"I"}"#),
        ("canal-json", r#"{"data":[{"id":ID}],"type":"INSERT"}"#),
        ("maxwell-json", r#"{"type":"insert","data":{"id":ID}}"#),
    ];
    for (name, record) in dialects {
        let given = BTreeMap::from([
            ("format".to_owned(), name.to_owned()),
            (format!("{name}.ignore-parse-errors"), "true".to_owned()),
        ]);
        let format = Format::from_options(&Options::new("t", "filesystem", &given)).unwrap();
        for (separator, period) in [("", 1), ("", 50), (" ", 3), (",", 7), ("\r", 2)] {
            let line = |id: usize| {
                record.replace("ID", &id.to_string())
                    + if id.is_multiple_of(period) { separator } else { "\n" }
            };
            let text = (0..RECORD_COUNT).map(line).collect::<String>() + "end";
            let text = text.replace("\nend", " end");

            let mut decoder = format.decoder(&columns, &[0]);
            assert_eq!(decoder.decode(text.as_bytes(), true, usize::MAX, usize::MAX).unwrap(), text.len());
            let rows = decoder.finish().unwrap();
            let ids = rows.column(0).as_primitive::<Int32Type>().values();
            assert!(ids.iter().copied().eq(0..RECORD_COUNT as i32), "{name} with {separator:?}: {ids:?}");

            let warnings: Vec<_> = decoder.take_doubts().into_iter().map(|(_, about)| about.reason).collect();
            assert_eq!(warnings, ["`end` after a record is not JSON; it is skipped"]);
        }
    }
}

#[test]
fn csv_is_decoded_as_by_the_general_parser() {
    compare_with_general_parser(|g| {
        let columns = g.columns(0);
        let terminators = ["\n", "\r\n", ",\n", ",\r\n", "\r", "\n\n", "\n#,a\n", "\n , \n"];
        let terminator = g.pick(&["\n", "\n", "\n", "\r\n", "\r\n", ",\n", ",\r\n"]);

        let mut records = Vec::new();
        let mut required = Vec::new();
        let mut stored = columns.clone();
        if g.random_below(5) == 0 {
            stored.rotate_left(1);
            stored.truncate(columns.len().saturating_sub(g.random_below(2)).max(1));
            let names: Vec<&str> = stored.iter().map(|column| column.name.as_str()).collect();
            records.push(names.join(",") + "\n");
            required.push(("columns-by-name", "true"));
        }
        for _ in 0..60 {
            let fields: Vec<String> =
                stored.iter().map(|column| g.csv_field(&column.data_type.kind)).collect();
            let terminator = if g.is_unusual() { g.pick(&terminators) } else { terminator };
            records.push(g.corrupt(fields.join(",")) + terminator);
        }
        records.push(g.pick(&["", "", "Source: a survey\n"]).to_owned());

        let optional = [
            ("null-literal", g.pick(&["NA", "", "-1", "true"])),
            ("missing-values", g.pick(&["NA", "NA;-1", "false"])),
            ("trim-blanks", "true"),
            g.pick(&[
                ("escape-character", "\\"),
                ("disable-quote-character", "true"),
                ("quote-character", "7"),
            ]),
            ("allow-comments", "true"),
            ("decimal-separator", g.pick(&[",", "."])),
            ("date-order", g.pick(&["DMY", "MDY"])),
        ];
        let table = g.random_format_and_projection("csv", &required, &optional, columns.len());
        Case::new(g, table, columns, records)
    });
}
