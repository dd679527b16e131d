//! Versions of servers, and the bugs that each has.

use super::report::{
    Report,
    Severity::{self, Note},
};

/// The first three numbers of a version.
type ServerVersion = [u32; 3];

pub struct KnownBug {
    pub severity: Severity,
    /// The first fixed release of each release line, in order. Older lines have no fix, newer ones never had
    /// the bug.
    pub fixed_in: &'static [ServerVersion],
    pub effect: &'static str,
}

fn parse(text: &str) -> Option<ServerVersion> {
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.');
    let mut numbers = text[..end.unwrap_or(text.len())]
        .split('.')
        .map(|part| part.parse().ok());
    let major = numbers.next()??;
    let mut next = || numbers.next().flatten().unwrap_or(0);
    Some([major, next(), next()])
}

fn format(version: ServerVersion) -> String {
    version.map(|number| number.to_string()).join(".")
}

impl KnownBug {
    /// Returns the release to upgrade to, if this version has the bug: of the same line if there is one.
    fn fix(&self, version: ServerVersion) -> Option<ServerVersion> {
        let mut fixes = self.fixed_in.iter().copied();
        match fixes.clone().find(|fix| fix[..2] == version[..2]) {
            Some(fix) => (version < fix).then_some(fix),
            None => fixes.find(|fix| *fix > version),
        }
    }
}

/// Reports the version of a server, and the bugs that it has.
pub fn check_version(report: &mut Report, server: &str, version: &str, bugs: &[KnownBug]) {
    let Some(version) = parse(version) else {
        let finding = format!("{server} has the unknown version {version:?}");
        report.add(Note, finding).why("it may have known bugs");
        return;
    };
    let name = format!("{server} {}", format(version));
    report.ok(&name);
    for bug in bugs {
        if let Some(fix) = bug.fix(version).map(format) {
            report
                .add(bug.severity, format!("{name} is older than {fix}"))
                .why(bug.effect)
                .remedy(format!("upgrade to {fix} or newer"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn affected_releases_are_known() {
        let bug = KnownBug {
            severity: Severity::Unsafe,
            fixed_in: &[[3, 4, 32], [3, 5, 14], [3, 6, 0]],
            effect: "",
        };
        for (version, fix) in [
            ("3.4.23", Some([3, 4, 32])),
            ("3.4.32", None),
            ("3.4.33", None),
            ("3.5.13", Some([3, 5, 14])),
            ("3.5.14", None),
            ("3.3.27", Some([3, 4, 32])),
            ("3.6.0-rc.1", None),
            ("3.7.0", None),
            ("4", None),
        ] {
            assert_eq!(bug.fix(parse(version).unwrap()), fix, "{version}");
        }
        assert_eq!(parse("15.10 (Debian 15.10-0+deb12u1)"), Some([15, 10, 0]));
        assert_eq!(parse("devel"), None);
    }
}
