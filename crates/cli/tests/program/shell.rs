//! An interactive shell, with a keyboard and a screen.

use std::{
    io::Write,
    process::{Child, ChildStdin, Stdio},
};

use testkit::{eventually, eventually::CONDITION_TIMEOUT};

use crate::terminal::Terminal;

pub const CTRL_C: &str = "\x03";
pub const CTRL_Z: &str = "\x1a";

/// Bash on a pseudo-terminal, which `script` opens.
pub struct Shell {
    pub terminal: Terminal,
    script: Child,
    keyboard: ChildStdin,
}

impl Shell {
    pub fn start() -> Self {
        Self::start_in(Terminal::with_sqlite())
    }

    pub fn start_in(terminal: Terminal) -> Self {
        let mut script = terminal
            .command("exec script -qfec 'bash --norc --noprofile --noediting -i' screen")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let keyboard = script.stdin.take().unwrap();
        Self {
            terminal,
            script,
            keyboard,
        }
    }

    pub fn press(&mut self, keys: &str) {
        self.keyboard.write_all(keys.as_bytes()).unwrap();
    }

    /// Types a command.
    pub fn enter(&mut self, command: &str) {
        self.press(&format!("{command}\n"));
    }

    pub fn screen(&self) -> String {
        let text = std::fs::read(self.terminal.file("screen")).unwrap_or_default();
        String::from_utf8_lossy(&text).replace('\r', "")
    }

    /// Waits for a text that no typed command contains.
    #[track_caller]
    pub fn shows(&self, text: &str) -> impl Future<Output = ()> {
        eventually(CONDITION_TIMEOUT, async move || self.screen().contains(text))
    }

    pub fn lines(&self, file: &str) -> usize {
        let text = std::fs::read_to_string(self.terminal.file(file));
        text.unwrap_or_default().lines().count()
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.screen());
        }
        let _ = self.script.kill();
        let _ = self.script.wait();
    }
}
