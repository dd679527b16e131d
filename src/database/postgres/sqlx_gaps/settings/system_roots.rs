//! The certificate authorities that `sslrootcert=system` stands for. sqlx 0.9.1 does not know that value.
//! They also verify a server if there is no `sslrootcert`.

use std::sync::LazyLock;

use base64::{Engine, prelude::BASE64_STANDARD};

/// A line of PEM has 64 characters.
const BYTES_PER_LINE: usize = 48;

/// Returns the system's certificate authorities as PEM. As in OpenSSL, `SSL_CERT_FILE` and `SSL_CERT_DIR`
/// override them.
pub(super) fn pem() -> Vec<u8> {
    // Cached, because there are hundreds of files, and the settings are reread for new connections.
    static PEM: LazyLock<Vec<u8>> = LazyLock::new(read);
    PEM.clone()
}

fn read() -> Vec<u8> {
    let mut pem = String::new();
    for certificate in rustls_native_certs::load_native_certs().certs {
        // sqlx would reject all of them for one that it cannot parse.
        if webpki::anchor_from_trusted_cert(&certificate).is_ok() {
            let lines = certificate
                .chunks(BYTES_PER_LINE)
                .map(|line| BASE64_STANDARD.encode(line));
            let encoded = lines.collect::<Vec<_>>().join("\n");
            pem += &format!("-----BEGIN CERTIFICATE-----\n{encoded}\n-----END CERTIFICATE-----\n");
        }
    }
    pem.into_bytes()
}
