package fencegate;

/** Requests the verdict on a job's run, and notes it in the run's {@link Outcome}. */
final class Verdicts {
  private static final String END_RUN =
      """
      select verdict = 'succeeded', reason, detail
        from fencegate.end_run(?, ?, failed => ?, called_complete => ?, end_writers => ?)""";
  private static final String HAS_SUCCEEDED = "select fencegate.has_succeeded(?, ?)";

  private final Pool pool;

  Verdicts(Pool pool) {
    this.pool = pool;
  }

  /** Returns false, and changes nothing, if the schema is too old. */
  boolean endRun(Token token, Outcome outcome, boolean endsWriters) {
    Object[] row =
        OlderReleases.queryUnlessOld(
            pool,
            outcome.isScheduled() ? END_RUN : END_RUN + OlderReleases.REQUIRE_VERDICT_FOR_ONCE,
            token.fence(),
            token.text(),
            outcome.hasFailed(),
            outcome.isCompleteCalled(),
            endsWriters);
    if (row != null) {
      outcome.setVerdict(new Verdict((Boolean) row[0], (String) row[1], (String) row[2]));
    }
    return row != null;
  }

  /** Does not wait for the release, because the lease may expire before the readers end. */
  void endRunBesideReaders(Token token, Outcome outcome) {
    if (endRun(token, outcome, false)) {
      return;
    }
    boolean isHeld = true;
    try {
      if (outcome.isScheduled() && !outcome.isReleasedAsFailed()) {
        OlderReleases.queryUnlessOld(pool, Lease.COMPLETE, token.fence(), token.text());
      }
    } catch (FencegateException e) {
      if (RefusalReason.of(e) != RefusalReason.STALE) {
        throw e;
      }
      isHeld = false;
    }
    readStored(token, outcome, isHeld);
  }

  /**
   * Reads what a plain release or {@code complete} has stored for a scheduled time. The schema of
   * 0.1.3 does not tell.
   */
  void readStored(Token token, Outcome outcome, boolean wasHeld) {
    Object[] row =
        outcome.isScheduled()
            ? OlderReleases.queryUnlessOld(pool, HAS_SUCCEEDED, token.fence(), token.text())
            : null;
    boolean hasSucceeded =
        row != null ? (Boolean) row[0] : wasHeld && !outcome.isReleasedAsFailed();
    String cause =
        outcome.isCompleteCalled()
            ? "called complete, but that transaction did not commit"
            : "ended before a success was stored";
    String detail = "the job \"%s\" %s".formatted(token.fence(), cause);
    outcome.setVerdict(new Verdict(hasSucceeded, wasHeld ? "work-failed" : "lease-lost", detail));
  }
}
