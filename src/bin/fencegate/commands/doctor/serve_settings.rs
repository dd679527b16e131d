//! Checks of the settings of `serve` that need no server: the same ones as at the gateway's start.

use std::io::ErrorKind;

use super::report::{
    Report,
    Severity::{Down, Note},
};
use crate::{
    commands::serve::{ServeCommand, bind},
    error_messages::describe,
};

pub const NO_START: &str = "a gateway with these settings does not start";

pub fn check(report: &mut Report, serve: &ServeCommand) {
    report.server("settings of fencegate serve");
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
            .add(Down, format!("cannot listen on {address}: {error}"))
            .why(NO_START)
            .remedy("correct --listen, or run doctor on the gateway's machine and with its privileges"),
    }
}
