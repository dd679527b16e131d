//! API keys and their hashes.

use fencegate_gateway::http::auth::{API_KEY_PREFIX, ApiKey, HashedKey, key_id};

#[test]
fn only_the_key_itself_matches_its_hash() {
    let key = ApiKey::generate().unwrap();
    let hashed: HashedKey = key.hashed().to_string().parse().unwrap();
    assert!(hashed.matches(key.expose()) && key_id(key.expose()).is_some_and(|id| id == hashed.id));
    for other in [
        "",
        API_KEY_PREFIX,
        &key.expose()[1..],
        &key.expose()[..key.expose().len() - 1],
        &format!("{} ", key.expose()),
        &key.expose().to_uppercase(),
        ApiKey::generate().unwrap().expose(),
    ] {
        assert!(!hashed.matches(other), "{other}");
    }
    for bit in 0..256 {
        let text = key.hashed().to_string();
        let (id, hash) = text.split_once(':').unwrap();
        let mut hash = hex::decode(hash).unwrap();
        hash[bit / 8] ^= 1 << (bit % 8);
        let changed: HashedKey = format!("{id}:{}", hex::encode(hash)).parse().unwrap();
        assert!(!changed.matches(key.expose()), "{bit}");
    }
}

#[test]
fn invalid_hashes_are_refused_without_being_shown() {
    let key = ApiKey::generate().unwrap();
    for text in [
        "",
        ":",
        "0011223344556677",
        key.expose(),
        &format!("{}0", key.hashed()),
    ] {
        let error = text.parse::<HashedKey>().err().unwrap();
        assert!(text.len() < 2 || !error.contains(text), "{error}");
    }
}
