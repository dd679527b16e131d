//! What all routes share: HTTP, limits, input, and the description of the API.

mod body_and_header_limits;
mod fuzz_seeds;
mod http_protocol;
mod names_in_paths;
mod openapi;
mod pagination;
mod pasted_text;
