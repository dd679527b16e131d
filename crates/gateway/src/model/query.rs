//! Lists of rows: filters, columns and pages.
use fencegate::client::RowKey;

/// A request for one page of a fence's rows.
#[derive(Debug, Clone)]
pub struct RowQuery {
    /// The filters, all of which a row must match.
    pub filters: Vec<Filter>,
    /// The columns to return; `None` for all.
    pub columns: Option<Vec<String>>,
    /// The columns that sort the rows. The key sorts those that are equal in all of them.
    pub order: Vec<SortColumn>,
    /// The [`RowPage::next`] of the previous page.
    pub after: Option<RowKey>,
    /// The maximum number of rows on a page.
    pub limit: u32,
}

/// A column by which a list is sorted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SortColumn {
    /// Its name.
    pub name: String,
    /// Whether the highest value comes first.
    pub is_descending: bool,
    /// Whether nulls come before the other values.
    pub has_nulls_first: bool,
}

/// A condition on one column.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Filter {
    /// The name of the column.
    pub column: String,
    /// The condition.
    pub predicate: Predicate,
}

/// What a filter demands of its column. Values are texts, as in a path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Predicate {
    /// A comparison with a value, by an SQL operator such as `<=`.
    Compare(&'static str, String),
    /// The column equals one of these values.
    In(Vec<String>),
    /// The words after SQL's `is`, such as `not null`.
    Is(&'static str),
}

impl Predicate {
    /// Returns the values with which the column is compared.
    pub fn values(&self) -> &[String] {
        match self {
            Self::Compare(_, value) => std::slice::from_ref(value),
            Self::In(values) => values,
            Self::Is(_) => &[],
        }
    }

    /// Like [`Predicate::values`], to change them.
    pub fn values_mut(&mut self) -> &mut [String] {
        match self {
            Self::Compare(_, value) => std::slice::from_mut(value),
            Self::In(values) => values,
            Self::Is(_) => &mut [],
        }
    }
}

/// One page of a list.
pub struct RowPage {
    /// A JSON array of objects.
    pub json: String,
    /// The position of the last row, if more rows follow. In a list without an order, that is its key.
    pub next: Option<RowKey>,
}
