//! Files that are larger than their limit: a huge one, and one without an end.

use testkit::certificates::write_certificates;

use crate::terminal::Terminal;

/// Command lines that read the file `$F`.
const SMALL_FILE_READERS: [&str; 17] = [
    "status --config $F",
    "status --store file:$F",
    "status --store sqlite:a.db --locks file:$F",
    "check a --token-file $F",
    "check a --token-file - < $F",
    "status --gateway https://127.0.0.1:1 --api-key-file $F",
    "status --gateway https://127.0.0.1:1 --ca $F",
    "status --gateway https://127.0.0.1:1 --client-cert $F --client-key server.key",
    "status --gateway https://127.0.0.1:1 --client-cert server.pem --client-key $F",
    "config check --clients $F",
    "config check --jwt-algorithm HS256 --jwt-audiences a --jwt-issuers a --jwt-keys $F",
    "config check --tls-certificate $F --tls-key server.key",
    "config check --tls-certificate server.pem --tls-key $F",
    "config check --tls-certificate server.pem --tls-key server.key --tls-client-ca $F",
    "config check --store sqlite:a.db --locks etcds://127.0.0.1:1?ca=$F",
    "config check --store postgres://127.0.0.1:1/a?sslrootcert=$F",
    "config check --store \"postgres://127.0.0.1:1/a?sslcert=server.pem&sslkey=$F\"",
];

/// Runs the program with 768 MiB of memory, and returns all that it prints.
fn refusal(terminal: &Terminal, file: &str, arguments: &str) -> String {
    let limit = "ulimit -d 786432; export TOKIO_WORKER_THREADS=2";
    terminal.run(&format!("{limit}; F={file}; ! fencegate {arguments} 2>&1"))
}

#[test]
fn settings_keys_and_certificates_are_refused_past_their_limit() {
    let terminal = Terminal::new();
    write_certificates(&terminal.file("."));
    terminal.run("truncate -s 4G huge");
    for file in ["huge", "/dev/zero"] {
        for arguments in SMALL_FILE_READERS {
            let error = refusal(&terminal, file, arguments);
            assert!(error.contains("limit of 16 MiB"), "{arguments}: {error}");
            assert!(
                error.contains(file) || error.contains("standard input"),
                "{arguments}: {error}"
            );
        }
    }
    terminal.run("chmod 600 huge; ln -s huge .pgpass");
    let error = refusal(&terminal, "", "config check --store postgres://127.0.0.1:1/a");
    assert!(
        error.contains(".pgpass: it is larger than the limit of 16 MiB"),
        "{error}"
    );
}

#[test]
fn file_is_read_up_to_its_last_allowed_byte() {
    let terminal = Terminal::with_sqlite();
    let mut token = terminal.acquire("a");
    token.insert_str(0, &" ".repeat((16 << 20) - token.len()));
    std::fs::write(terminal.file("token"), token).unwrap();
    terminal.run("fencegate check a --token-file token && cat token | fencegate check a --token-file -");
    let error = terminal.fail(1, "(cat token; echo) | fencegate check a --token-file -");
    assert!(error.contains("limit of 16 MiB"), "{error}");
}

#[test]
fn value_is_refused_past_its_limit() {
    let mut terminal = Terminal::with_sqlite();
    terminal.set("FENCING_TOKEN", &terminal.acquire("a"));
    terminal.run("truncate -s 4G huge");
    for (file, arguments) in [
        ("huge", "--file $F"),
        ("huge", "--patch < $F"),
        ("/dev/zero", "< $F"),
    ] {
        let error = refusal(&terminal, file, &format!("write a k {arguments}"));
        assert!(error.contains("limit of 512 MiB"), "{arguments}: {error}");
    }
    terminal.fail(66, "fencegate read a k");
    // The limit of other files is not that of values.
    terminal.run("head -c 17825792 /dev/zero | fencegate write a k");
}
