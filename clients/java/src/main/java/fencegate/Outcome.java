package fencegate;

import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicReference;

/** How the work under a grant has ended. The release writes it to the fence's history. */
final class Outcome {
  private enum Result {
    SUCCEEDED,
    FAILED,
    /** The caller never got the lease, or the client cannot see how its work ends. */
    UNRECORDED
  }

  private final Set<String> transactionIds = ConcurrentHashMap.newKeySet();
  private final AtomicReference<Result> result = new AtomicReference<>(Result.SUCCEEDED);
  private volatile boolean isJob;
  private volatile boolean isRun;
  private volatile boolean isScheduled;
  private volatile boolean isCompleteCalled;
  private volatile Verdict verdict;

  void markJob() {
    isJob = true;
  }

  /** Notes a job of {@code onceFor} or {@code oncePer}, which ends with the database's verdict. */
  void markRun(boolean hasScheduledTime) {
    isJob = true;
    isRun = true;
    isScheduled = hasScheduledTime;
  }

  /** A failure is final: neither of the next two methods undoes it. */
  void markFailed() {
    result.set(Result.FAILED);
  }

  void markUnrecorded() {
    result.compareAndSet(Result.SUCCEEDED, Result.UNRECORDED);
  }

  void markSucceeded() {
    result.compareAndSet(Result.UNRECORDED, Result.SUCCEEDED);
  }

  /** From now on, only the transaction with {@link Lease#complete} can store the success. */
  void markCompleteCalled() {
    isCompleteCalled = true;
  }

  void setVerdict(Verdict verdict) {
    boolean isFirst = this.verdict == null;
    this.verdict = verdict;
    // The caller knows of a failure that it has reported itself.
    if (isFirst && !verdict.hasSucceeded() && !hasFailed()) {
      Errors.LOG.log(System.Logger.Level.WARNING, verdict.detail());
    }
  }

  /** The verdict on a run, or null as long as there is none. */
  Verdict verdict() {
    return verdict;
  }

  /** Has the job count as failed unless this transaction of the server commits. */
  void dependOn(String transactionId) {
    transactionIds.add(transactionId);
  }

  Set<String> transactionIds() {
    return transactionIds;
  }

  boolean isJob() {
    return isJob;
  }

  boolean isRun() {
    return isRun;
  }

  boolean isScheduled() {
    return isScheduled;
  }

  boolean hasFailed() {
    return result.get() == Result.FAILED;
  }

  boolean isCompleteCalled() {
    return isCompleteCalled;
  }

  /** Postgres records a success in place of this failure if the completion has committed. */
  boolean isReleasedAsFailed() {
    return hasFailed() || isCompleteCalled;
  }

  boolean isUnrecorded() {
    return result.get() == Result.UNRECORDED;
  }

  boolean isSuccessStored() {
    return verdict != null && verdict.hasSucceeded();
  }
}
