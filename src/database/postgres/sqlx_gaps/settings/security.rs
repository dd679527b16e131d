//! Parameters that decide how a connection to Postgres is protected, with the meaning that they have for
//! libpq.
//!
//! One that sqlx 0.9.1 cannot enforce is an error, and so is an unknown name with a prefix such as `ssl`:
//! ignoring it would leave the connection open to others.

use std::path::Path;

use sqlx::postgres::{PgConnectOptions, PgSslMode};

use super::{
    ConnectionSettings,
    certificate_files::{CertificateFile, CertificateFiles, is_pem},
    connection_string::{UrlParameters, plain_name},
    defaults::{describe, file_in_home},
    system_roots,
};

/// Prefixes of the names of security parameters, without underscores and hyphens.
const PREFIXES: &[&str] = &["ssl", "tls", "gss", "krb", "channelbinding", "require"];

/// Parameters that are safe to ignore, each with the values for which that is true. An empty list means all
/// values.
const WITHOUT_EFFECT: &[(&str, &[&str])] = &[
    ("gssencmode", &["disable", "allow", "prefer"]),
    ("gssdelegation", &["0"]),
    ("gsslib", &[]),
    ("gssresponsetimeout", &[]),
    ("krbsrvname", &[]),
    ("requiressl", &["0"]),
    ("sslcertmode", &["disable", "allow"]),
    ("sslcompression", &[]),
    ("sslinline", &[]),
    ("sslkeylogfile", &[]),
    ("sslmaxprotocolversion", &["TLSv1.3"]),
    ("sslminprotocolversion", &["TLSv1", "TLSv1.1", "TLSv1.2"]),
    ("sslnegotiation", &[]),
    ("sslresponsetimeout", &[]),
    ("sslsni", &[]),
];

const NO_REVOCATION_LISTS: &str = "fencegate cannot check a revocation list. Remove it and write \
    sslmode=verify-full, or connect through a local proxy that checks it";

const PUBLIC_AUTHORITIES: &str = "the server's host name is not checked, and public authorities are trusted \
    beside sslrootcert, so any public certificate is accepted: write sslmode=verify-full if the server's \
    certificate has its host name";

/// Whether sqlx may trust public authorities beside `sslrootcert`. Only the patch in the workspace's
/// Cargo.toml prevents that. Without the feature `postgres`, the application chooses sqlx's roots.
const TRUSTS_PUBLIC_AUTHORITIES: bool = cfg_select! {
    feature = "postgres" => !webpki_roots::TLS_SERVER_ROOTS.is_empty(),
    _ => true,
};

