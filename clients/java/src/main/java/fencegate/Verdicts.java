package fencegate;

/** Requests the verdict on a job's run, and notes it in the run's {@link Outcome}. */
final class Verdicts {
  private static final String END_RUN =
      """
      select verdict = 'succeeded', reason, detail
        from fencegate.end_run(?, ?, failed => ?, called_complete => ?, end_writers => ?)\
      """;
  private static final String HAS_SUCCEEDED = "select fencegate.has_succeeded(?, ?)";

  private final Pool pool;

  Verdicts(Pool pool) {
    this.pool = pool;
  }

  void endRun(Token token, Outcome outcome, boolean endsWriters) {
    Object[] row =
        pool.query(
            END_RUN,
            token.fence(),
            token.text(),
            outcome.hasFailed(),
            outcome.isCompleteCalled(),
            endsWriters);
    outcome.setVerdict(new Verdict((Boolean) row[0], (String) row[1], (String) row[2]));
  }

  /** After a plain release, reads what it or {@code complete} has stored for a scheduled time. */
  void readStored(Token token, Outcome outcome, boolean wasHeld) {
    boolean hasSucceeded =
        outcome.isScheduled()
            ? (Boolean) pool.query(HAS_SUCCEEDED, token.fence(), token.text())[0]
            : wasHeld && !outcome.isReleasedAsFailed();
    String cause =
        outcome.isCompleteCalled()
            ? "called complete, but that transaction did not commit"
            : "ended before a success was stored";
    String detail = "the job \"%s\" %s".formatted(token.fence(), cause);
    outcome.setVerdict(new Verdict(hasSucceeded, wasHeld ? "work-failed" : "lease-lost", detail));
  }
}
