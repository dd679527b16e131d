//! The page about Rust shows the code that `tests/run/rust-libraries` runs. Its other code is in doctests.

use std::fs;

#[test]
fn page_shows_the_recipes_that_are_run() {
    let read = |file: &str| fs::read_to_string(format!("{}/{file}", env!("CARGO_WORKSPACE_DIR"))).unwrap();
    let page = read("docs/clients/rust.md");
    for library in ["sqlx", "deadpool", "diesel", "sea_orm", "sqlx_08"] {
        let file = format!("examples/database_libraries/src/with_{library}.rs");
        // The example has a table of its own, so that it cannot change the reader's.
        let recipe = read(&file).replace("example_payable", "invoice");
        assert!(
            page.contains(&recipe),
            "copy {file} into docs/clients/rust.md, with the table `invoice`"
        );
    }
}
