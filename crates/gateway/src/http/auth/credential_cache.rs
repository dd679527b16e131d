//! Cache of verified JWTs and client certificates, keyed by their SHA-256. A client presents the same one
//! with every request, and verifying a JWT's signature costs more than a write.

use std::collections::HashMap;

use parking_lot::RwLock;
use sha2::{Digest, Sha256};

use super::AuthenticatedClient;

const MAX_ENTRIES: usize = 10_000;

#[derive(Default)]
pub(super) struct CredentialCache(RwLock<HashMap<[u8; 32], AuthenticatedClient>>);

impl CredentialCache {
    /// Returns the client of a cached credential, unless its entry has expired. A JWT's entry expires with
    /// the JWT, and a certificate's entry after `CERTIFICATE_CACHE_TIME`.
    pub(super) fn get(&self, credential: &[u8]) -> Option<AuthenticatedClient> {
        let entries = self.0.read();
        entries
            .get(&hash(credential))
            .filter(|entry| !entry.is_expired())
            .cloned()
    }

    /// Adds a credential. A full cache first drops its expired entries, and if that frees nothing, all
    /// entries.
    pub(super) fn insert(&self, credential: &[u8], authenticated: AuthenticatedClient) {
        let mut entries = self.0.write();
        if entries.len() >= MAX_ENTRIES {
            entries.retain(|_, entry| !entry.is_expired());
        }
        if entries.len() >= MAX_ENTRIES {
            entries.clear();
        }
        entries.insert(hash(credential), authenticated);
    }
}

fn hash(credential: &[u8]) -> [u8; 32] {
    Sha256::digest(credential).into()
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;
    use crate::http::auth::Rights;

    fn expiring(expires_at: SystemTime) -> AuthenticatedClient {
        AuthenticatedClient {
            expires_at: Some(expires_at),
            ..AuthenticatedClient::anonymous(Rights::default())
        }
    }

    #[test]
    fn expired_entries_are_not_returned() {
        let cache = CredentialCache::default();
        let now = SystemTime::now();
        cache.insert(b"expired", expiring(now));
        cache.insert(b"valid", expiring(now + Duration::from_secs(3600)));
        assert!(cache.get(b"expired").is_none());
        assert!(cache.get(b"valid").is_some());
        assert!(cache.get(b"unknown").is_none());
    }

    #[test]
    fn size_is_bounded() {
        let cache = CredentialCache::default();
        let later = SystemTime::now() + Duration::from_secs(3600);
        for number in 0..MAX_ENTRIES + 10 {
            cache.insert(number.to_string().as_bytes(), expiring(later));
        }
        assert!(cache.0.read().len() <= MAX_ENTRIES);
        assert!(cache.get((MAX_ENTRIES + 9).to_string().as_bytes()).is_some());
    }
}
