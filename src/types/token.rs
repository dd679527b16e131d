//! Fencing tokens.
//!
//! The text form is `<number>-<secret>`, for example `1042-9f86d081884c7d659a2feaa0c55ad015`. The secret
//! makes a token a bearer credential, so `Debug` and `Display` print the number only. [`Token::expose`]
//! returns the whole text.

use std::{
    fmt::{self, Write as _},
    str::FromStr,
};

use sha2::{Digest, Sha256};

use super::name::FenceName;
use crate::text;

/// A number of 19 digits, a hyphen, a secret of 32 digits.
const MAX_TOKEN_LENGTH: usize = 19 + 1 + 32;

/// A fencing token: a number that rises with every lease of a fence, and a secret.
///
/// Any client that has the whole token can write under it. So `Debug` and `Display` print only the number,
/// and [`Token::expose`] returns the whole text.
///
/// ```
/// let token: fencegate::Token = "1042-9f86d081884c7d659a2feaa0c55ad015".parse()?;
/// assert_eq!(token.to_string(), "1042");
/// assert_eq!(token.expose(), "1042-9f86d081884c7d659a2feaa0c55ad015");
/// # Ok::<(), fencegate::TokenError>(())
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    pub(crate) number: i64,
    pub(crate) secret: Secret,
}

impl Token {
    /// Returns the token's number, from 1 to [`i64::MAX`].
    pub fn number(&self) -> i64 {
        self.number
    }

    /// Returns the whole token, including its secret. This is a credential, so do not log it.
    pub fn expose(&self) -> String {
        let mut text = String::with_capacity(MAX_TOKEN_LENGTH);
        let _ = write!(
            text,
            "{}-{:032x}",
            self.number,
            u128::from_be_bytes(self.secret.0)
        );
        text
    }

    /// Returns the token's number and SHA-256 hash, which the database stores and compares. The digest is not
    /// a credential.
    pub fn digest(&self) -> TokenDigest {
        TokenDigest {
            number: self.number,
            hash: Sha256::digest(self.expose()).into(),
        }
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.number.fmt(f)
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Token({})", self.number)
    }
}

impl FromStr for Token {
    type Err = TokenError;

    /// Parses the text that [`Token::expose`] returns, and fails with a [`TokenError`] for anything else. The
    /// number must have no sign, leading zero or space, and be at most [`i64::MAX`]. The secret must have 32
    /// lower-case hexadecimal digits.
    fn from_str(text: &str) -> Result<Self, TokenError> {
        if text.is_empty() {
            return Err(TokenError::Empty);
        }
        if let Some(character) = text::stray_character(text) {
            return Err(TokenError::StrayCharacter(character));
        }
        if text.len() > MAX_TOKEN_LENGTH {
            return Err(TokenError::TooLong);
        }
        let Some((number, secret)) = text.split_once('-') else {
            return Err(parse_number(text).map_or_else(|error| error, TokenError::NumberOnly));
        };
        Ok(Self {
            number: parse_number(number)?,
            secret: Secret(parse_hex(secret).ok_or(TokenError::Secret)?),
        })
    }
}

/// Parses a plain decimal number from 1 to [`i64::MAX`].
fn parse_number(text: &str) -> Result<i64, TokenError> {
    if text.is_empty() || text.starts_with('0') || !text.bytes().all(|b| b.is_ascii_digit()) {
        return Err(TokenError::Number);
    }
    text.parse().map_err(|_| TokenError::TooLarge)
}

/// Parses exactly 32 lower-case hexadecimal digits.
fn parse_hex(text: &str) -> Option<[u8; 16]> {
    let mut bytes = [0; 16];
    let is_lower_hex = text
        .bytes()
        .all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b));
    (text.len() == 32 && is_lower_hex && hex::decode_to_slice(text, &mut bytes).is_ok()).then_some(bytes)
}

/// The secret part of a token.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Secret(pub(crate) [u8; 16]);

impl Secret {
    /// Computes the secret from a request's nonce and the server run, as `sql/tokens/make_token.sql` does.
    /// The server run is included so that the database cannot grant the same token again after a restart.
    pub(crate) fn new(nonce: &Nonce, server_run: &str) -> Self {
        let hash = Sha256::new()
            .chain_update(nonce.0)
            .chain_update(server_run)
            .finalize();
        let mut secret = [0; 16];
        secret.copy_from_slice(&hash[..16]);
        Self(secret)
    }

    /// Returns the owner under which a lock service stores the lock of this token.
    pub(crate) fn owner(&self) -> LockOwner {
        LockOwner(Sha256::digest(self.0).into())
    }
}

