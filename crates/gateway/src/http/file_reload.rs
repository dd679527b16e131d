//! Reloads clients, keys and certificates when their files change. They are rotated regularly, and Kubernetes
//! sends no signal when it updates a mounted file.

use std::{fmt::Display, path::PathBuf, time::Duration};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Settings that were loaded from files. Clones share them.
pub(super) trait Reloadable: Clone + Send + 'static {
    /// What the log calls the settings.
    const NAME: &str;

    type Error: Display + Send + 'static;

    fn paths(&self) -> Vec<&PathBuf>;

    /// Loads the files again if they differ from what is in use. Returns whether it has.
    fn reload_if_changed(&self) -> Result<bool, Self::Error>;
}

/// Polls the files until the future is dropped. Polls none of them unless all are regular files.
pub(super) async fn watch<R: Reloadable>(settings: Option<R>) {
    // A pipe can be read only once.
    let Some(settings) = settings.filter(|settings| settings.paths().iter().all(|path| path.is_file()))
    else {
        return;
    };
    let mut logged = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let settings = settings.clone();
        let Ok(reloaded) = tokio::task::spawn_blocking(move || settings.reload_if_changed()).await else {
            return;
        };
        if matches!(reloaded, Ok(true)) {
            tracing::info!("{} reloaded", R::NAME);
        }
        let error = reloaded.err().map(|error| error.to_string());
        if error.is_some() && error != logged {
            tracing::error!(error, "{} not reloaded: the old ones stay", R::NAME);
        }
        logged = error;
    }
}
