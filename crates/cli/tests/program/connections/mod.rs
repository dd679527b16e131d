//! How the program finds its servers, and logs in.

mod changed_passwords;
mod connection_strings;
mod lock_location;
mod postgres_tls;
mod tls_and_logins;
