//! Parses Datafaker expressions: strings that contain `#{Provider.method 'argument','argument'}`. Case and
//! underscores in names are ignored.

use regex_syntax::hir::{Class, Hir, HirKind};
use streamkeeper_types::date_format::{Pattern, Style};
use streamkeeper_types::text::time::{self, DAY_MS, TimestampFormat};

use super::text::TextTemplate;

/// Word lists, as lines of `NAME NAME = TEXT|TEXT`. Each name expands to one of the texts, which may contain
/// expressions.
const WORDS: &str = include_str!("words.txt");
/// The expressions that take arguments, and are not in [`WORDS`].
const COMPUTED: &str = "regexify numerify letterify bothify Options.option Number.numberBetween Number.randomDouble Number.randomNumber Number.digits \
    Commerce.price Lorem.characters Lorem.sentence date.past date.future date.between date.birthday time.past time.future";

/// Maximum number of repetitions of `*` and `+` beyond their minimum.
const MAX_EXTRA_REPETITIONS: u32 = 10;
/// Maximum number of characters used from a class such as `\p{Han}`.
const MAX_CHARACTERS: usize = 1 << 12;
/// Maximum size of an expression after all names are expanded.
const MAX_PARTS: usize = 1 << 20;
const YEAR_MS: i64 = DAY_MS * 146_097 / 400;

/// # Errors
/// What is not known or wrong in it.
pub(super) fn parse(text: &str) -> Result<TextTemplate, String> {
    Parser { room: MAX_PARTS, depth: 0 }.text(text)
}

fn folded(name: &str) -> String {
    name.chars().filter(|c| *c != '_').map(|c| c.to_ascii_lowercase()).collect()
}

fn words() -> impl Iterator<Item = (&'static str, &'static str)> {
    let lines = WORDS.lines().filter_map(|line| line.split_once(" = "));
    lines.flat_map(|(names, texts)| names.split(' ').map(move |name| (name, texts)))
}

fn names() -> impl Iterator<Item = &'static str> {
    COMPUTED.split_whitespace().chain(words().map(|(name, _)| name))
}

/// What is before the first `end` that is not within quotes or braces, and what behind it.
fn until(text: &str, end: char) -> Option<(&str, &str)> {
    let (mut is_quoted, mut depth) = (false, 0);
    let at = text.find(|c| {
        let is_end = c == end && !is_quoted && depth == 0;
        match c {
            // Outside of expressions it is an apostrophe.
            '\'' if end == '}' || depth > 0 => is_quoted = !is_quoted,
            '{' if !is_quoted => depth += 1,
            '}' if !is_quoted => depth -= 1,
            _ => {}
        }
        is_end
    })?;
    Some((&text[..at], &text[at + 1..]))
}

struct Parser {
    room: usize,
    depth: usize,
}

impl Parser {
    fn take(&mut self, parts: usize) -> Result<(), String> {
        self.room =
            self.room.checked_sub(parts).filter(|_| self.depth < 16).ok_or("the expression is too large")?;
        Ok(())
    }

    fn text(&mut self, mut rest: &str) -> Result<TextTemplate, String> {
        self.take(rest.len() + 1)?;
        self.depth += 1;
        let mut parts = Vec::new();
        while let Some((before, behind)) = rest.split_once("#{") {
            let (call, behind) = until(behind, '}').ok_or_else(|| format!("#{{{behind} is not closed"))?;
            let (name, arguments) = call
                .trim()
                .split_once([' ', '\''])
                .map_or((call.trim(), ""), |(name, _)| (name, &call.trim()[name.len()..]));
            let arguments: Vec<&str> = arguments.split('\'').skip(1).step_by(2).collect();
            parts.extend([TextTemplate::Fixed(before.into()), self.call(name, &arguments)?]);
            rest = behind;
        }
        self.depth -= 1;
        parts.push(TextTemplate::Fixed(rest.into()));
        parts.retain(|part| !matches!(part, TextTemplate::Fixed(text) if text.is_empty()));
        Ok(if parts.len() == 1 { parts.remove(0) } else { TextTemplate::All(parts) })
    }

