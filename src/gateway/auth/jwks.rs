//! JSON Web Key Sets (RFC 7517), as identity providers publish them.

use jsonwebtoken::{
    DecodingKey,
    jwk::{AlgorithmParameters, EllipticCurve, Jwk, JwkSet, KeyOperations, PublicKeyUse},
};
use serde_json::Value;

use super::JwtAlgorithm;

/// Returns the keys of a set that verify signatures with this algorithm. A set may also have keys for other
/// algorithms, and for encryption.
pub(super) fn parse(text: &str, algorithm: JwtAlgorithm) -> Result<Vec<DecodingKey>, String> {
    let json: Value = serde_json::from_str(text).map_err(|error| format!("is not valid JSON: {error}"))?;
    // The library ignores the private part of a key.
    if json["keys"]
        .as_array()
        .into_iter()
        .flatten()
        .any(|key| key.get("d").is_some())
    {
        return Err("contains a private key: name the set of public keys that the issuer publishes".into());
    }
    let set: JwkSet = serde_json::from_value(json)
        .map_err(|_| r#"is not a JSON Web Key Set: it must have the form {"keys": [...]}"#)?;
    let keys = set.keys.iter().filter(|key| verifies(key, algorithm));
    match keys.map(DecodingKey::from_jwk).collect::<Result<Vec<_>, _>>() {
        Err(_) => Err(format!("has a malformed key for {}", algorithm.as_str())),
        Ok(keys) if keys.is_empty() => Err(format!(
            "has no key that verifies signatures with {}: check jwt_algorithm",
            algorithm.as_str()
        )),
        Ok(keys) => Ok(keys),
    }
}

fn verifies(key: &Jwk, algorithm: JwtAlgorithm) -> bool {
    let is_of_type = match (algorithm, &key.algorithm) {
        (JwtAlgorithm::Rs256, AlgorithmParameters::RSA(_)) => true,
        (JwtAlgorithm::Es256, AlgorithmParameters::EllipticCurve(key)) => key.curve == EllipticCurve::P256,
        (JwtAlgorithm::EdDsa, AlgorithmParameters::OctetKeyPair(key)) => key.curve == EllipticCurve::Ed25519,
        // It lacks a member, and is reported as malformed. Other unknown keys may just have another curve.
        (JwtAlgorithm::Rs256, AlgorithmParameters::Other(key)) => {
            key.fields.get("kty") == Some(&"RSA".into())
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
