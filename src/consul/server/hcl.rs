//! A parser for HCL version 1, the syntax of Consul's configuration files and ACL rules. JSON is valid HCL.
//!
//! The result keeps the order of keys and repeated keys; what those mean is up to the caller. Errors have Consul's
//! wording and positions.

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};

/// Maximum nesting depth of objects and lists, which prevents a stack overflow.
const DEPTH_MAX: usize = 32;
const TOO_DEEP: &str = "objects and lists are nested too deeply";

/// A parsed HCL value.
#[derive(Debug, Clone, PartialEq)]
pub enum Value {
    /// A quoted string or a heredoc, unescaped.
    Text(String),
    /// A number, a boolean or JSON's null, as written.
    Word(String),
    /// A list.
    List(Vec<Value>),
    /// A block or an object. Keys may repeat, and `a "b" { … }` is `a { b { … } }`.
    Object(Vec<(String, Value)>),
}

/// An HCL syntax error, with its line and column.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct HclSyntaxError(String);

/// Parses a document in HCL or JSON into its top-level keys and their values.
///
/// # Errors
/// The text is not valid.
pub fn parse(text: &str) -> Result<Vec<(String, Value)>, HclSyntaxError> {
    if is_json(text) { parse_json(text) } else { parse_native(text, false) }
}

/// Parses ACL rules. Stored policies must keep their meaning, so two things differ from [`parse`]: an unfinished last
/// assignment is ignored, as in Consul, and the last of repeated JSON keys wins.
pub(crate) fn parse_acl_rules_hcl(text: &str) -> Result<Vec<(String, Value)>, HclSyntaxError> {
    if !is_json(text) {
        return parse_native(text, true);
    }
    top_level(serde_json::from_str::<serde_json::Value>(text).and_then(Value::deserialize))
}

/// Parses a document that must be JSON.
///
/// # Errors
/// The text is not a JSON object.
pub fn parse_json(text: &str) -> Result<Vec<(String, Value)>, HclSyntaxError> {
    top_level(serde_json::from_str(text))
}

/// Returns whether [`parse`] reads `text` as JSON.
pub(crate) fn is_json(text: &str) -> bool {
    text.trim_start().starts_with('{')
}

fn parse_native(text: &str, allows_unfinished: bool) -> Result<Vec<(String, Value)>, HclSyntaxError> {
    let mut reader = HclParser { lexer: Lexer::new(text), lookahead: None, depth: 0, allows_unfinished };
    let items = reader.items(false);
    // A lexer error takes precedence, as it causes any later parse error.
    match reader.lexer.first_error.take() {
        Some(fault) => Err(HclSyntaxError(fault)),
        None => items.map_err(|stop| match stop {
            ParseStop::Error(told) => HclSyntaxError(told),
            ParseStop::End => HclSyntaxError("At 1:1: EOF token found".to_owned()),
        }),
    }
}

fn top_level(json: serde_json::Result<Value>) -> Result<Vec<(String, Value)>, HclSyntaxError> {
    Err(HclSyntaxError(match json {
        Ok(Value::Object(items)) => return Ok(items),
        Ok(_) => "At 1:1: object expected".to_owned(),
        Err(error) if error.is_eof() => {
            format!("At {}:{}: object expected closing RBRACE got: EOF", error.line(), error.column() + 1)
        }
        Err(error) => {
            let message = error.to_string();
            let message = message.split(" at line ").next().unwrap_or_default();
            format!("At {}:{}: {message}", error.line(), error.column())
        }
    }))
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(JsonVisitor)
    }
}

struct JsonVisitor;

impl<'de> Visitor<'de> for JsonVisitor {
    type Value = Value;

    fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Word("null".to_owned()))
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(Value::Word(value.to_string()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(Value::Word(value.to_string()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(Value::Word(value.to_string()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(Value::Word(format!("{value:?}")))
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(Value::Text(value.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Value, A::Error> {
        std::iter::from_fn(|| list.next_element().transpose()).collect::<Result<_, _>>().map(Value::List)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        std::iter::from_fn(|| map.next_entry().transpose()).collect::<Result<_, _>>().map(Value::Object)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TokenKind {
    End,
    Illegal,
    Name,
    Number,
    Float,
    Bool,
    Text,
    Heredoc,
    ListOpen,
    ListClose,
    Open,
    Close,
    Comma,
    Period,
    Assign,
    Plus,
    Minus,
}

impl TokenKind {
    /// Returns the token type's name in Consul's error messages.
    fn go_name(self) -> &'static str {
        match self {
            Self::End => "EOF",
            Self::Illegal => "ILLEGAL",
            Self::Name => "IDENT",
            Self::Number => "NUMBER",
            Self::Float => "FLOAT",
            Self::Bool => "BOOL",
            Self::Text => "STRING",
            Self::Heredoc => "HEREDOC",
            Self::ListOpen => "LBRACK",
            Self::ListClose => "RBRACK",
            Self::Open => "LBRACE",
            Self::Close => "RBRACE",
            Self::Comma => "COMMA",
            Self::Period => "PERIOD",
            Self::Assign => "ASSIGN",
            Self::Plus => "ADD",
            Self::Minus => "SUB",
        }
    }
}

/// A position in HCL text as (line, column).
type Position = (usize, usize);

#[derive(Debug, Clone)]
struct Token {
    kind: TokenKind,
    at: Position,
    /// The token's source text.
    text: String,
    /// The unescaped value of a string or heredoc.
    value: String,
}

fn error_at<T>(at: Position, told: &str) -> Result<T, ParseStop> {
    Err(ParseStop::Error(format!("At {}:{}: {told}", at.0, at.1)))
}

/// The reason why the HCL parser returned no item: an error, or the end of the text.
enum ParseStop {
    Error(String),
    End,
}

/// Splits HCL text into tokens.
struct Lexer<'a> {
    rest: std::str::Chars<'a>,
    line: usize,
    /// The number of characters read on this line. Each read past the end counts too, which shows in error positions.
    column: usize,
    /// The length of the previous line, including its newline.
    line_before: usize,
    /// The first lexical error.
    first_error: Option<String>,
}

impl<'a> Lexer<'a> {
    fn new(text: &'a str) -> Self {
        Self { rest: text.chars(), line: 1, column: 0, line_before: 0, first_error: None }
    }

    fn peek(&self) -> Option<char> {
        self.rest.clone().next()
    }

    fn take(&mut self) -> Option<char> {
        let letter = self.rest.next();
        if letter == Some('\n') {
            (self.line, self.column, self.line_before) = (self.line + 1, 0, self.column + 1);
        } else {
            self.column += 1;
        }
        letter
    }

    /// Returns the position of the last consumed character.
    fn position(&self) -> Position {
        if self.column > 0 { (self.line, self.column) } else { (self.line - 1, self.line_before) }
    }

    /// Consumes characters while `fits` holds. Reaching the end of the text advances the column.
    fn take_while(&mut self, out: &mut String, fits: impl Fn(char) -> bool) {
        loop {
            match self.peek() {
                Some(letter) if fits(letter) => out.extend(self.take()),
                Some(_) => return,
                None => {
                    self.take();
                    return;
                }
            }
        }
    }

    fn record_error(&mut self, at: Position, told: &str) {
        self.first_error.get_or_insert_with(|| format!("At {}:{}: {told}", at.0, at.1));
    }

    fn skip_whitespace_and_comments(&mut self) {
        loop {
            let mut ahead = self.rest.clone();
            match (ahead.next(), ahead.next()) {
                (Some(' ' | '\t' | '\n' | '\r'), _) => drop(self.take()),
                (Some('#'), _) | (Some('/'), Some('/')) => self.take_while(&mut String::new(), |letter| letter != '\n'),
                (Some('/'), Some('*')) => {
                    let began = (self.line, self.column + 1);
                    self.take();
                    self.take();
                    let mut last = None;
                    loop {
                        match self.take() {
                            Some('/') if last == Some('*') => break,
                            None => {
                                self.record_error(began, "comment not terminated");
                                return;
                            }
                            letter => last = letter,
                        }
                    }
                }
                _ => return,
            }
        }
    }

    fn next(&mut self) -> Token {
        self.skip_whitespace_and_comments();
        let first = self.take();
        let at = (self.line, self.column);
        let mut token = Token { kind: TokenKind::End, at, text: first.into_iter().collect(), value: String::new() };
        let Some(first) = first else { return token };
        token.kind = match first {
            '{' => TokenKind::Open,
            '}' => TokenKind::Close,
            '[' => TokenKind::ListOpen,
            ']' => TokenKind::ListClose,
            ',' => TokenKind::Comma,
            '=' => TokenKind::Assign,
            '+' => TokenKind::Plus,
            '"' => {
                self.scan_string(&mut token);
                TokenKind::Text
            }
            '<' if self.peek() == Some('<') => {
                self.heredoc(&mut token);
                TokenKind::Heredoc
            }
            '.' if !self.peek().is_some_and(|next| next.is_ascii_digit()) => TokenKind::Period,
            '-' if !self.peek().is_some_and(|next| next.is_ascii_digit()) => TokenKind::Minus,
            '0'..='9' | '.' | '-' => {
                self.take_while(&mut token.text, |letter| {
                    letter.is_ascii_alphanumeric() || matches!(letter, '.' | '-' | '+')
                });
                if token.text.contains(['.', 'e', 'E']) { TokenKind::Float } else { TokenKind::Number }
            }
            first if first.is_alphabetic() || first == '_' => {
                self.take_while(&mut token.text, |letter| {
                    letter.is_alphanumeric() || matches!(letter, '_' | '-' | '.')
                });
                if matches!(token.text.as_str(), "true" | "false") { TokenKind::Bool } else { TokenKind::Name }
            }
            _ => {
                self.record_error(at, "illegal character");
                TokenKind::Illegal
            }
        };
        token
    }

    fn scan_string(&mut self, token: &mut Token) {
        // An interpolation in `${…}` may contain quotes.
        let mut braces = 0;
        loop {
            let Some(letter) = self.take().filter(|letter| braces > 0 || *letter != '\n') else {
                let at = self.position();
                return self.record_error(at, "literal not terminated");
            };
            token.text.push(letter);
            match letter {
                '"' if braces == 0 => return,
                '$' if braces == 0 && self.peek() == Some('{') => {
                    token.text.extend(self.take());
                    token.value.push_str("${");
                    braces = 1;
                }
                '\\' if braces == 0 => {
                    let escaped = self.take();
                    token.text.extend(escaped);
                    match escaped.and_then(|escaped| self.escaped(escaped, token)) {
                        Some(letter) => token.value.push(letter),
                        None => {
                            let at = self.position();
                            self.record_error(at, "illegal char escape");
                        }
                    }
                }
                letter => {
                    if braces > 0 {
                        braces += i32::from(letter == '{') - i32::from(letter == '}');
                    }
                    token.value.push(letter);
                }
            }
        }
    }

    /// Returns the character for the escape sequence that starts with a backslash and `escaped`.
    fn escaped(&mut self, escaped: char, token: &mut Token) -> Option<char> {
        let (digits, base) = match escaped {
            'a' => return Some('\u{7}'),
            'b' => return Some('\u{8}'),
            'f' => return Some('\u{c}'),
            'n' => return Some('\n'),
            'r' => return Some('\r'),
            't' => return Some('\t'),
            'v' => return Some('\u{b}'),
            '\\' | '"' => return Some(escaped),
            'x' => (2, 16),
            'u' => (4, 16),
            'U' => (8, 16),
            '0'..='7' => (2, 8),
            _ => return None,
        };
        let mut number = if base == 8 { escaped.to_digit(8)? } else { 0 };
        for _ in 0..digits {
            let digit = self.peek()?.to_digit(base)?;
            token.text.extend(self.take());
            number = number.checked_mul(base)?.checked_add(digit)?;
        }
        char::from_u32(number)
    }

    /// Consumes a heredoc up to the line that holds only its marker.
    fn heredoc(&mut self, token: &mut Token) {
        let at = token.at;
        token.text.extend(self.take());
        let mut mark = String::new();
        self.take_while(&mut mark, |letter| letter != '\n');
        token.text.push_str(&mark);
        let (is_indented, mark) = match mark.trim().strip_prefix('-') {
            Some(mark) => (true, mark.to_owned()),
            None => (false, mark.trim().to_owned()),
        };
        self.take();
        let mut lines: Vec<String> = Vec::new();
        loop {
            let mut line = String::new();
            self.take_while(&mut line, |letter| letter != '\n');
            if line.trim() == mark {
                break;
            }
            if self.peek().is_none() {
                return self.record_error(at, "heredoc not terminated");
            }
            self.take();
            lines.push(line);
        }
        let indent = |line: &String| line.len() - line.trim_start_matches([' ', '\t']).len();
        let indent = if is_indented { lines.iter().map(indent).min().unwrap_or(0) } else { 0 };
        for line in &lines {
            token.value.push_str(&line[indent..]);
            token.value.push('\n');
        }
    }
}

struct HclParser<'a> {
    lexer: Lexer<'a>,
    /// A token that was read ahead and not consumed.
    lookahead: Option<Token>,
    depth: usize,
    /// Whether a last assignment that ends before its value is ignored. Otherwise it is a syntax error.
    allows_unfinished: bool,
}

impl HclParser<'_> {
    fn next(&mut self) -> Token {
        self.lookahead.take().unwrap_or_else(|| self.lexer.next())
    }

    /// Consumes the next token if it has this type, and returns whether it did.
    fn consume_if(&mut self, kind: TokenKind) -> bool {
        let token = self.next();
        let is_it = token.kind == kind;
        if !is_it {
            self.lookahead = Some(token);
        }
        is_it
    }

    /// Parses key-value items up to the end of the text or of the enclosing object.
    fn items(&mut self, is_inner: bool) -> Result<Vec<(String, Value)>, ParseStop> {
        let mut items = Vec::new();
        loop {
            if is_inner && self.consume_if(TokenKind::Close) {
                return Ok(items);
            }
            match self.item() {
                Ok(item) => items.push(item),
                Err(ParseStop::End) if is_inner => {
                    let token = self.next();
                    return error_at(
                        token.at,
                        &format!("object expected closing RBRACE got: {}", token.kind.go_name()),
                    );
                }
                Err(ParseStop::End) => return Ok(items),
                Err(wrong) => return Err(wrong),
            }
            self.consume_if(TokenKind::Comma);
        }
    }

    fn item(&mut self) -> Result<(String, Value), ParseStop> {
        let (mut names, mut written) = (Vec::new(), Vec::new());
        let value = loop {
            let token = self.next();
            match token.kind {
                TokenKind::Name | TokenKind::Text if self.depth + names.len() > DEPTH_MAX => {
                    return error_at(token.at, TOO_DEEP);
                }
                TokenKind::Name | TokenKind::Text => {
                    written.push(token.text.clone());
                    names.push(if token.kind == TokenKind::Text { token.value } else { token.text });
                }
                TokenKind::End if names.is_empty() => return Err(ParseStop::End),
                TokenKind::Assign if names.len() == 1 => break self.value()?,
                TokenKind::Assign if names.is_empty() => return error_at(token.at, "no object keys found!"),
                TokenKind::Assign => return error_at(token.at, "nested object expected: LBRACE got: ASSIGN"),
                TokenKind::Open if names.is_empty() => {
                    return error_at(token.at, "expected: IDENT | STRING got: LBRACE");
                }
                TokenKind::Open => break self.object(token.at)?,
                TokenKind::End | TokenKind::Close if !names.is_empty() => {
                    let names = written.join(" ");
                    let told = format!("key '{names}' expected start of object ('{{') or assignment ('=')");
                    return error_at(token.at, &told);
                }
                TokenKind::Illegal => return error_at(token.at, "illegal character"),
                other => {
                    return error_at(
                        token.at,
                        &format!("expected: IDENT | STRING | ASSIGN | LBRACE got: {}", other.go_name()),
                    );
                }
            }
        };
        let mut names = names.into_iter();
        let first = names.next().unwrap_or_default();
        // `key "a" { … }` is an object nested in an object.
        let value = names.rev().fold(value, |value, name| Value::Object(vec![(name, value)]));
        Ok((first, value))
    }

    fn object(&mut self, at: Position) -> Result<Value, ParseStop> {
        self.enter_nested(at)?;
        let items = self.items(true)?;
        self.depth -= 1;
        Ok(Value::Object(items))
    }

    fn enter_nested(&mut self, at: Position) -> Result<(), ParseStop> {
        self.depth += 1;
        if self.depth > DEPTH_MAX { error_at(at, TOO_DEEP) } else { Ok(()) }
    }

    fn value(&mut self) -> Result<Value, ParseStop> {
        let token = self.next();
        match token.kind {
            TokenKind::Text | TokenKind::Heredoc => Ok(Value::Text(token.value)),
            TokenKind::Number | TokenKind::Float | TokenKind::Bool => Ok(Value::Word(token.text)),
            TokenKind::Open => self.object(token.at),
            TokenKind::ListOpen => self.list(token.at),
            TokenKind::End if self.allows_unfinished => Err(ParseStop::End),
            TokenKind::End => error_at(token.at, "value expected, got: EOF"),
            kind => {
                let ((line, column), kind) = (token.at, kind.go_name());
                error_at(token.at, &format!("Unknown token: {line}:{column} {kind} {}", token.text))
            }
        }
    }

    fn list(&mut self, at: Position) -> Result<Value, ParseStop> {
        self.enter_nested(at)?;
        let mut items = Vec::new();
        loop {
            if self.consume_if(TokenKind::ListClose) {
                self.depth -= 1;
                return Ok(Value::List(items));
            }
            items.push(self.value()?);
            if !self.consume_if(TokenKind::Comma) {
                let token = self.next();
                if token.kind != TokenKind::ListClose {
                    let told = format!("error parsing list, expected comma or list end, got: {}", token.kind.go_name());
                    return error_at(token.at, &told);
                }
                self.lookahead = Some(token);
            }
        }
    }
}