/// The SHA-256 hash of a token's secret. A lock service stores it with the lock, so that any process that
/// knows the token can renew and release the lock. It is not a credential.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct LockOwner(pub(crate) [u8; 32]);

impl LockOwner {
    /// Returns the bytes of the hash.
    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

impl From<[u8; 32]> for LockOwner {
    fn from(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }
}

/// Prints 64 hexadecimal digits.
impl fmt::Display for LockOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for LockOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LockOwner(..)")
    }
}

impl FromStr for LockOwner {
    type Err = hex::FromHexError;

    fn from_str(text: &str) -> Result<Self, hex::FromHexError> {
        let mut bytes = [0; 32];
        hex::decode_to_slice(text, &mut bytes)?;
        Ok(Self(bytes))
    }
}

/// 128 bits, normally random, that identify an acquisition. If the response is lost, a retry with the same
/// nonce gets the same lease. See [`AcquireOptions::nonce`](crate::AcquireOptions::nonce).
#[derive(Clone, PartialEq, Eq)]
pub struct Nonce(pub(crate) [u8; 16]);

impl Nonce {
    /// Returns a new nonce from the operating system's random number generator.
    ///
    /// # Panics
    /// Panics if that generator fails.
    pub fn random() -> Self {
        let mut bits = [0; 16];
        getrandom::fill(&mut bits).expect("the operating system has a random number generator");
        Self(bits)
    }

    /// Derives the nonce for one fence of a group, or for one slot, so that their tokens get different
    /// secrets.
    pub(crate) fn for_fence(&self, fence: &FenceName) -> Self {
        Self(Secret::new(self, fence.as_str()).0)
    }

    /// Returns the nonce as 32 hexadecimal digits. Do not log it, because a token can be computed from it.
    pub fn expose(&self) -> String {
        hex::encode(self.0)
    }
}

impl fmt::Debug for Nonce {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Nonce(..)")
    }
}

impl FromStr for Nonce {
    type Err = TokenError;

    /// Parses exactly 32 lower-case hexadecimal digits, and fails with [`TokenError::Nonce`] for anything
    /// else.
    fn from_str(text: &str) -> Result<Self, TokenError> {
        parse_hex(text).map(Self).ok_or(TokenError::Nonce)
    }
}

/// The number and the SHA-256 hash of a token. That is enough to compare it with the current token, but is
/// not a credential.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct TokenDigest {
    /// The token's number.
    pub number: i64,
    /// The SHA-256 hash of the token's whole text.
    pub hash: [u8; 32],
}

impl fmt::Display for TokenDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.number.fmt(f)
    }
}

impl fmt::Debug for TokenDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TokenDigest({})", self.number)
    }
}

/// The error for a string that is not a valid [`Token`] or [`Nonce`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TokenError {
    /// The text is empty.
    #[error("the token is empty: send the one that came with the lease")]
    Empty,
    /// The text has whitespace, a quote or a byte order mark, which often comes from copying it. The string
    /// describes the character, for example "a line end".
    #[error(
        "the token contains {0}: send only the token, which looks like 1042-9f86d081884c7d659a2feaa0c55ad015"
    )]
    StrayCharacter(&'static str),
    /// The text is longer than any token.
    #[error(
        "the token is longer than {MAX_TOKEN_LENGTH} bytes: a valid token looks like \
         1042-9f86d081884c7d659a2feaa0c55ad015"
    )]
    TooLong,
    /// The first part is not a plain positive number.
    #[error("the token must begin with a positive decimal number, without sign, space or leading zero")]
    Number,
    /// The number is above [`i64::MAX`].
    #[error("the number of a token must be at most 9223372036854775807")]
    TooLarge,
    /// The second part is not 32 lower-case hexadecimal digits.
    #[error(
        "the token must end with 32 lower-case hexadecimal digits, as in \
         1042-9f86d081884c7d659a2feaa0c55ad015"
    )]
    Secret,
    /// The text is only a number, without a secret. Such a number identifies an external lock.
    #[error("{0} is the number of a token without its secret: send the whole token")]
    NumberOnly(i64),
    /// The text of a nonce is not 32 lower-case hexadecimal digits.
    #[error("the nonce must have 32 lower-case hexadecimal digits")]
    Nonce,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_depends_on_nonce_and_server_run() {
        let (a, b) = (Nonce::random(), Nonce::random());
        assert!(Secret::new(&a, "run 1") == Secret::new(&a, "run 1"));
        assert!(Secret::new(&a, "run 1") != Secret::new(&a, "run 2"));
        assert!(Secret::new(&a, "run 1") != Secret::new(&b, "run 1"));
    }
}
