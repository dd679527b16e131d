package fencegate;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.function.Function;

/**
 * One call of {@code oncePer} or {@code onceFor}: runs the job, or says why it is skipped.
 *
 * <p>If a job of {@code onceFor} leaves a write open in a transaction that it has begun, that is
 * rolled back, and the call throws. If other code has begun it, such as a pool that turns
 * autocommit off, the call returns {@code RAN}, and the run succeeds if the transaction commits
 * later. With {@code withExactlyOnce}, that transaction is rolled back too. Under {@code oncePer}
 * or {@code lead}, an open write only causes a warning, and can still commit.
 *
 * <p>A job inside a transaction holds its lock until that ends, so one transaction cannot run the
 * same job for two scheduled times. From Spring 6.2 on, the job fails if a {@code NESTED}
 * transaction around it is rolled back.
 */
final class Once {
  /** For how long it outlasts a restart of Postgres. The scheduler may not call again for a day. */
  private static final Duration MAX_OUTAGE = Duration.ofSeconds(30);

  private static final Duration RETRY_PAUSE = Duration.ofMillis(500);

  /** The pauses of a wait for a run elsewhere double from the first to the longest. */
  private static final Duration FIRST_POLL_PAUSE = Duration.ofMillis(50);

  private static final Duration LONGEST_POLL_PAUSE = Duration.ofSeconds(1);

  private static final String SKIP_REASON =
      "select reason, detail, false from fencegate.skip_reason(?)";
  private static final String SKIP_REASON_FOR =
      """
      select reason, detail, reason = 'running' and not exists (
                 select from fencegate.fences where name = fence and held and scheduled_for = wanted)
        from (select ?::text, fencegate.scheduled_time(?)) job (fence, wanted),
             fencegate.skip_reason(fence, wanted, ?)\
      """;

  /**
   * A row of {@code fencegate.skip_reason}. The reason is empty if its lookup has failed. A blocked
   * time is still due, and the holder does not run it.
   */
  private record Skip(String reason, String detail, boolean isBlocked) {
    boolean mayBeRunning() {
      return reason.equals("running") || reason.isEmpty();
    }
  }

  private final Postgres service;
  private final String name;
  private final Acquisition.Terms terms;
  private final Duration wait;
  private final Acquisition acquisition;

  /** With a wait of zero, a run elsewhere is a reason to skip. */
  Once(Postgres service, String name, Acquisition.Terms terms, Duration wait) {
    this.service = service;
    this.name = name;
    this.terms = terms;
    this.wait = wait;
    this.acquisition = new Acquisition(service, List.of(name), terms);
  }

  static boolean isSuperseded(Postgres service, String name, String scheduled) {
    return "superseded".equals(service.pool.query(SKIP_REASON_FOR, name, scheduled, false)[0]);
  }

  <E extends Exception> JobResult run(Function<List<Grant>, Lease> begin, Job<E> job) throws E {
    requireNotOwnLock();
    if (terms.isExactlyOnce() && SpringTransaction.isOpen()) {
      throw new IllegalStateException(
          "withExactlyOnce cannot report its verdict inside an open transaction:"
              + " begin the transaction inside the job");
    }
    Deadline end = Deadline.after(wait);
    for (Duration pause = FIRST_POLL_PAUSE; ; ) {
      boolean isLast = end.hasPassed();
      Optional<List<Grant>> granted = acquire();
      if (granted.isPresent()) {
        Lease lease = begin.apply(granted.get());
        return Jobs.run(lease, job, () -> awaitVerdict(lease));
      }
      Skip skip = querySkip();
      if (wait.isZero() && skip.mayBeRunning() && acquisition.mayHoldUnknowingly()) {
        throw new NoAnswerException(
            "the job \"%s\" has not run here: a request for its lock got no answer,".formatted(name)
                + " and may still hold it. Retry the job after its ttl",
            null);
      }
      if (wait.isZero() || !skip.mayBeRunning()) {
        return report(skip);
      }
      if (isLast || !sleep(Deadline.min(pause, end.remaining()))) {
        throw new LockHeldException("the wait has ended, and the job has not run: " + skip.detail);
      }
      pause = Deadline.min(pause.multipliedBy(2), LONGEST_POLL_PAUSE);
    }
  }

  /** The database would report the caller's own lease as a run elsewhere. */
  private void requireNotOwnLock() {
    service.requireNotHeld(List.of(name));
    if (terms.scheduledFor() != null && service.isKeptByThisThread(name)) {
      throw new IllegalStateException(
          "this thread's open transaction already holds the lock \"%s\": ".formatted(name)
              + "give each run a transaction of its own, inside onceFor");
    }
  }

  private Deadline outageLimit() {
    return Deadline.after(
        terms.once() == null ? MAX_OUTAGE : Deadline.min(MAX_OUTAGE, terms.once()));
  }

