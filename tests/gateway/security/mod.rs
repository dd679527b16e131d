//! Credentials, rights, TLS and secrets.

mod api_key_hashes;
mod authentication;
mod certificate_names;
mod clients_file;
mod clients_reload;
pub mod jwt;
mod kubernetes;
mod origin_check;
mod rights;
mod secrets;
mod tenants;
pub mod tls;
