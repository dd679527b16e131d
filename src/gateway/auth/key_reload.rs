//! Reloads the keys for JWTs when their files change. Issuers rotate their keys, and Kubernetes sends no
//! signal when it updates a mounted file.

use std::{sync::Arc, time::Duration};

use super::{AuthError, Authentication, JwtVerifier, LoadedCredentials};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Authentication {
    /// Polls the key files until the future is dropped.
    pub(in crate::gateway) async fn watch_keys(self) {
        // A pipe can be read only once.
        let jwt = self.0.credentials.jwt.as_ref();
        if !jwt.is_some_and(|jwt| jwt.keys.iter().all(|path| path.is_file())) {
            return;
        }
        let mut logged = None;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let authentication = self.clone();
            let Ok(reloaded) =
                tokio::task::spawn_blocking(move || authentication.reload_changed_keys()).await
            else {
                return;
            };
            let error = reloaded.err().map(|error| error.to_string());
            if error.is_some() && error != logged {
                tracing::error!(error, "JWT keys not reloaded: the old ones stay");
            }
            logged = error;
        }
    }

    /// Keeps the clients as they are, because an operator may still be editing their file.
    fn reload_changed_keys(&self) -> Result<(), AuthError> {
        let before = self.0.loaded.read().clone();
        let (Some(jwt), Some(verifier)) = (&self.0.credentials.jwt, &before.jwt) else {
            return Ok(());
        };
        if jwt.read_key_files()? == verifier.files {
            return Ok(());
        }
        let loaded = LoadedCredentials::new(before.clients.clone(), Some(JwtVerifier::load(jwt)?));
        let mut current = self.0.loaded.write();
        // Otherwise a signal has loaded newer clients in the meantime.
        if Arc::ptr_eq(&current, &before) {
            *current = Arc::new(loaded);
            before.reloaded.cancel();
            tracing::info!("JWT keys reloaded");
        }
        Ok(())
    }
}
