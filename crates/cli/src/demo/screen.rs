//! Output of the demo.

use std::{
    io::{self, Write},
    time::Instant,
};

const GREEN_CODE: &str = "32";
const RED_CODE: &str = "1;31";
const FAINT_CODE: &str = "2";

pub struct Screen {
    has_colours: bool,
    started: Instant,
}

impl Screen {
    pub fn new(has_colours: bool) -> Self {
        Self {
            has_colours,
            started: Instant::now(),
        }
    }

    pub fn start_clock(&mut self) {
        self.started = Instant::now();
    }

    pub fn print(&self, text: &str) -> io::Result<()> {
        text.split('\n').try_for_each(|line| self.line(line, None))
    }

    /// Prints a step of a writer with its time.
    pub fn step(&self, writer: char, text: &str) -> io::Result<()> {
        let seconds = self.started.elapsed().as_secs_f32();
        let colour = text.contains("REFUSED").then_some(RED_CODE);
        self.line(&format!("{seconds:>6.2} s  {writer} {text}"), colour)
    }

    /// Prints a line that belongs to the last step, such as a header of its request.
    pub fn detail(&self, text: &str) -> io::Result<()> {
        let colour = if text.starts_with("< 412") {
            RED_CODE
        } else {
            FAINT_CODE
        };
        self.line(&format!("{:12}{text}", ""), Some(colour))
    }

    pub fn result(&self, text: &str, is_bad: bool) -> io::Result<()> {
        self.line("", None)?;
        self.line(text, Some(if is_bad { RED_CODE } else { GREEN_CODE }))
    }

    fn line(&self, text: &str, colour: Option<&'static str>) -> io::Result<()> {
        let mut stdout = io::stdout().lock();
        match colour.filter(|_| self.has_colours) {
            Some(colour) => writeln!(stdout, "\x1b[{colour}m{text}\x1b[0m")?,
            None => writeln!(stdout, "{text}")?,
        }
        stdout.flush()
    }
}
