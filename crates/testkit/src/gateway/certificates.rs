//! Certificates for TLS.

use std::path::Path;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
};
use reqwest::{Certificate, Identity};

/// A certificate authority.
pub struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    pub fn new() -> Self {
        let mut parameters = CertificateParams::default();
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let name = &mut parameters.distinguished_name;
        name.push(DnType::CommonName, "an authority");
        Self(
            CertifiedIssuer::self_signed(
                parameters,
                KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
            )
            .unwrap(),
        )
    }

    /// The authority's own certificate.
    pub fn pem(&self) -> String {
        self.0.pem()
    }

    /// Issues a certificate. Returns it and its key, both in PEM.
    pub fn issue(&self, name: &str, purpose: ExtendedKeyUsagePurpose) -> (String, String) {
        let hosts = match purpose {
            ExtendedKeyUsagePurpose::ClientAuth => vec![],
            _ => vec!["localhost".into(), "127.0.0.1".into()],
        };
        let mut parameters = CertificateParams::new(hosts).unwrap();
        parameters.distinguished_name.push(DnType::CommonName, name);
        parameters.extended_key_usages = vec![purpose];
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let certificate = parameters.signed_by(&key, &self.0).unwrap();
        (certificate.pem(), key.serialize_pem())
    }

    /// Issues a client certificate.
    pub fn issue_client(&self, name: &str) -> (String, String) {
        self.issue(name, ExtendedKeyUsagePurpose::ClientAuth)
    }

    /// Issues a gateway's certificate, and writes it to `tls.pem` and `tls.key`.
    pub fn write_server_certificate(&self, folder: &Path) {
        let (certificate, key) = self.issue("gateway", ExtendedKeyUsagePurpose::ServerAuth);
        std::fs::write(folder.join("tls.pem"), certificate).unwrap();
        std::fs::write(folder.join("tls.key"), key).unwrap();
    }

    /// Returns an HTTP client that trusts this authority, and may have a client certificate.
    pub fn http_client(&self, certificate: Option<&(String, String)>) -> reqwest::Client {
        fencegate::internal::net::tls_provider::install_ring();
        let mut builder = reqwest::Client::builder()
            .no_proxy()
            .tls_certs_only([Certificate::from_pem(self.pem().as_bytes()).unwrap()])
            .pool_max_idle_per_host(0);
        if let Some((certificate, key)) = certificate {
            let identity = Identity::from_pem(format!("{certificate}{key}").as_bytes());
            builder = builder.identity(identity.unwrap());
        }
        builder.build().unwrap()
    }
}
