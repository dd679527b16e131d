//! Protected tables.

mod connection_tokens;
mod fence_prefixes;
mod generated_writes;
mod large_schemas;
mod lifted_protections;
mod login_hashes;
mod lost_protections;
mod optional_mode;
mod protected_tables;
mod recorded_refusals;
mod report_mode;
mod rows_of_statements;
mod shortcuts;
mod token_arrivals;
