//! Reloads the keys for JWTs when their files change.

use std::{path::PathBuf, sync::Arc};

use super::{AuthError, Authentication, JwtVerifier, LoadedCredentials};
use crate::http::file_reload::Reloadable;

impl Reloadable for Authentication {
    const NAME: &str = "JWT keys";

    type Error = AuthError;

    fn paths(&self) -> Vec<&PathBuf> {
        self.0.credentials.jwt.iter().flat_map(|jwt| &jwt.keys).collect()
    }

    /// Reloads only the JWT keys. `ClientsReload` reloads the clients, once their file has stopped changing.
    fn reload_if_changed(&self) -> Result<bool, AuthError> {
        let before = self.0.loaded.read().clone();
        let (Some(jwt), Some(verifier)) = (&self.0.credentials.jwt, &before.jwt) else {
            return Ok(false);
        };
        if jwt.read_key_files()? == verifier.files {
            return Ok(false);
        }
        let verifier = Arc::new(JwtVerifier::load(jwt)?);
        let loaded = LoadedCredentials::new(before.clients.clone(), Some(verifier));
        Ok(self.compare_and_swap(&before, loaded))
    }
}
