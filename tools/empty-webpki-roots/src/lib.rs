//! A replacement for the crate `webpki-roots` that has no certificate authorities.

#![no_std]

/// The authorities that sqlx trusts in addition to `sslrootcert`.
pub const TLS_SERVER_ROOTS: &[rustls_pki_types::TrustAnchor<'static>] = &[];
