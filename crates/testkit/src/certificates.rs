//! Certificates for TLS between a lock service and its clients.

use std::path::Path;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

/// Returns the parameters of a lock service's URL for the client's certificates in this folder.
pub fn url_parameters(folder: &Path) -> String {
    let folder = folder.display();
    format!("ca={folder}/ca.pem&cert={folder}/client.pem&key={folder}/client.key")
}

/// Writes an authority, and certificates of the server and of a client.
pub fn write_certificates(folder: &Path) {
    let write = |name: &str, text: String| std::fs::write(folder.join(name), text).unwrap();
    let mut authority = CertificateParams::default();
    // OpenSSL takes a certificate with the name of its issuer for a self-signed one.
    authority.distinguished_name.push(DnType::CommonName, "authority");
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate().unwrap()).unwrap();
    write("ca.pem", authority.pem());
    for name in ["server", "client"] {
        let key = KeyPair::generate().unwrap();
        let certificate = CertificateParams::new(vec!["127.0.0.1".into()])
            .unwrap()
            .signed_by(&key, &authority)
            .unwrap();
        write(&format!("{name}.pem"), certificate.pem());
        write(&format!("{name}.key"), key.serialize_pem());
        write(
            &format!("{name}-with-key.pem"),
            certificate.pem() + &key.serialize_pem(),
        );
    }
}
