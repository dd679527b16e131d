//! Tests of the program `fencegate`, as a user runs it, of the examples, of the commands on the pages, and
//! of what earlier releases stored and offered.

mod applications;
mod commands;
mod compatibility;
mod connections;
mod database_url;
mod documentation;
mod install_dependencies;
mod run;
#[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "most users need Linux"))]
mod shell;
mod terminal;
mod usage;
