//! The crypto provider of rustls. A process has one default provider, which the lock services' clients use.
//! With the feature `zookeeper-tls`, sqlx needs it too, for `sslmode=verify-ca`.

/// Returns ring's provider.
#[cfg(feature = "ring")]
#[expect(
    deprecated,
    reason = "it has no post-quantum key exchange, but aws-lc takes minutes to compile"
)]
pub fn ring() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// Installs [`ring`] as the default provider, unless the application has installed another.
#[cfg(feature = "ring")]
pub fn install_ring() {
    let _ = ring().install_default();
}

/// Installs ring as the default provider if the feature `ring` is on, and the application has installed no
/// other.
///
/// # Errors
/// Fails if there is still no provider, because the clients of the lock services would panic. The message
/// says how to install one.
#[cfg(any(
    feature = "etcd",
    feature = "redis",
    all(feature = "zookeeper-tls", feature = "postgres-base")
))]
pub(crate) fn require() -> Result<(), String> {
    #[cfg(feature = "ring")]
    install_ring();
    match rustls::crypto::CryptoProvider::get_default() {
        Some(_) => Ok(()),
        None => Err(
            "TLS needs a provider of rustls: call CryptoProvider::install_default first, \
                     or add fencegate's feature `ring`"
                .into(),
        ),
    }
}
