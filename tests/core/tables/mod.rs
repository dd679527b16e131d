//! Protected tables.

mod connection_tokens;
mod generated_writes;
mod lifted_protections;
mod protected_tables;
mod report_mode;
mod rows_of_statements;
