package fencegate;

/** Whether a job ran here, or why it was skipped. */
// Do not add a constant: that breaks the exhaustive switches of applications.
public enum JobResult {
  /**
   * The job ran here, and no failure is known. If you called it inside a transaction, the run
   * succeeds only if that transaction commits.
   */
  RAN,
  /**
   * The job ran here, and has given up without an exception: it has called {@link
   * Lease#markFailed}, or has returned with its thread interrupted. A lost lease or a lost write is
   * an exception.
   */
  RAN_AND_FAILED,
  /** A run has succeeded for this time, or in this period. */
  ALREADY_DONE,
  /**
   * Another caller has the lock. Its run may still fail. If it does not run the time of {@link
   * Fencegate#onceFor}, the skip is logged as a warning.
   */
  RUNNING_ELSEWHERE,
  /** The run of {@link Fencegate#oncePer} that started in this period did not succeed. */
  LAST_RUN_FAILED,
  /**
   * The job was skipped for another reason, which the log has as a warning. Either its time {@link
   * Fencegate#isSuperseded is superseded}, or the lookup of the reason has failed.
   */
  SKIPPED;

  /** Takes a reason of {@code fencegate.skip_reason}. */
  static JobResult ofSkipReason(String reason) {
    return switch (reason) {
      case "done" -> ALREADY_DONE;
      case "running" -> RUNNING_ELSEWHERE;
      case "failed" -> LAST_RUN_FAILED;
      default -> SKIPPED;
    };
  }
}
