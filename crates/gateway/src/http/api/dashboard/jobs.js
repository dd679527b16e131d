// Has each job run? The database decides the state of each job, and their order.

const JOB_BADGES = { overdue: 'bad', failed: 'bad', running: 'plain', succeeded: 'good' };

function lastRunText({ last_outcome: outcome, last_run_at: beganAt, exit_code: exitCode, label }) {
  const run = label ? `The run of “${holderText(label)}”` : 'The last run';
  switch (outcome) {
    case 'held': return `${run} has lasted ${since(beganAt)}.`;
    case 'failed': return `${run} ${failureText(exitCode)}.`;
    case 'expired': return `${run} stopped renewing its lease.`;
    case 'forced': return `${run} was ended by force.`;
    default: return '';
  }
}

function overdueText({ last_outcome: outcome, last_run_at: beganAt, longest_gap_ms: gap }) {
  const usual = `Runs are usually at most ${duration(gap)} apart.`;
  if (outcome === 'held') return 'It keeps later runs out. ' + usual;
  return `No run has started for ${since(beganAt)}. ${usual} Its scheduler may have stopped.`;
}

function jobRow(job) {
  const isOverdue = job.state === 'overdue';
  const success = job.last_success_at ? `Last success ${since(job.last_success_at)} ago` : 'No success';
  return fenceRow(job.fence, badge(JOB_BADGES[job.state], job.state),
    [success, detail(lastRunText(job), isOverdue && ' ' + overdueText(job))],
    job.times.length > 0 && timesStrip(job.times, isOverdue ? 'compact' : 'compact punctual'));
}

function jobsSection({ jobs, job_count: total, jobs_by_state: counts = {} }) {
  if (!jobs) {
    const text = 'The list of jobs needs Postgres, after “fencegate migrate”. A fence’s page shows its runs.';
    return view.list === 'jobs' && section('Jobs', note(text));
  }
  const amount = (state) => counts[state] && [', ', bad(`${counts[state].toLocaleString('en')} ${state}`)];
  return listSection({
    list: 'jobs', title: 'Jobs', rows: jobs.map(jobRow), hasMore: jobs.length < total,
    summary: [counted(total, 'job'), amount('overdue'), amount('failed')],
    legend: jobs.some((job) => job.times.length) && '✓ succeeded · ✕ failed · ? no run',
  });
}
