//! The result of `prove`, as text and as JSON.

use std::collections::BTreeMap;

use serde::Serialize;

use super::{
    advice::{Invocation, suggest_check, suggest_protection},
    committed_row::{CommittedRow, TriggerOperation},
    database::Blocker,
    late_writes::{LostUpdate, find_lost_update},
    trial::{Progress, Trial, is_endless},
    verdict::{ProofVerdict, doubt_about_timing},
};

/// The limit applies to each table and operation, so that a bulk write hides no other write.
const MAX_SHOWN_ROWS: usize = 10;

const NO_KEY: &str = "a row without a primary key";

pub struct ProofReport<'a> {
    verdict: &'a ProofVerdict,
    trials: &'a [Trial],
    has_check: bool,
    /// The late writes that have led to an unsafe verdict.
    suspects: Vec<&'a CommittedRow>,
    lost_update: Option<LostUpdate>,
}

#[derive(Serialize)]
pub struct ProofJson<'a> {
    verdict: &'static str,
    late_writes: Vec<&'a CommittedRow>,
    lost_update: Option<&'a LostUpdate>,
    failed_check: Option<&'a [String]>,
    stopped_before: Vec<String>,
    doubt: Option<String>,
}

impl<'a> ProofReport<'a> {
    pub fn new(verdict: &'a ProofVerdict, trials: &'a [Trial], has_check: bool) -> Self {
        let suspects: Vec<_> = match (verdict, trials.last()) {
            (ProofVerdict::LateWrite, Some(trial)) => trial.harmful_writes().collect(),
            (ProofVerdict::CheckFailed(_), Some(trial)) => trial.late_writes().collect(),
            _ => Vec::new(),
        };
        let lost_update = trials
            .last()
            .and_then(|trial| find_lost_update(suspects.iter().copied(), &trial.during_pause.rows));
        Self {
            verdict,
            trials,
            has_check,
            suspects,
            lost_update,
        }
    }

