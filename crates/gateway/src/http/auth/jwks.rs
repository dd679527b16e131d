//! JSON Web Key Sets (RFC 7517), as identity providers publish them.

use jsonwebtoken::{
    DecodingKey,
    jwk::{AlgorithmParameters, EllipticCurve, Jwk, KeyOperations, PublicKeyUse},
};
use serde::Deserialize;
use serde_json::Value;

use super::JwtAlgorithm;

const ED25519_KEY_LENGTH: usize = 32;

/// Returns the keys of a set that verify signatures with this algorithm. A set may also have keys for other
/// algorithms, and for encryption.
///
/// An unusable key is skipped (RFC 7517, 5), and `skipped` gets its description. Otherwise it would block a
/// reload, and keys that the issuer has withdrawn would stay valid.
pub(super) fn parse(
    text: &str,
    algorithm: JwtAlgorithm,
    skipped: &mut Vec<String>,
) -> Result<Vec<DecodingKey>, String> {
    let set: Value = serde_json::from_str(text).map_err(|error| format!("is not valid JSON: {error}"))?;
    let Some(entries) = set["keys"].as_array() else {
        return Err(r#"is not a JSON Web Key Set: it must have the form {"keys": [...]}"#.into());
    };
    let mut keys = Vec::new();
    for (index, entry) in entries.iter().enumerate() {
        match parse_key(entry, algorithm) {
            Ok(key) => keys.extend(key),
            Err(problem) => skipped.push(match entry["kid"].as_str() {
                Some(id) => format!("{problem} (kid {id:?})"),
                None => format!("{problem} (key {} of the set)", index + 1),
            }),
        }
    }
    if keys.is_empty() {
        return Err(skipped.pop().unwrap_or_else(|| {
            let algorithm = algorithm.as_str();
            format!("has no key that verifies signatures with {algorithm}: check jwt_algorithm")
        }));
    }
    Ok(keys)
}

/// Returns `None` for a key that has another purpose.
fn parse_key(entry: &Value, algorithm: JwtAlgorithm) -> Result<Option<DecodingKey>, String> {
    // The library ignores the private part of a key.
    if entry.get("d").is_some() {
        return Err("contains a private key: name the set of public keys that the issuer publishes".into());
    }
    let malformed = || format!("has a malformed key for {}", algorithm.as_str());
    let key = Jwk::deserialize(entry).map_err(|_| malformed())?;
    if !verifies(&key, algorithm) {
        return Ok(None);
    }
    let key = DecodingKey::from_jwk(&key).ok();
    key.filter(|key| is_valid(key, algorithm))
        .map(Some)
        .ok_or_else(malformed)
}

/// The library checks a key only when it verifies a signature. An invalid key would then fail all JWTs.
fn is_valid(key: &DecodingKey, algorithm: JwtAlgorithm) -> bool {
    // The library panics if an Ed25519 key is too short.
    let has_length = algorithm != JwtAlgorithm::EdDsa
        || key
            .try_get_as_bytes()
            .is_ok_and(|key| key.len() == ED25519_KEY_LENGTH);
    has_length && jsonwebtoken::crypto::verify("", b"", key, algorithm.in_library()).is_ok()
}

fn verifies(key: &Jwk, algorithm: JwtAlgorithm) -> bool {
    let is_of_type = match (algorithm, &key.algorithm) {
        (JwtAlgorithm::Rs256, AlgorithmParameters::RSA(_)) => true,
        (JwtAlgorithm::Es256, AlgorithmParameters::EllipticCurve(key)) => key.curve == EllipticCurve::P256,
        (JwtAlgorithm::EdDsa, AlgorithmParameters::OctetKeyPair(key)) => key.curve == EllipticCurve::Ed25519,
        // It lacks a member, and is reported as malformed.
        (_, AlgorithmParameters::Other(key)) => {
            let (member, value) = match algorithm {
                JwtAlgorithm::Es256 => ("crv", "P-256"),
                JwtAlgorithm::EdDsa => ("crv", "Ed25519"),
                _ => ("kty", "RSA"),
            };
            key.fields.get(member) == Some(&value.into())
        }
        _ => false,
    };
    let key = &key.common;
    is_of_type
        && matches!(key.public_key_use, None | Some(PublicKeyUse::Signature))
        && key
            .key_algorithm
            .is_none_or(|named| named.to_string() == algorithm.as_str())
        && key
            .key_operations
            .as_ref()
            .is_none_or(|allowed| allowed.contains(&KeyOperations::Verify))
}
