//! Which writes of a table are *plain*: the catalog proves that they run no code of the user's.

use serde::Deserialize;

use super::{Column, TableDefinition};
use crate::model::{Resolution, RowChange};

/// An element of `plain_commands` in `sql/rows/table_code.sql`.
#[derive(Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Command {
    Insert,
    Update,
    /// An update that may change a column to which a foreign key refers.
    KeyUpdate,
    Delete,
}

impl TableDefinition {
    pub(in crate::rows) fn is_plain_write(&self, change: &RowChange) -> bool {
        let update = || {
            if self.may_change_referenced_column(change) {
                Command::KeyUpdate
            } else {
                Command::Update
            }
        };
        self.has_plain_writes
            || match change {
                RowChange::Insert(_) => self.is_plain(Command::Insert),
                RowChange::Put(..) => self.is_plain(Command::Insert) && self.is_plain(update()),
                RowChange::Patch(..) => self.is_plain(update()),
                RowChange::Delete(_) => self.is_plain(Command::Delete),
            }
    }

    /// Both resolutions may use `on conflict do update`, and an upsert may set any column.
    pub(in crate::rows) fn is_plain_bulk_write(&self, resolution: Option<Resolution>) -> bool {
        self.is_plain(Command::Insert) && (resolution.is_none() || self.is_plain(Command::KeyUpdate))
    }

    /// Returns whether an update may change a column to which a foreign key refers.
    pub(in crate::rows) fn may_change_referenced_column(&self, change: &RowChange) -> bool {
        let may_change = |name: &str, column: &Column| match change {
            RowChange::Insert(_) | RowChange::Delete(_) => false,
            _ if column.is_generated || column.is_stamped => true,
            // The gateway never assigns to these.
            _ if self.is_in_key(name) || self.fence_column() == Some(name) => false,
            RowChange::Put(..) => true,
            RowChange::Patch(..) => change.members().get(name).is_some(),
        };
        let mut columns = self.columns.iter();
        columns.any(|(name, column)| column.is_referenced && may_change(name, column))
    }

    fn is_plain(&self, command: Command) -> bool {
        self.plain_commands.contains(&command)
    }
}
