//! The pages about Rust show the code that `tests/run/rust-libraries` runs. Their other code is in doctests.

use std::fs;

#[test]
fn pages_show_the_recipes_that_are_run() {
    let read = |file: &str| fs::read_to_string(format!("{}/{file}", env!("CARGO_MANIFEST_DIR"))).unwrap();
    let pages = read("docs/rust.md") + &read("docs/rust-libraries.md");
    for library in ["sqlx", "deadpool", "diesel", "sea_orm", "sqlx_08"] {
        let file = format!("examples/database_libraries/src/with_{library}.rs");
        // The example has a table of its own, so that it cannot change the reader's.
        let recipe = read(&file).replace("example_payable", "invoice");
        assert!(
            pages.contains(&recipe),
            "copy {file} into its page, with the table `invoice`"
        );
    }
}