    pub fn json(&self) -> ProofJson<'_> {
        let (verdict, doubt, failed_check) = match self.verdict {
            ProofVerdict::Passed => ("passed", None, None),
            ProofVerdict::Undecided(doubt) => ("undecided", Some(doubt.clone()), None),
            ProofVerdict::Duplicates(rows) => ("undecided", Some(describe_duplicates(rows)), None),
            ProofVerdict::LateWrite => ("unsafe", None, None),
            ProofVerdict::CheckFailed(rows) => ("unsafe", None, Some(rows.as_slice())),
        };
        ProofJson {
            verdict,
            late_writes: self.late_writes().collect(),
            lost_update: self.lost_update.as_ref(),
            failed_check,
            stopped_before: self.trials.iter().map(|trial| trial.write.to_string()).collect(),
            doubt,
        }
    }

    pub fn text(&self, invocation: &Invocation) -> String {
        let mut paragraphs = vec![self.describe_verdict()];
        if !matches!(self.verdict, ProofVerdict::LateWrite) {
            paragraphs.push(self.describe_trials());
        }
        for (index, trial) in self.trials.iter().enumerate() {
            if trial.late_writes().next().is_some() {
                let commits = self.describe_commits(trial);
                paragraphs.push(if self.trials.len() > 1 {
                    format!("Trial {}. {commits}", index + 1)
                } else {
                    commits
                });
            }
        }
        paragraphs.extend(self.row_to_check().map(suggest_check));
        paragraphs.extend(suggest_protection(&self.suspects, invocation));
        paragraphs.join("\n\n")
    }

    fn late_writes(&self) -> impl Iterator<Item = &CommittedRow> {
        self.trials.iter().flat_map(Trial::late_writes)
    }

    /// Returns a row for the example of `--check`, unless that option would tell the user nothing new.
    fn row_to_check(&self) -> Option<&CommittedRow> {
        if let ProofVerdict::Duplicates(rows) = self.verdict {
            return rows.first();
        }
        let lacks_evidence = matches!(self.verdict, ProofVerdict::Undecided(_))
            && self.late_writes().next().is_none()
            && self.trials.iter().find_map(doubt_about_timing).is_none();
        if self.has_check || lacks_evidence {
            return None;
        }
        let all = self
            .trials
            .iter()
            .flat_map(|trial| trial.during_pause.rows.iter().chain(&trial.after_pause.rows));
        self.suspects
            .iter()
            .copied()
            .chain(self.late_writes())
            .chain(all)
            .find(|row| row.has_columns())
            .or_else(|| self.late_writes().next())
    }

    fn describe_verdict(&self) -> String {
        match self.verdict {
            ProofVerdict::Passed if self.has_check => "PASSED: your check held after each trial.".into(),
            ProofVerdict::Passed if self.late_writes().next().is_some() => {
                "PASSED, BUT NOT CONFIRMED: a copy has committed after another one had taken over.\n\
                 Its writes count as harmless, but the same work may have been done twice."
                    .into()
            }
            ProofVerdict::Passed => "PASSED: no late write has committed.".into(),
            ProofVerdict::Undecided(doubt) => format!("UNDECIDED: {doubt}"),
            ProofVerdict::Duplicates(rows) => format!("UNDECIDED: {}", describe_duplicates(rows)),
            ProofVerdict::CheckFailed(rows) => format!("CHECK FAILED. It returns:\n  {}", rows.join("\n  ")),
            ProofVerdict::LateWrite => match &self.lost_update {
                Some(lost_update) => describe_loss(lost_update),
                None => "LATE WRITE: a copy has committed after another one had taken over.\n\
                         That counts as unsafe, although your copies may be meant to overlap."
                    .into(),
            },
        }
    }

    fn describe_commits(&self, trial: &Trial) -> String {
        let describe_late_row = |row: &CommittedRow| match row.why_harmless(trial.initial_scans) {
            Some(reason) if !self.has_check => {
                format!("{}\n    counts as harmless: {reason}", describe_row(row))
            }
            _ => describe_row(row),
        };
        let mut lines = vec![
            format!(
                "While copy 1 was stopped for {:.1} s, copy 2 committed:",
                trial.pause.as_secs_f32()
            ),
            describe_rows(trial.during_pause.rows.iter(), describe_row),
            "Then copy 1 committed:".into(),
            describe_rows(trial.late_writes(), describe_late_row),
        ];
        if trial.other_rows().next().is_some() {
            let writer = if trial.continued_alone {
                "copy 1"
            } else {
                "the copies"
            };
            lines.push(format!("In further transactions, {writer} committed:"));
            lines.push(describe_rows(trial.other_rows(), describe_row));
        }
        lines.join("\n")
    }

    fn describe_trials(&self) -> String {
        let mut lines = vec![format!("Trials: {}", self.trials.len())];
        for trial in self.trials {
            let observed = match trial.progress {
                Progress::TookOver if trial.late_writes().next().is_some() => {
                    "took over, and this write committed late"
                }
                Progress::TookOver => "took over, and no late write committed",
                Progress::Blocked(Blocker::TryLock) => "was kept out by an advisory lock",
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

fn describe_duplicates(rows: &[CommittedRow]) -> String {
    format!(
        "these rows were inserted twice, apart from generated ids and timestamps.\n\
         Both copies may have done the same work. The lock must last from the read to the last commit.\n{}",
        describe_rows(rows.iter(), describe_row)
    )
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

fn describe_rows<'a>(
    rows: impl Iterator<Item = &'a CommittedRow>,
    describe: impl Fn(&CommittedRow) -> String,
) -> String {
    let mut lines = Vec::new();
    let mut counts = BTreeMap::new();
    for row in rows {
        let count = counts
            .entry((&row.source.table, row.source.operation))
            .or_insert(0);
        *count += 1;
        if *count <= MAX_SHOWN_ROWS {
            lines.push(describe(row));
        }
    }
    for ((table, _), count) in counts {
        if count > MAX_SHOWN_ROWS {
            lines.push(format!("  and {} more in {table}", count - MAX_SHOWN_ROWS));
        }
    }
    lines.join("\n")
}

fn describe_row(change: &CommittedRow) -> String {
    let table = &change.source.table;
    let row = change.row.as_deref().unwrap_or(NO_KEY);
    let values = describe_values(change.columns().iter().map(|(name, [_, new])| (name, new)));
    match change.source.operation {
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