    fn call(&mut self, name: &str, arguments: &[&str]) -> Result<TextTemplate, String> {
        let key = folded(name);
        if let Some((_, mut rest)) =
            words().find(|(known, _)| folded(known) == key).filter(|_| arguments.is_empty())
        {
            let mut choices = Vec::new();
            while let Some((text, behind)) = until(rest, '|') {
                choices.push(self.text(text)?);
                rest = behind;
            }
            choices.push(self.text(rest)?);
            let text = TextTemplate::OneOf(choices);
            return Ok(if ["internet.domainword", "internet.username"].contains(&key.as_str()) {
                TextTemplate::Lower(Box::new(text))
            } else {
                text
            });
        }
        let text = match (key.as_str(), arguments) {
            ("regexify", [pattern]) => Some(self.regex(pattern)?),
            ("numerify", [text]) => Some(self.placeholders(text, "[0-9]", "\\?")?),
            ("letterify" | "bothify", [text, rest @ ..]) if rest.len() < 2 => {
                let letter = if rest == ["true"] { "[A-Z]" } else { "[a-z]" };
                Some(self.placeholders(text, if key == "bothify" { "[0-9]" } else { "#" }, letter)?)
            }
            ("options.option", [_, ..]) => Some(TextTemplate::OneOf(
                arguments.iter().map(|text| self.text(text)).collect::<Result<_, _>>()?,
            )),
            ("number.digits" | "lorem.characters", _) => {
                let character = self.regex(if key == "number.digits" { "[0-9]" } else { "[a-z0-9]" })?;
                count(arguments, (255, 255)).map(|times| TextTemplate::Repeated(Box::new(character), times))
            }
            ("lorem.sentence", [] | [_]) => {
                let (first, others) = (self.text("#{Lorem.word}")?, self.text(" #{Lorem.word}")?);
                count(arguments, (3, 3)).map(|(least, _)| {
                    let others = TextTemplate::Repeated(Box::new(others), ((least - 1).max(0), least + 5));
                    TextTemplate::All(vec![
                        TextTemplate::Capital(Box::new(first)),
                        others,
                        TextTemplate::Fixed(b".".into()),
                    ])
                })
            }
            _ => number(&key, arguments).or_else(|| moment(&key, arguments)),
        };
        text.ok_or_else(|| unknown(name, arguments))
    }

    /// A text in which `#` and `?` stand for these patterns.
    fn placeholders(&mut self, text: &str, digit: &str, letter: &str) -> Result<TextTemplate, String> {
        let part = |c: char| match c {
            '#' => digit.to_owned(),
            '?' => letter.to_owned(),
            other => regex_syntax::escape(other.encode_utf8(&mut [0; 4])),
        };
        self.regex(&text.chars().map(part).collect::<String>())
    }

    fn regex(&mut self, pattern: &str) -> Result<TextTemplate, String> {
        let parsed = regex_syntax::ParserBuilder::new().nest_limit(32).build().parse(pattern);
        let parsed = parsed.map_err(|e| {
            format!(
                "'{pattern}' is not a valid regular expression: {}",
                e.to_string().lines().last().unwrap_or_default()
            )
        })?;
        self.matching(&parsed)
    }

    fn matching(&mut self, pattern: &Hir) -> Result<TextTemplate, String> {
        let mut each =
            |parts: &[Hir]| parts.iter().map(|part| self.matching(part)).collect::<Result<Vec<_>, _>>();
        Ok(match pattern.kind() {
            HirKind::Empty | HirKind::Look(_) => TextTemplate::Fixed(Vec::new()),
            HirKind::Literal(text) => TextTemplate::Fixed(text.0.to_vec()),
            HirKind::Concat(parts) => TextTemplate::All(each(parts)?),
            HirKind::Alternation(choices) => TextTemplate::OneOf(each(choices)?),
            HirKind::Capture(group) => self.matching(&group.sub)?,
            HirKind::Repetition(repeated) => {
                let times = (
                    repeated.min.into(),
                    repeated.max.unwrap_or(repeated.min.saturating_add(MAX_EXTRA_REPETITIONS)).into(),
                );
                TextTemplate::Repeated(Box::new(self.matching(&repeated.sub)?), times)
            }
            HirKind::Class(class) => {
                let class = match class {
                    Class::Unicode(class) => Some(class.clone()),
                    Class::Bytes(class) => class.to_unicode_class(),
                };
                let ranges = class.iter().flat_map(|class| class.ranges());
                let mut all: Vec<char> =
                    ranges.flat_map(|range| range.start()..=range.end()).take(MAX_CHARACTERS).collect();
                // `.`, `\d` and `\w` have all of Unicode's, and are meant as in Java.
                let is_plain = |c: &char| (' '..='~').contains(c);
                if all.len() > 256 && all.iter().any(is_plain) {
                    all.retain(is_plain);
                }
                self.take(all.len())?;
                TextTemplate::Character(all)
            }
        })
    }
}

