//! Names in TLS client certificates. The handshake has already verified the certificate and that the client
//! has its key.

use std::collections::BTreeSet;

use x509_parser::{extensions::GeneralName, prelude::parse_x509_certificate};

/// Returns the common names of the subject, and the alternative names that are host names, URIs or mail
/// addresses. A certificate that cannot be parsed has none.
pub fn names(der: &[u8]) -> BTreeSet<String> {
    let Ok((_, certificate)) = parse_x509_certificate(der) else {
        return BTreeSet::new();
    };
    let common_names = certificate
        .subject()
        .iter_common_name()
        .filter_map(|name| name.as_str().ok());
    let mut names: BTreeSet<String> = common_names.map(str::to_owned).collect();
    if let Ok(Some(alternative)) = certificate.subject_alternative_name() {
        names.extend(
            alternative
                .value
                .general_names
                .iter()
                .filter_map(|name| match name {
                    GeneralName::DNSName(name) | GeneralName::URI(name) | GeneralName::RFC822Name(name) => {
                        Some((*name).to_owned())
                    }
                    _ => None,
                }),
        );
    }
    names
}
