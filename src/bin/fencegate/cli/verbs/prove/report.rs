//! The result of `prove`, as text and as JSON.

use std::ffi::OsString;

use serde_json::{Value, json};

use super::{
    late_writes::{CommittedRow, LostUpdate, TriggerOperation, find_lost_update},
    trial::{Progress, Trial, is_endless},
    verdict::ProofVerdict,
};

const MAX_SHOWN_ROWS: usize = 10;

const NO_KEY: &str = "a row without a primary key";

pub struct ProofReport<'a> {
    verdict: &'a ProofVerdict,
    trials: &'a [Trial],
    /// The late writes that have led to the verdict.
    late_writes: Vec<CommittedRow>,
    lost_update: Option<LostUpdate>,
}

impl<'a> ProofReport<'a> {
    pub fn new(verdict: &'a ProofVerdict, trials: &'a [Trial]) -> Self {
        let late_writes = match (verdict, trials.last()) {
            (ProofVerdict::LateWrite, Some(trial)) => trial.harmful_writes().cloned().collect(),
            (ProofVerdict::CheckFailed(_), Some(trial)) => trial.late_writes().cloned().collect(),
            _ => Vec::new(),
        };
        let lost_update = trials
            .last()
            .and_then(|trial| find_lost_update(&late_writes, &trial.during_pause.rows));
        Self {
            verdict,
            trials,
            late_writes,
            lost_update,
        }
    }

    pub fn json(&self) -> Value {
        let (verdict, doubt, failed_check) = match self.verdict {
            ProofVerdict::Passed => ("passed", None, None),
            ProofVerdict::Undecided(doubt) => ("undecided", Some(doubt), None),
            ProofVerdict::LateWrite => ("unsafe", None, None),
            ProofVerdict::CheckFailed(rows) => ("unsafe", None, Some(rows)),
        };
        let writes: Vec<_> = self.trials.iter().map(|trial| trial.write.to_string()).collect();
        json!({
            "verdict": verdict,
            "late_writes": self.late_writes,
            "lost_update": self.lost_update,
            "failed_check": failed_check,
            "stopped_before": writes,
            "doubt": doubt,
        })
    }

    pub fn text(&self, command: &[OsString]) -> String {
        let mut paragraphs = vec![match self.verdict {
            ProofVerdict::Passed => format!("No update was lost. {}", self.describe_trials()),
            ProofVerdict::Undecided(doubt) => format!("UNDECIDED: {doubt}\n\n{}", self.describe_trials()),
            ProofVerdict::CheckFailed(rows) => {
                format!(
                    "CHECK FAILED. It returns:\n  {}\n\n{}",
                    rows.join("\n  "),
                    self.describe_trials()
                )
            }
            ProofVerdict::LateWrite => match &self.lost_update {
                Some(lost_update) => describe_loss(lost_update),
                None => "LATE WRITE: a copy has committed after another one had taken over.\n\
                         If your copies may overlap like this, give your invariant with --check."
                    .into(),
            },
        }];
        if let (Some(trial), Some(late)) = (self.trials.last(), self.late_writes.first()) {
            paragraphs.push(format!(
                "While copy 1 was stopped for {:.1} s, copy 2 committed:\n{}\nThen copy 1 committed:\n{}",
                trial.pause.as_secs_f32(),
                describe_rows(&trial.during_pause.rows),
                describe_rows(&self.late_writes)
            ));
            paragraphs.push(describe_remedy(&late.table, command));
        }
        paragraphs.join("\n\n")
    }

    fn describe_trials(&self) -> String {
        let mut lines = vec![format!("Trials: {}", self.trials.len())];
        for trial in self.trials {
            let observed = match trial.progress {
                Progress::TookOver if trial.late_writes().next().is_some() => {
                    "took over, and this write committed late"
                }
                Progress::TookOver => "took over, and no late write committed",
                Progress::Blocked(_) => "waited in Postgres",
                Progress::Failed(_) | Progress::None => "did not take over",
            };
            lines.push(format!("  stopped before {}\n    copy 2 {observed}", trial.write));
        }
        if matches!(self.verdict, ProofVerdict::Passed) && is_endless(self.trials) {
            lines.push(
                "The command did not exit. Only the writes that it made within --pause were tested.".into(),
            );
        }
        lines.join("\n")
    }
}

fn describe_loss(LostUpdate { table, row, columns }: &LostUpdate) -> String {
    let [before, second, first] = [0, 1, 2]
        .map(|version| describe_values(columns.iter().map(|(name, values)| (name, &values[version]))));
    let row = row.as_deref().unwrap_or(NO_KEY);
    format!(
        "\
LOST UPDATE in {table}, {row}

  1. The row has {before}. Copy 1 is stopped before it writes.
  2. Copy 2 commits {second}.
  3. Copy 1 continues, and commits {first}.

Copy 1 has replaced what copy 2 committed, without having seen it. If both wrote the same,
one change is missing, or the same work was done twice."
    )
}

fn describe_rows(rows: &[CommittedRow]) -> String {
    let mut lines: Vec<_> = rows.iter().take(MAX_SHOWN_ROWS).map(describe_row).collect();
    if rows.len() > MAX_SHOWN_ROWS {
        lines.push(format!("  and {} more", rows.len() - MAX_SHOWN_ROWS));
    }
    lines.join("\n")
}

fn describe_row(change: &CommittedRow) -> String {
    let table = &change.table;
    let row = change.row.as_deref().unwrap_or(NO_KEY);
    let values = describe_values(change.columns.iter().map(|(name, [_, new])| (name, new)));
    match change.operation {
        TriggerOperation::Insert => format!("  insert into {table}: {values}"),
        TriggerOperation::Update if values.is_empty() => format!("  update of {table}, {row}"),
        TriggerOperation::Update => format!("  update of {table}, {row}: {values}"),
        TriggerOperation::Delete => format!("  delete from {table}, {row}"),
    }
}

fn describe_values<'a>(values: impl Iterator<Item = (&'a String, &'a Option<String>)>) -> String {
    let values = values.map(|(name, value)| format!("{name} = {}", value.as_deref().unwrap_or("null")));
    values
        .collect::<Vec<_>>()
        .join(", ")
        .replace(char::is_control, " ")
}

fn describe_remedy(table: &str, command: &[OsString]) -> String {
    let fence = quote(&table.rsplit('.').next().unwrap_or(table).replace('"', ""));
    let command: Vec<_> = command
        .iter()
        .map(|word| quote(&word.to_string_lossy()))
        .collect();
    format!(
        "\
Postgres can refuse the late write, whatever happens to the lock:
  fencegate migrate
  fencegate protect {} --fence {fence}
  fencegate run {fence} -- {}",
        quote(table),
        command.join(" ")
    )
}

/// Quotes a word for a shell, if it has to be quoted.
fn quote(word: &str) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "-_./=:@%+,".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}