fn unknown(name: &str, arguments: &[&str]) -> String {
    let key = folded(name);
    if names().any(|known| folded(known) == key) {
        return format!("#{{{name}}} does not take the arguments ({})", arguments.join(", "));
    }
    let provider = |name: &str| folded(name.split('.').next().unwrap_or(name));
    let like: Vec<&str> = names().filter(|known| provider(known) == provider(name)).collect();
    let there = if like.is_empty() { String::new() } else { format!(" Available: {}.", like.join(", ")) };
    format!(
        "unknown expression #{{{name}}}.{there} Use #{{Options.option 'a','b'}} or #{{regexify '…'}} \
         for custom values"
    )
}

/// How often, by no argument, one, or the least and the most.
fn count(arguments: &[&str], usual: (i64, i64)) -> Option<(i64, i64)> {
    let numbers: Vec<i64> =
        arguments.iter().map(|text| text.trim().parse::<u32>().ok().map(i64::from)).collect::<Option<_>>()?;
    match numbers[..] {
        [] => Some(usual),
        [count] => Some((count, count)),
        [least, most] if least <= most => Some((least, most)),
        _ => None,
    }
}

/// From the smaller of two numbers up to, but without, the larger.
fn below(one: i64, other: i64) -> (i64, i64) {
    (one.min(other), one.max(other) - i64::from(one != other))
}

fn number(key: &str, arguments: &[&str]) -> Option<TextTemplate> {
    let whole = |text: &str| text.trim().parse::<i64>().ok();
    let fractions = |scale: u8, least: &str, most: &str| {
        let [least, most] = [least, most].map(|text| text.trim().parse::<f64>().ok());
        // Digits that a double does not hold are left out.
        let largest = least?.abs().max(most?.abs());
        let scale = (0..=scale.min(18)).rev().find(|scale| largest * 10f64.powi((*scale).into()) < 9e18)?;
        let [least, most] = [least?, most?].map(|number| (number * 10f64.powi(scale.into())).round() as i64);
        Some(TextTemplate::Number((least.min(most), least.max(most)), scale))
    };
    match (key, arguments) {
        ("number.numberbetween", [least, most]) => {
            Some(TextTemplate::Number(below(whole(least)?, whole(most)?), 0))
        }
        ("number.randomdouble", [scale, least, most]) => fractions(scale.trim().parse().ok()?, least, most),
        ("commerce.price", []) => fractions(2, "0", "100"),
        ("commerce.price", [least, most]) => fractions(2, least, most),
        ("number.randomnumber", []) => Some(TextTemplate::Number((0, 999_999_999), 0)),
        ("number.randomnumber", [digits, is_strict @ ..]) if is_strict.len() < 2 => {
            let end = 10i64.checked_pow(digits.trim().parse().ok()?)?;
            Some(TextTemplate::Number(below(if is_strict == ["true"] { end / 10 } else { 0 }, end), 0))
        }
        _ => None,
    }
}

fn moment(key: &str, arguments: &[&str]) -> Option<TextTemplate> {
    let (provider, method) = key
        .split_once('.')
        .filter(|(provider, _)| ["date", "dateandtime", "timeanddate", "time"].contains(provider))?;
    let numbers: Vec<i64> = arguments.iter().map_while(|text| text.trim().parse().ok()).collect();
    // Within the years that SQL has.
    let span = |count: i64, unit_ms: f64| {
        Some((count as f64 * unit_ms) as i64).filter(|ms| (0..1900 * YEAR_MS).contains(ms))
    };
    let (range, is_from_now, rest) = match (method, &numbers[..], &arguments[numbers.len()..]) {
        ("past" | "future", [most, least @ ..], [unit, rest @ ..]) if least.len() < 2 => {
            let unit = unit_ms(unit)?;
            let (least, most) = below(span(least.first().copied().unwrap_or(0), unit)?, span(*most, unit)?);
            (if method == "past" { (-most, -least) } else { (least, most) }, true, rest)
        }
        ("birthday", [] | [_, _], rest) => {
            let [least, most] = [(0, 18), (1, 65)]
                .map(|(at, usual)| span(numbers.get(at).copied().unwrap_or(usual), YEAR_MS as f64));
            (below(-least?, -most?), true, rest)
        }
        ("between", [], [from, to, rest @ ..]) => {
            let [from, to] = [from, to].map(|text| {
                let (days, nanos) =
                    time::parse_timestamp(text.trim().as_bytes(), TimestampFormat::Sql, false)?;
                time::to_epoch(days, nanos, 1000)
            });
            (below(from?, to?), false, rest)
        }
        _ => return None,
    };
    match (provider, rest) {
        ("time", []) => is_from_now.then_some(TextTemplate::TimeOfDay(range)),
        (_, []) => Some(TextTemplate::Moment { range, is_from_now, pattern: None }),
        (_, [pattern]) if pattern.len() < 100 => Some(TextTemplate::Moment {
            range,
            is_from_now,
            pattern: Some(Pattern::new(pattern, Style::Formatter).ok()?),
        }),
        _ => None,
    }
}

