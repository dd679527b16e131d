//! Names in the certificates of clients.

use fencegate_gateway::http::auth::names;
use rcgen::{CertificateParams, DnType, KeyPair, SanType, string::Ia5String};

#[test]
fn all_names_are_found() {
    let mut parameters = CertificateParams::new(vec!["billing.example".into()]).unwrap();
    parameters
        .distinguished_name
        .push(DnType::CommonName, "Billing Ü");
    parameters
        .distinguished_name
        .push(DnType::OrganizationName, "not a name");
    let text = |text: &str| Ia5String::try_from(text).unwrap();
    parameters.subject_alt_names.extend([
        SanType::URI(text("spiffe://example/billing")),
        SanType::URI(text("urn:billing")),
        SanType::Rfc822Name(text("b@example")),
        SanType::IpAddress([127, 0, 0, 1].into()),
    ]);
    let certificate = parameters.self_signed(&KeyPair::generate().unwrap()).unwrap();
    let expected = [
        "Billing Ü",
        "b@example",
        "billing.example",
        "spiffe://example/billing",
        "urn:billing",
    ];
    assert!(names(certificate.der()).iter().map(String::as_str).eq(expected));

    let der = certificate.der();
    for invalid in [&[][..], &[0], &der[..der.len() / 2]] {
        assert!(names(invalid).is_empty());
    }
}
