package fencegate;

import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;

/** How the work under a grant has ended. The release writes it to the fence's history. */
final class Outcome {
  private enum Result {
    SUCCEEDED,
    FAILED,
    /** The caller never got the lease, so it does not count as a run. */
    UNUSED
  }

  private final Set<String> transactionIds = ConcurrentHashMap.newKeySet();
  private volatile Result result = Result.SUCCEEDED;
  private volatile boolean isJob;

  void markJob() {
    isJob = true;
  }

  void markFailed() {
    result = Result.FAILED;
  }

  void markUnused() {
    result = Result.UNUSED;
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

  boolean hasFailed() {
    return result == Result.FAILED;
  }

  boolean isUnused() {
    return result == Result.UNUSED;
  }
}