fn unit_ms(unit: &str) -> Option<f64> {
    let units = [
        ("NANOSECONDS", 1e-6),
        ("MICROSECONDS", 1e-3),
        ("MILLISECONDS", 1.0),
        ("SECONDS", 1e3),
        ("MINUTES", 6e4),
        ("HOURS", 36e5),
        ("DAYS", 864e5),
    ];
    units.into_iter().find(|(name, _)| name.eq_ignore_ascii_case(unit.trim())).map(|(_, ms)| ms)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::super::text::Random;
    use super::*;

    /// What comes of it, a minute after 1970 began.
    fn values(expression: &str) -> BTreeSet<String> {
        let (text, mut random) =
            (parse(expression).unwrap_or_else(|e| panic!("{expression}: {e}")), Random::new(7));
        let one = |_| {
            let mut out = Vec::new();
            text.write(&mut random, 60_000, &mut out);
            assert!(out.len() <= text.most_bytes());
            String::from_utf8(out).expect("UTF-8")
        };
        (0..300).map(one).collect()
    }

    #[test]
    fn expressions_give_all_their_values_and_no_others() {
        for (expression, expected) in [
            ("it's #{number.number_between '-1','2'}!", "it's -1!,it's 0!,it's 1!"),
            ("#{Options.option 'a}', 'b,c')}", "a},b,c"),
            (r"#{regexify '(HTTP/1\.1|莫){1}x?'}", "HTTP/1.1,HTTP/1.1x,莫,莫x"),
            ("#{Number.randomDouble '1','1','1.2'}", "1.0,1.1,1.2"),
            ("#{date.past '3','1','SECONDS','mm:ss'}", "00:57,00:58"),
            ("#{date.future '2','MILLISECONDS'}", "1970-01-01 00:01:00,1970-01-01 00:01:00.001"),
            ("#{time.past '1','1','MINUTES'}", "0"),
        ] {
            assert_eq!(values(expression).into_iter().collect::<Vec<_>>().join(","), expected);
        }
        for (expression, form) in [
            (r"#{regexify '\d\w[^a].+'}", r"^[0-9][0-9A-Za-z_][ -`b-~][ -~]{1,11}$"),
            ("#{bothify 'a.#?','true'}", r"^a\.[0-9][A-Z]$"),
            ("#{Internet.emailAddress}", r"^[a-z]+\.[a-z]+@example\.[a-z]+$"),
            ("#{Internet.uuid}", "^[0-9a-f]{8}-[0-9a-f]{4}-4[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}$"),
            ("#{Lorem.sentence}", "^[A-Z][a-z]*( [a-z]+){2,8}[.]$"),
            ("#{number.numberBetween '-9223372036854775808','9223372036854775807'}", "^-?[0-9]{10,19}$"),
        ] {
            let (form, values) = (regex::Regex::new(form).expect("a pattern"), values(expression));
            assert!(
                values.len() > 100 && values.iter().all(|value| form.is_match(value)),
                "{expression}: {values:?}"
            );
        }
    }

    #[test]
    fn every_name_gives_texts_and_is_in_the_manual() {
        let manual = include_str!("../../../../docs/connectors/faker.md");
        for (name, _) in words() {
            assert!(
                values(&format!("#{{{name}}}"))
                    .iter()
                    .all(|value| !value.is_empty() && !value.contains("#{")),
                "{name}"
            );
            let (provider, method) = name.split_once('.').expect("a provider");
            let line = manual.lines().find(|line| line.starts_with(&format!("| `{provider}` |")));
            assert!(line.is_some_and(|line| line.split([' ', ',']).any(|word| word == method)), "{name}");
        }
    }

    #[test]
    fn what_is_not_known_is_refused_by_name() {
        for (expression, said) in [
            ("#{Pokemon.move}", "unknown expression #{Pokemon.move}. Use #{Options.option"),
            ("#{superhero.cape}", "Available: Superhero.name, Superhero.power"),
            ("#{date.past '5','WEEKS'}", "#{date.past} does not take the arguments (5, WEEKS)"),
            ("#{regexify '(a'}", "unclosed group"),
            ("#{Name.firstName", "is not closed"),
            (&"#{Address.fullAddress}".repeat(5000), "too large"),
        ] {
            let error = parse(expression).expect_err(said);
            assert!(error.contains(said), "{error}");
        }
    }
}
