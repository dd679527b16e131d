//! README.md: its commands in the shell, and its Python code.

use testkit::{Backend, ports::Port};

use crate::terminal::Terminal;

/// The SQLAlchemy application that the Python code assumes.
const PYTHON_APPLICATION: &str = "
import os, fencegate, sqlalchemy, sqlalchemy.orm

engine = sqlalchemy.create_engine(os.environ['DATABASE_URL'].replace('postgres:', 'postgresql:', 1))
Session = sqlalchemy.orm.sessionmaker(engine)

class Invoice(sqlalchemy.orm.declarative_base()):
    __table__ = sqlalchemy.Table('invoice', sqlalchemy.MetaData(), autoload_with=engine)
";

/// Returns the block in this language that contains `part`.
fn block(language: &str, part: &str) -> &'static str {
    let page = include_str!("../../../../../README.md");
    let blocks = page
        .split(&format!("```{language}\n"))
        .skip(1)
        .collect::<Vec<_>>();
    let mut blocks = blocks.into_iter().filter_map(|rest| rest.split("```").next());
    let found = blocks.find(|block| block.contains(part));
    found.unwrap_or_else(|| panic!("no {language} block has {part}"))
}

#[tokio::test]
async fn late_write_over_http_is_refused() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    for statement in block("sh", "create table").split('\'').skip(1).step_by(2) {
        session.must(statement).await;
    }
    let table = block("sh", "fencegate serve").split_whitespace().last().unwrap();
    let terminal = Terminal::with_gateway_on(&backend.url, &["--table", table]).await;
    let gateway = terminal.variable("FENCEGATE_GATEWAY");
    super::run(
        include_str!("../../../../../README.md"),
        &terminal,
        "http://127.0.0.1:7411",
        gateway,
    );
    assert_eq!(session.text("select paid from invoice").await, "t");
}

#[tokio::test]
async fn example_over_http_says_that_etcd_is_down() {
    let unused_port = Port::reserve();
    let locks = format!("etcd://127.0.0.1:{}", unused_port.number());
    let terminal = Terminal::with_gateway(&["--locks", &locks]).await;
    let examples = super::examples(include_str!("../../../../../README.md"));
    let first_lease = examples
        .iter()
        .position(|example| example.command.contains("/lease"))
        .unwrap();
    let commands: Vec<_> = examples[..=first_lease]
        .iter()
        .map(|example| &*example.command)
        .collect();
    let script = commands
        .join("\n")
        .replace("http://127.0.0.1:7411", terminal.variable("FENCEGATE_GATEWAY"));
    let output = terminal.run(&format!("exec 2>&1\n{script}"));
    assert!(output.contains("The lock service is unavailable"), "{output}");
}

#[tokio::test]
async fn python_example_writes_with_its_token() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    // A protected table refuses the write if the example does not guard it.
    let create = "create table invoice (id int primary key, paid bool); insert into invoice values (7);
        select fencegate.protect('invoice', fence => 'billing')";
    session.must(create).await;
    let mut terminal = Terminal::new();
    terminal.set("DATABASE_URL", &backend.url);
    terminal.set("PYTHONPATH", super::PYTHON_CLIENT);
    let program = [PYTHON_APPLICATION, block("python", "fencegate.Client")].concat();
    std::fs::write(terminal.file("bill.py"), program).unwrap();
    terminal.run(&format!("{} -B bill.py", super::PYTHON));
    assert_eq!(session.text("select paid from invoice").await, "t");
}
