//! docs/guide/tutorial.md, typed into two terminals. The client comes from this repository, in place of
//! `pip`.

use regex::Regex;
use testkit::{Postgres, Session, eventually, eventually::CONDITION_TIMEOUT};

use super::{PYTHON, PYTHON_CLIENT};
use crate::shell::{CTRL_Z, Shell};

const TUTORIAL_PAGE: &str = include_str!("../../../../../docs/guide/tutorial.md");
const PROMPT: &str = "ready>";

/// A terminal, and how far the reader has read its screen.
struct Reader {
    shell: Shell,
    read: usize,
    /// How many commands were typed since the prompt was set.
    commands: usize,
}

impl Reader {
    /// Opens a terminal in a folder with the programs of the page.
    fn open(database: &str) -> Self {
        let mut shell = Shell::start();
        let programs = Regex::new(r"(?s)Save this as `([\w.]+)`.*?```python\n(.*?)```").unwrap();
        for (_, [name, text]) in programs.captures_iter(TUTORIAL_PAGE).map(|found| found.extract()) {
            std::fs::write(shell.terminal.file(name), text).unwrap();
        }
        shell.enter(&format!(
            "alias python='{PYTHON} -B'; export PYTHONPATH={PYTHON_CLIENT} DATABASE_URL={database} \
                PAGER=cat PYTHON_COLORS=0; PS1=ready'>'"
        ));
        Self {
            shell,
            read: 0,
            commands: 0,
        }
    }

    /// Waits for the prompt, and types a command.
    async fn run(&mut self, command: &str) {
        let prompts = || self.shell.screen().matches(PROMPT).count();
        eventually(CONDITION_TIMEOUT, async || prompts() > self.commands).await;
        self.commands += 1;
        self.shell.enter(command);
        self.see(command).await;
    }

    /// Waits for a text after all that was seen before.
    async fn see(&mut self, text: &str) {
        let find = || self.shell.screen()[self.read..].find(text);
        eventually(CONDITION_TIMEOUT, async || find().is_some()).await;
        self.read += find().unwrap() + text.len();
    }
}

#[tokio::test]
async fn each_step_shows_what_the_page_says() {
    let postgres = Postgres::start().await;
    let mut readers = [(); 2].map(|()| Reader::open(&postgres.url()));
    let blocks: Vec<_> = TUTORIAL_PAGE.split("```console\n# terminal ").skip(1).collect();
    assert_eq!(blocks.len(), TUTORIAL_PAGE.matches("```console").count());
    for block in blocks {
        let mut lines = block.lines().take_while(|line| *line != "```");
        let reader = &mut readers[lines.next().unwrap().parse::<usize>().unwrap() - 1];
        for line in lines {
            println!("{line}");
            match (line, line.strip_prefix("$ ")) {
                (_, Some(command)) => reader.run(command).await,
                ("# press Enter", _) => reader.shell.press("\n"),
                ("# press Ctrl-Z", _) => reader.shell.press(CTRL_Z),
                (output, _) => reader.see(output).await,
            }
        }
    }
    let mut session = Session::open(&postgres.url()).await;
    assert_eq!(session.text("select balance from account").await, "170");
}
