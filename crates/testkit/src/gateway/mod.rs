//! The gateway as a program, HTTP clients of it, and their credentials.

mod certificates;
mod clients_file;
mod exchange;
mod http_client;
pub mod load_balancer;
mod openapi;
mod program;

pub use certificates::Authority;
pub use clients_file::ClientsFile;
pub use exchange::assert_json;
pub use http_client::{HttpClient, HttpRequest, HttpResponse, encode, lease, number, record};
pub use program::{Program, ProgramOutput};
