//! The name of a zone: a group of machines that can fail together, such as a rack or a building.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The maximum length of a zone's name.
const NAME_BYTES_MAX: usize = 63;

/// The name of a zone. It is kept in lower case, so that `Rack1` and `rack1` never count as two zones.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ZoneName(String);

/// The error for a text that is not a valid zone name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a valid zone: {advice}", advice = ZoneName::ADVICE)]
pub struct ZoneNameError(String);

impl ZoneName {
    /// A clause that describes the valid names.
    pub const ADVICE: &str =
        "use up to 63 letters, digits, dots, - and _, starting with a letter or digit, like rack1 or eu-west-1a";
}

impl FromStr for ZoneName {
    type Err = ZoneNameError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let name = text.trim();
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
        let has_valid_start = name.starts_with(|letter: char| letter.is_ascii_alphanumeric());
        if has_valid_start && name.len() <= NAME_BYTES_MAX && name.bytes().all(is_allowed) {
            Ok(Self(name.to_ascii_lowercase()))
        } else {
            Err(ZoneNameError(text.to_owned()))
        }
    }
}

impl TryFrom<String> for ZoneName {
    type Error = ZoneNameError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<ZoneName> for String {
    fn from(name: ZoneName) -> Self {
        name.0
    }
}

impl fmt::Display for ZoneName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_one_zone_are_equal_and_other_text_is_refused() {
        assert_eq!(" Rack-1 ".parse::<ZoneName>().unwrap(), "rack-1".parse().unwrap());
        for text in ["", " ", "-a", "..", "rack 1", "r\u{430}ck", "a\nb", "a,b", &"a".repeat(NAME_BYTES_MAX + 1)] {
            assert!(text.parse::<ZoneName>().is_err(), "{text:?}");
        }
    }
}