  /** Waits for no holder. An interrupt ends the wait for Postgres, and stays set. */
  private Optional<List<Grant>> acquire() {
    Deadline end = outageLimit();
    while (true) {
      try {
        return acquisition.attempt();
      } catch (NoAnswerException outage) {
        if (end.isBefore(Deadline.after(RETRY_PAUSE)) || !sleep(RETRY_PAUSE)) {
          throw outage;
        }
      }
    }
  }

  /** Ends a run whose job has returned, also through an outage. */
  private void awaitVerdict(Lease lease) {
    Deadline end = outageLimit();
    while (true) {
      try {
        lease.release();
        requestVerdict(lease.grants().get(0));
        return;
      } catch (FencegateException e) {
        boolean mayPass =
            e instanceof NoAnswerException || Errors.hasState(e, Errors.LOCK_NOT_AVAILABLE);
        if (!mayPass || end.hasPassed() || service.isClosed() || !sleep(RETRY_PAUSE)) {
          reportMissingVerdict(e);
          return;
        }
      }
    }
  }

  /** The period of {@code oncePer} is used either way, so its caller has nothing to retry. */
  private void reportMissingVerdict(FencegateException cause) {
    String message =
        "the outcome of the job \"%s\" is unknown: %s".formatted(name, cause.getMessage());
    if (terms.scheduledFor() != null) {
      throw new NoAnswerException(
          message
              + ". Retry the job, which is skipped if it is done. Otherwise it runs again,"
              + " and must first read what this run has committed",
          cause);
    }
    Errors.LOG.log(Level.WARNING, message);
  }

  /** Without {@code withExactlyOnce}, a transaction of the job's caller ends the run later. */
  private void requestVerdict(Grant grant) {
    if (grant.kind == Grant.Kind.OUTER) {
      return; // The verdict is up to `fencegate run`.
    }
    if (grant.isKeptOnlyByReaders()) {
      // Does not wait for the release, because the lease may expire before the readers end.
      endRunBesideTransactions(grant);
    } else if (terms.isExactlyOnce()) {
      grant.revoke();
    } else if (!grant.isKeptOnlyBy(transaction -> transaction.wasBegunUnder(grant))) {
      grant.repeatRelease();
    } else if (terms.scheduledFor() == null) {
      // It may be the caller's all the same: an ORM begins a transaction at its first statement.
      Errors.LOG.log(
          Level.WARNING, "job left a write open, and fails unless that commits: " + grant.token);
    } else {
      if (grant.isKeptBy(Grant.Transaction::hasWritten)) {
        // The server may roll it back before it gives the verdict, and would then see no writer.
        grant.outcome.markFailed();
      }
      endRunBesideTransactions(grant);
    }
  }

  /** Ends the run beside its open transactions. If one of them has written, onceFor fails. */
  private void endRunBesideTransactions(Grant grant) {
    try {
      service.verdicts.endRun(grant.token, grant.outcome, false);
    } catch (FencegateException e) {
      if (!Errors.hasState(e, Errors.IN_USE)) {
        throw e;
      }
      Errors.LOG.log(Level.WARNING, "job left a transaction open that had written: " + grant.token);
      // A scheduled time is run again, so its writes must not commit later. A period is not.
      if (terms.scheduledFor() != null) {
        grant.revoke();
      }
    }
    Verdict verdict = grant.outcome.verdict();
    if (verdict != null && verdict.isLeaseLost()) {
      grant.markLost();
    }
  }

  private Skip querySkip() {
    Object[] row;
    try {
      row =
          terms.scheduledFor() == null
              ? service.pool.queryForAcquisition(SKIP_REASON, name)
              : service.pool.queryForAcquisition(
                  SKIP_REASON_FOR, name, terms.scheduledFor(), terms.backfills());
    } catch (FencegateException e) {
      return new Skip("", name + ", for an unknown reason: " + e.getMessage(), false);
    }
    return new Skip((String) row[0], (String) row[1], (Boolean) row[2]);
  }

  private static JobResult report(Skip skip) {
    JobResult result = JobResult.ofSkipReason(skip.reason);
    boolean isRoutine =
        result == JobResult.ALREADY_DONE
            || result == JobResult.RUNNING_ELSEWHERE && !skip.isBlocked;
    Errors.LOG.log(isRoutine ? Level.INFO : Level.WARNING, "job skipped: " + skip.detail);
    return result;
  }

  /** Returns false after an interrupt, which stays set. */
  private static boolean sleep(Duration time) {
    try {
      Thread.sleep(time.toMillis());
      return true;
    } catch (InterruptedException e) {
      Thread.currentThread().interrupt();
      return false;
    }
  }
}
