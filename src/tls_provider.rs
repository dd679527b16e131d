//! The cryptography of rustls. A process has one default provider, which the lock services' clients use.

/// Makes ring the default provider if the feature `ring` is on, and the program has installed no other.
///
/// # Errors
/// What the program has to do if there is no provider. The clients of the lock services would panic.
pub(crate) fn require() -> Result<(), String> {
    #[cfg(feature = "ring")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    match rustls::crypto::CryptoProvider::get_default() {
        Some(_) => Ok(()),
        None => Err(
            "TLS needs a provider of rustls: call CryptoProvider::install_default first, \
                     or add fencegate's feature `ring`"
                .into(),
        ),
    }
}