/// Takes the parameters that protect a connection, and returns options with them.
pub(super) fn apply(
    mut options: PgConnectOptions,
    parameters: &mut UrlParameters,
    is_socket: bool,
    settings: &mut ConnectionSettings,
) -> Result<PgConnectOptions, String> {
    let mode = parameters
        .take("sslmode")
        .map_or(Ok(PgSslMode::Prefer), |mode| mode.parse());
    let mode = mode.map_err(|_| {
        let name = describe("sslmode");
        format!("{name} is unknown: write disable, allow, prefer, require, verify-ca or verify-full")
    })?;
    let needs_binding = match parameters.take("channel_binding").as_deref() {
        None | Some("disable" | "prefer") => false,
        Some("require") => true,
        Some(_) => return Err(unsupported("channel_binding")),
    };
    let default_root = || Some(file_in_home(".postgresql/root.crt")?.to_str()?.to_owned());
    let root = parameters.take("sslrootcert").or_else(default_root);
    let (certificate, key) = (parameters.take("sslcert"), parameters.take("sslkey"));
    check_other_parameters(parameters)?;

    let is_system = root.as_deref() == Some("system");
    let has_root = root
        .as_deref()
        .is_some_and(|root| is_pem(root) || Path::new(root).exists());
    let mode = match mode {
        // Channel binding proves that the server at the other end of the encrypted connection is the right
        // one. sqlx has only certificates for that.
        _ if needs_binding => PgSslMode::VerifyFull,
        _ if is_socket => PgSslMode::Disable,
        _ if is_system => PgSslMode::VerifyFull,
        PgSslMode::Require if has_root => PgSslMode::VerifyCa,
        // Anyone can get a certificate from a public authority, so then only the host name proves something.
        PgSslMode::VerifyCa if root.is_none() => PgSslMode::VerifyFull,
        mode => mode,
    };
    let is_verified = matches!(mode, PgSslMode::VerifyCa | PgSslMode::VerifyFull);
    if is_verified {
        if let Some(root) = root.as_ref().filter(|_| !has_root && !is_system) {
            return Err(format!(
                "the file {root} does not exist: correct {}",
                describe("sslrootcert")
            ));
        }
        if let Some(list) = file_in_home(".postgresql/root.crl") {
            return Err(format!("{} exists, but {NO_REVOCATION_LISTS}", list.display()));
        }
    }
    if TRUSTS_PUBLIC_AUTHORITIES && matches!(mode, PgSslMode::VerifyCa) {
        settings.warnings.push(PUBLIC_AUTHORITIES.into());
    }
    let root_file = CertificateFile::read("sslrootcert", root.as_deref())?;
    let certificate_file = CertificateFile::read("sslcert", certificate.as_deref())?;
    let key_file = CertificateFile::read("sslkey", key.as_deref())?;
    let files = [&root_file, &certificate_file, &key_file].into_iter().flatten();
    settings.credentials.extend(files.map(CertificateFile::contents));
    if !matches!(mode, PgSslMode::Disable) {
        let root_file = root_file.filter(|_| is_verified && !is_system);
        settings.certificate_files = CertificateFiles::check(root_file, certificate_file, key_file);
    }
    options = match root {
        _ if is_system => options.ssl_root_cert_from_pem(system_roots::pem()),
        Some(root) if is_pem(&root) => options.ssl_root_cert_from_pem(root.into_bytes()),
        Some(root) => options.ssl_root_cert(root),
        None if is_verified => options.ssl_root_cert_from_pem(system_roots::pem()),
        None => options,
    };
    options = match certificate {
        Some(certificate) if is_pem(&certificate) => options.ssl_client_cert_from_pem(certificate),
        Some(certificate) => options.ssl_client_cert(certificate),
        None => options,
    };
    options = match key {
        Some(key) if is_pem(&key) => options.ssl_client_key_from_pem(key),
        Some(key) => options.ssl_client_key(key),
        None => options,
    };
    Ok(options.ssl_mode(mode))
}

/// Takes the remaining parameters that concern security, and fails unless ignoring them changes nothing.
fn check_other_parameters(parameters: &mut UrlParameters) -> Result<(), String> {
    let concerns_security = |name: &str| PREFIXES.iter().any(|prefix| plain_name(name).starts_with(prefix));
    for (name, value) in parameters.take_all(concerns_security) {
        let plain = plain_name(&name);
        let values = WITHOUT_EFFECT.iter().find(|(name, _)| *name == plain);
        if !values.is_some_and(|(_, values)| values.is_empty() || values.contains(&&*value)) {
            return Err(unsupported(&name));
        }
    }
    Ok(())
}

fn unsupported(name: &str) -> String {
    let remedy = match name {
        "sslcrl" | "sslcrldir" => NO_REVOCATION_LISTS,
        "sslaccept" | "sslfactory" => "write sslmode=verify-full or sslmode=require",
        "sslidentity" => "write sslcert=FILE&sslkey=FILE, in the PEM format",
        "sslpassword" => "write sslkey=FILE for a key without a password",
        _ => {
            "write sslmode=verify-full, and sslrootcert=FILE if the server's certificate is not from a \
             public authority"
        }
    };
    format!("{} is not supported: {remedy}", describe(name))
}
