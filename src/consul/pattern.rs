//! Regular expressions from clients, with a bound on their memory and on the time of a match.
//!
//! The length of an expression says nothing about its cost: `(a{500}){500}` compiles to 250,000 states.

use regex_lite::{Regex, RegexBuilder};

/// The size of one state of a compiled expression. A match takes as much again per state, and per state and group.
const STATE_BYTES: usize = 32;
/// The first size limit that is tried: enough for most expressions.
const SMALLEST_BYTES: usize = 1 << 10;

/// An expression was not compiled.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PatternError {
    #[error(transparent)]
    Syntax(regex_lite::Error),
    #[error("the regular expression is too complex")]
    TooComplex,
}

/// A compiled expression with upper bounds of its cost.
#[derive(Debug)]
pub(crate) struct Pattern {
    regex: Regex,
    states: usize,
    bytes: usize,
}

impl Pattern {
    /// Compiles an expression that takes at most `bytes_max` of memory, also while it matches.
    pub(crate) fn compile(text: &str, bytes_max: usize) -> Result<Self, PatternError> {
        let build = |text: &str, limit| RegexBuilder::new(text).size_limit(limit).build();
        let groups = text.matches('(').count() - text.matches("(?:").count();
        let factor = 3 + groups;
        // the library does not report the compiled size, so the limit is doubled until the expression fits
        let mut limit = SMALLEST_BYTES;
        while limit * factor <= bytes_max {
            match build(text, limit) {
                Ok(regex) => return Ok(Self { regex, states: limit / STATE_BYTES, bytes: limit * factor }),
                // the library's errors have no kinds, but can be compared
                Err(error) if build("a", 0).err().as_ref() == Some(&error) => limit *= 2,
                Err(error) => return Err(PatternError::Syntax(error)),
            }
        }
        Err(PatternError::TooComplex)
    }

    /// Returns the most memory that the expression takes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the most steps that matching takes for each byte of the text.
    pub(crate) fn steps_per_byte(&self) -> usize {
        self.states
    }

    pub(crate) fn is_match(&self, text: &str) -> bool {
        self.regex.is_match(text)
    }
}
