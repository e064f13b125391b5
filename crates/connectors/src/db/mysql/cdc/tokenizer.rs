//! Tokenizes MySQL statements into keywords, identifiers, strings and punctuation.

/// A token of a statement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Token {
    /// A keyword, a number, or a name without quotes.
    Word(String),
    /// A quoted identifier or string. Only the context distinguishes the two.
    Quoted(String),
    Symbol(char),
}

/// The bits of `sql_mode` that change how a statement is tokenized.
const ANSI_QUOTES: u64 = 1 << 2;
const NO_BACKSLASH_ESCAPES: u64 = 1 << 20;
const STRICT_MODES: u64 = 1 << 21 | 1 << 22;
const NO_ZERO_IN_DATE: u64 = 1 << 23;

/// The server and session settings under which a statement was parsed.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Syntax {
    pub(super) sql_mode: u64,
    pub(super) is_mariadb: bool,
}

impl Syntax {
    /// Whether `sql_mode` has STRICT_TRANS_TABLES or STRICT_ALL_TABLES.
    pub(super) fn is_strict(self) -> bool {
        self.sql_mode & STRICT_MODES != 0
    }

    /// Whether a statement that copies a table replaces a date such as `1985-00-00` with the zero date.
    pub(super) fn zeroes_partial_dates(self) -> bool {
        self.sql_mode & NO_ZERO_IN_DATE != 0 && !self.is_strict()
    }

    /// Whether a backslash is an escape character between these quotes.
    fn has_escapes(self, quote: char) -> bool {
        let is_identifier = quote == '`' || (quote == '"' && self.sql_mode & ANSI_QUOTES != 0);
        !is_identifier && self.sql_mode & NO_BACKSLASH_ESCAPES == 0
    }
}

/// The first `limit` tokens of a statement.
pub(super) fn tokenize(statement: &str, syntax: Syntax, limit: usize) -> Vec<Token> {
    let is_letter = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '$') || !c.is_ascii();
    let mut tokens = Vec::new();
    let mut rest = statement;
    while tokens.len() < limit
        && let Some(first) = rest.chars().next()
    {
        let after = &rest[first.len_utf8()..];
        let is_dashes = rest.strip_prefix("--").is_some_and(|text| !text.starts_with(|c: char| c > ' '));
        let for_mariadb = if syntax.is_mariadb { rest.strip_prefix("/*M!") } else { None };
        rest = if let Some(code) = rest.strip_prefix("/*!").or(for_mariadb) {
            // Tokenize the content of a conditional comment, because the server executed it. Skipped
            // conditional comments are logged as plain comments.
            code.trim_start_matches(|c: char| c.is_ascii_digit())
        } else if let Some(comment) = rest.strip_prefix("/*") {
            comment.split_once("*/").map_or("", |(_, rest)| rest)
        } else if let Some(rest) = rest.strip_prefix("*/") {
            rest
        } else if first == '#' || is_dashes {
            rest.split_once('\n').map_or("", |(_, rest)| rest)
        } else if matches!(first, '`' | '\'' | '"') {
            let (text, rest) = read_quoted(after, first, syntax.has_escapes(first));
            tokens.push(Token::Quoted(text));
            rest
        } else if is_letter(first) {
            let (word, rest) = rest.split_at(rest.find(|c| !is_letter(c)).unwrap_or(rest.len()));
            tokens.push(Token::Word(word.to_owned()));
            rest
        } else {
            tokens.extend((first > ' ').then_some(Token::Symbol(first)));
            after
        };
    }
    tokens
}

