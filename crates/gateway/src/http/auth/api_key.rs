//! API keys: 256 random bits. The gateway stores only a hash of them.
//!
//! SHA-256 is enough here. Slow hashes protect passwords, which can be guessed. 256 random bits cannot, and a
//! slow hash would slow down every request.
//!
//! A key also has an id, which is not secret. The stored hash is found by the id and then compared in
//! constant time, so no timing depends on the secret.

use std::{fmt, str::FromStr};

use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

/// Prefix of every key, so that secret scanners recognise one that leaks.
pub const API_KEY_PREFIX: &str = "fgk_";

const ID_LENGTH: usize = 8;
const SECRET_LENGTH: usize = 32;

/// An API key: `fgk_`, its id and its secret. It has neither `Debug` nor `Display`, so that no message shows
/// it by mistake.
pub struct ApiKey(String);

/// The public part of an API key.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct ApiKeyId([u8; ID_LENGTH]);

/// The id and the hash of an API key. Its text is `<id>:<hash>`, in hexadecimal digits.
///
/// It has no `PartialEq`: the duration of a comparison would depend on the hash.
#[derive(Clone)]
pub struct HashedKey {
    pub id: ApiKeyId,
    hash: [u8; 32],
}

impl ApiKey {
    /// Generates a key. Fails if the operating system cannot provide random numbers.
    pub fn generate() -> Result<Self, std::io::Error> {
        let mut bytes = [0; ID_LENGTH + SECRET_LENGTH];
        getrandom::fill(&mut bytes).map_err(std::io::Error::other)?;
        let (id, secret) = bytes.split_at(ID_LENGTH);
        Ok(Self(format!(
            "{API_KEY_PREFIX}{}_{}",
            hex::encode(id),
            hex::encode(secret)
        )))
    }

    /// Returns the whole key. It is a credential, so never log it.
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Returns the part that the clients file stores.
    pub fn hashed(&self) -> HashedKey {
        HashedKey {
            id: key_id(&self.0).expect("a generated key has an id"),
            hash: hash(&self.0),
        }
    }
}

impl HashedKey {
    /// Returns whether this is the hash of the key, in constant time.
    pub fn matches(&self, key: &str) -> bool {
        hash(key).ct_eq(&self.hash).into()
    }
}

/// Returns the id in the text of a key.
pub fn key_id(key: &str) -> Option<ApiKeyId> {
    let (id, secret) = key.strip_prefix(API_KEY_PREFIX)?.split_once('_')?;
    let mut bytes = [0; ID_LENGTH];
    hex::decode_to_slice(id, &mut bytes).ok()?;
    (secret.len() == 2 * SECRET_LENGTH).then_some(ApiKeyId(bytes))
}

/// Masks everything in a message that begins like a key.
pub(super) fn mask_keys(message: &str) -> String {
    let is_in_key = |character: char| character.is_ascii_alphanumeric() || character == '_';
    let mut parts = message.split(API_KEY_PREFIX);
    let mut masked = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        masked.extend([API_KEY_PREFIX, "...", part.trim_start_matches(is_in_key)]);
    }
    masked
}

fn hash(key: &str) -> [u8; 32] {
    Sha256::digest(key.as_bytes()).into()
}

impl fmt::Display for ApiKeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Display for HashedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.id, hex::encode(self.hash))
    }
}

/// Its error never shows the text, which may be a plain key, written there by mistake.
impl FromStr for HashedKey {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, &'static str> {
        const INVALID_HASH_MESSAGE: &str = "keys must contain the hash that `fencegate key new` prints (16 \
            hexadecimal digits, a colon, and 64 more), never the key itself";
        let (id, hash) = text.split_once(':').ok_or(INVALID_HASH_MESSAGE)?;
        let mut key = Self {
            id: ApiKeyId([0; ID_LENGTH]),
            hash: [0; 32],
        };
        hex::decode_to_slice(id, &mut key.id.0).map_err(|_| INVALID_HASH_MESSAGE)?;
        hex::decode_to_slice(hash, &mut key.hash).map_err(|_| INVALID_HASH_MESSAGE)?;
        Ok(key)
    }
}
