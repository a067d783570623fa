//! What root on one node tells root on another in a join token, behind the token itself: `…-<hash of the declarations>-<key>`, and since 0.8.0
//! `-<checksum>`: nobody else would notice a letter that was lost on the way.
//!
//! Root runs what is declared, and daemons carry the declarations from node to node. Whoever takes over the database runs as the daemon's user.
//! So a new node takes declarations for root's only by this hash, and no daemon is ever shown a token with it.

use std::fmt;

use zeroize::Zeroizing;

use super::token::{TokenText, TokenTextError, hex, unhex};

/// What root adds to a join token. Prints nothing of the key.
#[derive(Clone, PartialEq, Eq)]
pub struct RootPart {
    /// The hash of the declarations, by [`hash_of`].
    pub declarations: [u8; 32],
    /// What only root of the cluster's machines knows.
    pub key: Zeroizing<[u8; 32]>,
}

/// Returns the hash by which declarations are compared; without a file, `text` is empty.
pub fn hash_of(text: &[u8]) -> [u8; 32] {
    *blake3::hash(text).as_bytes()
}

const CHECKSUM_DIGITS: usize = 8;

/// Returns the checksum of what stands before it, whatever its letters' case.
fn checksum(whole: &str) -> String {
    hex(&blake3::hash(whole.to_ascii_lowercase().as_bytes()).as_bytes()[..CHECKSUM_DIGITS / 2])
}

impl RootPart {
    /// Takes a token apart.
    ///
    /// # Errors
    /// It is no join token, with or without this part.
    pub fn split(text: &str) -> Result<(TokenText, Option<Self>), TokenTextError> {
        if let Ok(token) = text.parse() {
            return Ok((token, None));
        }
        let text = text.trim();
        let whole = match text.rsplit_once('-') {
            Some((whole, sum)) if sum.len() == CHECKSUM_DIGITS => {
                Some(whole).filter(|whole| checksum(whole).eq_ignore_ascii_case(sum)).ok_or(TokenTextError)?
            }
            _ => text,
        };
        let mut parts = whole.rsplitn(3, '-');
        let mut secret = || parts.next().and_then(Self::key_of).ok_or(TokenTextError);
        let (key, declarations) = (secret()?, *secret()?);
        Ok((parts.next().ok_or(TokenTextError)?.parse()?, Some(Self { declarations, key })))
    }

    /// Finds the one token in a saved text and takes it apart. The text may be the whole output of the command that
    /// created the token, also as JSON. Lines that start with `#` are comments.
    ///
    /// # Errors
    /// The text holds no token, a damaged one, or several different ones.
    pub fn find(text: &str) -> Result<(TokenText, Option<Self>), TokenTextError> {
        let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
        let words = lines.flat_map(|line| line.split(|c: char| c.is_whitespace() || "\u{feff}\"'`=".contains(c)));
        let mut tokens = words.filter(|word| word.starts_with("hasup1-"));
        let token = tokens.next().ok_or(TokenTextError)?;
        if tokens.all(|other| other == token) { Self::split(token) } else { Err(TokenTextError) }
    }

    /// Returns `token` with this part.
    pub fn add_to(&self, token: &TokenText) -> Zeroizing<String> {
        let key = Self::text_of(&self.key);
        Zeroizing::new(format!("{}-{}-{}", *token.expose(), hex(&self.declarations), *key))
    }

    /// As [`add_to`](Self::add_to), with a checksum.
    pub fn add_checked_to(&self, token: &TokenText) -> Zeroizing<String> {
        let whole = self.add_to(token);
        Zeroizing::new(format!("{}-{}", *whole, checksum(&whole)))
    }

    /// Returns a key as text.
    pub fn text_of(key: &[u8; 32]) -> Zeroizing<String> {
        Zeroizing::new(hex(key))
    }

    /// Reads a key from its text.
    pub fn key_of(text: &str) -> Option<Zeroizing<[u8; 32]>> {
        unhex(text).map(Zeroizing::new)
    }
}