/// Returns the unescaped text up to the closing quote, and the rest after it.
fn read_quoted(text: &str, quote: char, has_escapes: bool) -> (String, &str) {
    let mut unescaped = String::new();
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        if c == quote && !chars.as_str().starts_with(quote) {
            break;
        }
        if c != quote && (c != '\\' || !has_escapes) {
            unescaped.push(c);
            continue;
        }
        match chars.next() {
            Some('0') => unescaped.push('\0'),
            Some('b') => unescaped.push('\u{8}'),
            Some('n') => unescaped.push('\n'),
            Some('r') => unescaped.push('\r'),
            Some('t') => unescaped.push('\t'),
            Some('Z') => unescaped.push('\u{1a}'),
            Some(wildcard @ ('%' | '_')) => unescaped.extend(['\\', wildcard]),
            other => unescaped.extend(other),
        }
    }
    (unescaped, chars.as_str())
}

/// A cursor over tokens.
#[derive(Debug, Clone, Copy)]
pub(super) struct TokenCursor<'a>(pub(super) &'a [Token]);

impl<'a> TokenCursor<'a> {
    /// Consumes these space-separated keywords if they all come next.
    pub(super) fn take(&mut self, keywords: &str) -> bool {
        let mut rest = self.0;
        for keyword in keywords.split(' ') {
            match rest {
                [Token::Word(word), after @ ..] if word.eq_ignore_ascii_case(keyword) => rest = after,
                _ => return false,
            }
        }
        self.0 = rest;
        true
    }

    /// Consumes the first of these keyword sequences that matches.
    pub(super) fn take_any(&mut self, choices: &[&str]) -> bool {
        choices.iter().any(|keywords| self.take(keywords))
    }

    /// The tokens after the first occurrence of these keywords.
    pub(super) fn after(mut self, keywords: &str) -> Option<Self> {
        while !self.take(keywords) {
            self.0.split_off_first()?;
        }
        Some(self)
    }

    pub(super) fn take_symbol(&mut self, symbol: char) -> bool {
        let is_next = self.0.first() == Some(&Token::Symbol(symbol));
        self.0 = &self.0[usize::from(is_next)..];
        is_next
    }

    /// Consumes a word or a quoted token.
    pub(super) fn name(&mut self) -> Option<&'a str> {
        let [Token::Word(name) | Token::Quoted(name), rest @ ..] = self.0 else { return None };
        self.0 = rest;
        Some(name)
    }

    /// Takes a name that may be qualified, such as `t.a` or `.t.a`, and returns its last part.
    pub(super) fn unqualified_name(&mut self) -> Option<&'a str> {
        self.take_symbol('.');
        let mut name = self.name()?;
        while self.take_symbol('.') {
            name = self.name()?;
        }
        Some(name)
    }

    /// Consumes a parenthesized group, and returns its contents.
    pub(super) fn take_parenthesized(&mut self) -> Option<Self> {
        if self.0.first() != Some(&Token::Symbol('(')) {
            return None;
        }
        let mut depth = 0usize;
        let end = self.0.iter().position(|token| {
            depth += usize::from(*token == Token::Symbol('('));
            depth -= usize::from(*token == Token::Symbol(')'));
            depth == 0
        });
        let inner = &self.0[1..end.unwrap_or(self.0.len())];
        self.0 = end.map_or(&[], |end| &self.0[end + 1..]);
        Some(Self(inner))
    }

    /// Skips one token or parenthesized group. Returns false at the end.
    pub(super) fn skip(&mut self) -> bool {
        self.take_parenthesized().is_some() || self.0.split_off_first().is_some()
    }

    /// A cursor at each token, also inside parentheses.
    pub(super) fn suffixes(self) -> impl Iterator<Item = Self> {
        (0..self.0.len()).map(move |start| Self(&self.0[start..]))
    }

    /// Splits the tokens at commas outside parentheses.
    pub(super) fn split_at_commas(mut self) -> Vec<Self> {
        let mut items = Vec::new();
        let mut begin = self.0;
        loop {
            let item = Self(&begin[..begin.len() - self.0.len()]);
            if self.take_symbol(',') {
                items.push(item);
                begin = self.0;
            } else if !self.skip() {
                items.push(item);
                return items;
            }
        }
    }
}
