//! Clients that waste resources: they cost little memory, and others are served meanwhile.

mod connection_limit;
mod memory;
mod slow_readers;

use std::{
    process::Command,
    time::{Duration, Instant},
};

use rustix::process::{Resource, getrlimit, setrlimit};
use testkit::{
    Process, eventually,
    eventually::CONDITION_TIMEOUT,
    gateway::{HttpClient, HttpResponse, Program, record},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

const BYTES_PER_MIB: usize = 1 << 20;

/// Allows this process to have the other end of every connection.
fn raise_file_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit).unwrap();
}

/// A gateway in a separate process, and the holder of the fence `a`.
struct LoadedGateway {
    _program: Program,
    process: Process,
    client: HttpClient,
    token: String,
}

impl LoadedGateway {
    async fn new(settings: &[(&str, &str)]) -> Self {
        let program = Program::new();
        let command = program.command(&["serve", "--listen", "127.0.0.1:0"]);
        Self::start(program, command, settings).await
    }

    /// Starts a gateway that may open this number of files.
    async fn with_file_limit(files: usize) -> Self {
        let program = Program::new();
        let serve = format!("ulimit -n {files} && exec \"$0\" serve --listen 127.0.0.1:0");
        let mut command = Command::new("/bin/sh");
        command
            .current_dir(program.folder.path())
            .env_clear()
            .env("HOME", program.folder.path());
        command.args(["-c", &serve, env!("CARGO_BIN_EXE_fencegate")]);
        Self::start(program, command, &[]).await
    }

    async fn start(program: Program, mut command: Command, settings: &[(&str, &str)]) -> Self {
        raise_file_limit();
        command.envs(settings.iter().copied());
        let (process, client) = program.serve(command).await;
        let token = client.acquire("a").await;
        Self {
            _program: program,
            process,
            client,
            token,
        }
    }

    async fn connect(&self) -> TcpStream {
        self.client.connect().await
    }

    /// Sends bytes on a connection of their own, and reads nothing.
    async fn send(&self, bytes: &[u8]) -> TcpStream {
        let mut stream = self.connect().await;
        // The gateway may close it in the middle.
        let _ = stream.write_all(bytes).await;
        stream
    }

    async fn connect_many(&self, count: usize) -> Vec<TcpStream> {
        let mut streams = Vec::new();
        for _ in 0..count {
            streams.push(self.connect().await);
        }
        streams
    }

    /// Sends a request on a new connection, until there is a response.
    async fn get(&self, path: &str) -> HttpResponse {
        let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
        let mut response = Vec::new();
        eventually(CONDITION_TIMEOUT, async || {
            response.clear();
            let mut stream = self.send(request.as_bytes()).await;
            let _ = stream.read_to_end(&mut response).await;
            !response.is_empty()
        })
        .await;
        HttpResponse::parse(&response)
    }

    async fn put_large(&self) -> HttpResponse {
        self.client
            .put("a", "large", &self.token, vec![b'x'; BYTES_PER_MIB])
            .await
    }

    /// Returns the head of a fenced write, up to these headers.
    fn put_head(&self, headers: &str) -> String {
        let path = record("a", "k");
        format!(
            "PUT {path} HTTP/1.1\r\nHost: localhost\r\nFencing-Token: {}\r\n{headers}",
            self.token
        )
    }

    /// Checks that a new client can write, acquire and release.
    async fn assert_serves(&self) {
        let started = Instant::now();
        let written = self.client.put("a", "other", &self.token, "v").await;
        assert!(matches!(written.status, 200 | 201), "{written:?}");
        let token = self.client.acquire("b").await;
        self.client.release("b", &token).await.expect(204);
        let duration = started.elapsed();
        assert!(duration < Duration::from_secs(10), "served after {duration:?}");
    }

    /// Returns the most memory that the gateway has used so far, in bytes.
    fn peak_memory(&self) -> usize {
        self.memory("VmHWM")
    }

    /// Returns a field of `/proc/<pid>/status`, in bytes.
    fn memory(&self, field: &str) -> usize {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.process.id())).unwrap();
        let value = status
            .lines()
            .find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
        value
            .expect(field)
            .trim_end_matches("kB")
            .trim()
            .parse::<usize>()
            .unwrap()
            * 1024
    }

    /// Returns the number of sockets that the gateway has open.
    fn sockets(&self) -> usize {
        let files = std::fs::read_dir(format!("/proc/{}/fd", self.process.id())).unwrap();
        let targets = files.filter_map(|file| std::fs::read_link(file.ok()?.path()).ok());
        targets
            .filter(|target| target.to_string_lossy().starts_with("socket:"))
            .count()
    }
}

#[tokio::test]
async fn malformed_and_oversized_requests_cost_little_memory() {
    let gateway = LoadedGateway::new(&[]).await;
    gateway.assert_serves().await;
    let before = gateway.peak_memory();
    let chunked = gateway.put_head("Transfer-Encoding: chunked\r\n\r\n");
    for head in [
        gateway.put_head("Content-Length: 1000000000\r\n\r\n"),
        chunked.clone(),
    ] {
        let mut stream = gateway.send(head.as_bytes()).await;
        let chunk = [b"100000\r\n".as_slice(), &vec![b'x'; BYTES_PER_MIB], b"\r\n"].concat();
        let mut sent = 0;
        while sent < 1000 && stream.write_all(&chunk).await.is_ok() {
            sent += 1;
        }
        assert!(sent < 100, "{sent} MiB were read");
    }
    for (path, depth) in [("/v1/fences/a/lease", 7_000), ("/v1/transactions", 15_000)] {
        let request = gateway.client.request("POST", path).body("[".repeat(depth));
        request.await.problem(400, "body-malformed");
    }
    for (malformed, status) in [
        (
            gateway.put_head(&"X-Header: x\r\n".repeat(10_000)),
            "HTTP/1.1 431",
        ),
        ("\u{0}\u{1}\r\n\r\n".repeat(1000), "HTTP/1.1 400"),
        (
            "GET / HTTP/1.1\r\nContent-Length: -1\r\n\r\n".into(),
            "HTTP/1.1 400",
        ),
        (chunked + "fffffffffffffffff\r\n", "HTTP/1.1 400"),
    ] {
        let mut stream = gateway.send(malformed.as_bytes()).await;
        let mut response = Vec::new();
        // The connection may be reset.
        let read = tokio::time::timeout(CONDITION_TIMEOUT, stream.read_to_end(&mut response)).await;
        let _ = read.expect("the connection is closed");
        let response = String::from_utf8_lossy(&response);
        assert!(
            response.is_empty() || response.starts_with(status),
            "{status}: {response}"
        );
    }
    gateway.assert_serves().await;
    let used = (gateway.peak_memory() - before) / BYTES_PER_MIB;
    assert!(used < 30, "{used} MiB");
}