impl fmt::Debug for RootPart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RootPart({}, …)", hex(&self.declarations))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rand_xoshiro::Xoshiro256PlusPlus;
    use rand_xoshiro::rand_core::{RngCore, SeedableRng};

    use super::*;
    use crate::tls::Fingerprint;

    fn example() -> (TokenText, RootPart) {
        let (token, _) = TokenText::generate(Fingerprint([7; 32]), Duration::from_secs(1)).unwrap();
        (token, RootPart { declarations: hash_of(b"[[service]]"), key: Zeroizing::new([9; 32]) })
    }

    #[test]
    fn a_token_is_taken_apart_with_and_without_what_root_has_added() {
        let (token, part) = example();
        assert_eq!(RootPart::split(&token.expose()), Ok((token.clone(), None)));
        let text = part.add_to(&token);
        assert_eq!(RootPart::split(&format!(" {}\n", *text)), Ok((token.clone(), Some(part.clone()))));
        let checked = part.add_checked_to(&token);
        for typed in [checked.to_string(), checked.to_ascii_uppercase().replacen("HASUP1", "hasup1", 1)] {
            assert_eq!(RootPart::split(&typed), Ok((token.clone(), Some(part.clone()))));
        }
        for at in 7..checked.len() {
            let mut bytes = checked.as_bytes().to_vec();
            bytes[at] = if bytes[at] == b'0' { b'1' } else { b'0' };
            assert_eq!(RootPart::split(std::str::from_utf8(&bytes).unwrap()), Err(TokenTextError), "letter {at}");
        }
        assert_eq!(text.parse::<TokenText>(), Err(TokenTextError), "nothing but root's own commands takes it");
        assert!(!format!("{part:?}").contains(&"09".repeat(32)));
    }

    /// Method: a whole token with some bytes changed, left out or doubled. What is accepted must say all that was written.
    #[test]
    fn foreign_bytes_are_refused_or_read_in_full() {
        let (token, part) = example();
        let whole = part.add_to(&token);
        let mut random = Xoshiro256PlusPlus::seed_from_u64(7);
        let mut below = |limit: usize| usize::try_from(random.next_u64() % u64::try_from(limit).unwrap()).unwrap();
        let mut accepted = 0;
        for _ in 0..20_000 {
            let mut bytes = whole.as_bytes().to_vec();
            for _ in 0..=below(2) {
                let at = below(bytes.len());
                match below(4) {
                    0 => bytes[at] = u8::try_from(below(256)).unwrap(),
                    1 => bytes[at] = b"0123456789abcdefABCDEF-"[below(23)],
                    2 => drop(bytes.drain(at..)),
                    _ => bytes.insert(at, bytes[at]),
                }
                if bytes.is_empty() {
                    break;
                }
            }
            let text = String::from_utf8_lossy(&bytes);
            if let Ok((token, part)) = RootPart::split(&text) {
                let again = part.map_or_else(|| token.expose(), |part| part.add_to(&token));
                assert!(again.eq_ignore_ascii_case(text.trim()), "{text} became {}", *again);
                accepted += 1;
            }
        }
        assert!(accepted > 100, "most changes of one digit are another token: {accepted}");
    }

    #[test]
    fn the_one_token_of_a_saved_file_is_found() {
        let (token, part) = example();
        let (text, other) = (part.add_checked_to(&token).to_string(), example().0.expose().to_string());
        for saved in [
            format!("\u{feff}{text}\r\n"),
            format!("valid until 2026-03-02T09:00:00Z\n{text}\n"),
            format!("{{\"join_token\":\"{text}\",\"expires_at\":1}}"),
            format!("# {other}\n'{text}'"),
        ] {
            assert_eq!(RootPart::find(&saved), Ok((token.clone(), Some(part.clone()))), "{saved}");
        }
        for saved in ["valid until".to_owned(), format!("{text}\n{other}"), format!("{}\n{}", &text[..80], &text[80..])]
        {
            assert_eq!(RootPart::find(&saved), Err(TokenTextError), "{saved}");
        }
    }
}
