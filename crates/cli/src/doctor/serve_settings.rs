//! Checks of the settings of `serve` that need no server: the same ones as at the gateway's start.

use std::io::ErrorKind;

use super::{
    report::{
        Report,
        Severity::{Down, Note, Warning},
    },
    unreadable_files,
};
use crate::{
    args::{ServeArgs, bind},
    error_messages::describe,
};

pub const NO_START: &str = "a gateway with these settings does not start";

pub fn check(report: &mut Report, serve: &mut ServeArgs) {
    report.server("settings of fencegate serve");
    unreadable_files::warn(
        report,
        "its setting",
        serve.authentication.remove_unreadable_files(),
    );
    if let Err(error) = serve.config() {
        report.add(Down, describe(&error)).why(NO_START).remedy(
            "correct the setting, or run doctor with the gateway's flags, user and working directory",
        );
    }
    let address = serve.listen;
    match bind(address) {
        Ok(_) => {}
        Err(error) if error.kind() == ErrorKind::AddrInUse => {
            report
                .add(Note, format!("{address} is in use, perhaps by a running gateway"))
                .why("no other gateway can start on this address");
        }
        Err(error) => report
            .add(Warning, format!("cannot listen on {address}: {error}"))
            .why("a gateway does not start on this machine and as this user")
            .remedy(unreadable_files::REMEDY),
    }
}
