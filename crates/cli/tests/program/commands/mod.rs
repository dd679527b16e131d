//! The commands other than `run`.

pub mod demo;
mod doctor;
mod doctor_and_serve;
mod history;
mod incidents;
mod large_schemas;
mod leases;
mod optional_mode;
mod protected_tables;
mod prove;
mod records;
mod status;
mod uninstall;
