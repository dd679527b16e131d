//! Generated parts of the manual. Each stands between `<!-- NAME -->` and `<!-- end of NAME -->`.

use std::path::Path;

/// Asserts that a part of a page has the generated text. With `FENCEGATE_WRITE_DOCS`, writes it instead.
///
/// Tests run in parallel, so a single test must check all parts of a page.
#[track_caller]
pub fn assert_up_to_date(page: &str, name: &str, generated: &str) {
    let path = Path::new(env!("CARGO_WORKSPACE_DIR")).join(page);
    let text = std::fs::read_to_string(&path).unwrap();
    let begin = format!("<!-- {name} -->\n");
    let end = format!("<!-- end of {name} -->\n");
    let (before, rest) = text.split_once(&begin).expect(&begin);
    let (found, after) = rest.split_once(&end).expect(&end);
    if found == generated {
        return;
    }
    assert!(
        std::env::var_os("FENCEGATE_WRITE_DOCS").is_some(),
        "{page} is out of date. Run this test with FENCEGATE_WRITE_DOCS=1 to write these {name}:\n{generated}"
    );
    std::fs::write(&path, format!("{before}{begin}{generated}{end}{after}")).unwrap();
}
