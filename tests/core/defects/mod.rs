//! Deliberate defects: each one breaks a function in `sql/`, and a certain assertion of its test has to fail.
//! A test that hangs, or fails in another place or way, has not caught the defect.
//!
//! The tests run in processes of their own, with `FENCEGATE_TEST_DEFECT`. `FENCEGATE_DEFECT=<text>` checks
//! only the defects whose name contains the text.

use std::{
    collections::VecDeque,
    fs::File,
    path::Path,
    process::{Command, Stdio},
    sync::Mutex,
    time::{Duration, Instant},
};

use testkit::{backend::INVALID_DEFECT, folder};

const TEST_TIME_LIMIT: Duration = Duration::from_secs(90);

struct Defect {
    name: &'static str,
    /// The file in one of the folders of `sql/`.
    file: &'static str,
    /// Occurs once in the file.
    text: &'static str,
    replacement: &'static str,
    test: &'static str,
    /// Parts of what [`first_failure`] returns, in their order. ` .. ` separates them.
    failure: &'static str,
}

macro_rules! defects {
    ($($name:literal $file:ident: $text:literal => $replacement:literal,
       $test:literal fails $failure:literal;)*) => {
        pub(super) const DEFECTS: &[super::Defect] = &[$(super::Defect {
            name: $name, file: stringify!($file), text: $text, replacement: $replacement,
            test: $test, failure: $failure,
        }),*];
    };
}

mod leases;
mod tables;

/// Runs the test of a defect, and returns what it has printed. Returns an error unless it has failed.
fn run(defect: &Defect, folder: &Path) -> Result<String, String> {
    let folders = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/sql")).unwrap();
    let mut sources = folders.map(|folder| folder.unwrap().path().join(format!("{}.sql", defect.file)));
    let source = sources.find(|source| source.exists());
    let sql = std::fs::read_to_string(source.ok_or("its file does not exist")?).unwrap();
    if sql.matches(defect.text).count() != 1 {
        return Err(format!("its text is not once in {}.sql", defect.file));
    }
    let file = folder.join(defect.name.replace(' ', "-"));
    std::fs::write(&file, sql.replace(defect.text, defect.replacement)).unwrap();
    let log = file.with_extension("log");
    let mut test = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", defect.test, "--nocapture"])
        .env("FENCEGATE_TEST_DEFECT", &file)
        .env("RUST_BACKTRACE", "0")
        .stdout(Stdio::null())
        .stderr(File::create(&log).unwrap())
        .spawn()
        .unwrap();
    let started = Instant::now();
    let status = loop {
        match test.try_wait().unwrap() {
            None if started.elapsed() < TEST_TIME_LIMIT => std::thread::sleep(Duration::from_millis(20)),
            status => break status,
        }
    };
    let Some(status) = status else {
        test.kill().unwrap();
        test.wait().unwrap();
        return Err(format!("{} does not end", defect.test));
    };
    let log = std::fs::read_to_string(log).unwrap();
    match status.code() {
        Some(0) => Err(format!("{} passes, or does not exist", defect.test)),
        Some(INVALID_DEFECT) => Err(log),
        _ => Ok(log),
    }
}

/// Returns the source of the first statement that has panicked, and then its message, as one line. The source
/// tells assertions without a message apart.
fn first_failure(log: &str) -> Option<String> {
    let (place, rest) = log.split_once("panicked at ")?.1.split_once('\n')?;
    let mut place = place.split(':');
    let (file, line) = (place.next()?, place.next()?.parse::<usize>().ok()?);
    let source = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(file)).ok()?;
    let source = source.split_inclusive('\n').skip(line - 1).collect::<String>();
    let statement = source.split(";\n").next()?.split("\n\n").next()?;
    let message = rest.split("\nnote: ").next()?;
    let words = statement.split_whitespace().chain(message.split_whitespace());
    Some(words.collect::<Vec<_>>().join(" "))
}

fn check(expected: &str, log: &str) -> Result<(), String> {
    let failure = first_failure(log).ok_or_else(|| format!("no assertion has failed: {log}"))?;
    let rest = expected
        .split(" .. ")
        .try_fold(failure.as_str(), |rest, part| Some(rest.split_once(part)?.1));
    match rest {
        Some(_) => Ok(()),
        None => Err(format!("expected `{expected}`, but the test fails at: {failure}")),
    }
}

#[test]
fn only_the_expected_failure_counts() {
    let (file, line) = (file!(), line!() + 2);
    let log = format!("thread 't' panicked at {file}:{line}:5:\nleft: 1\n right: 2\nnote: 3");
    assert_eq!(check("left: 1 right: 2", &log), Ok(()));
    assert_eq!(check("assert_eq!(check( .. right: 2", &log), Ok(()));
    for other in ["left: 2", "right: 2 .. assert_eq", "note: 3"] {
        assert!(check(other, &log).is_err(), "{other}");
    }
    assert!(check("left", "left without a panic").is_err());
}

#[test]
fn every_defect_is_caught_by_its_test() {
    let chosen = std::env::var("FENCEGATE_DEFECT").unwrap_or_default();
    let defects = leases::DEFECTS.iter().chain(tables::DEFECTS);
    let defects = defects.filter(|defect| defect.name.contains(&chosen));
    let (waiting, missed, folder) = (
        Mutex::new(defects.collect::<VecDeque<_>>()),
        Mutex::new(Vec::new()),
        folder("defects"),
    );
    assert!(!waiting.lock().unwrap().is_empty(), "there is no such defect");
    std::thread::scope(|threads| {
        for _ in 0..3 {
            threads.spawn(|| {
                loop {
                    let Some(defect) = waiting.lock().unwrap().pop_front() else {
                        return;
                    };
                    if let Err(error) = run(defect, folder.path()).and_then(|log| check(defect.failure, &log))
                    {
                        missed.lock().unwrap().push(format!("{}: {error}", defect.name));
                    }
                }
            });
        }
    });
    let missed = missed.into_inner().unwrap();
    assert!(missed.is_empty(), "\n{}", missed.join("\n"));
}
