package fencegate;

/** The database's verdict on a job's run: a row of {@code fencegate.end_run}. */
record Verdict(boolean hasSucceeded, String reason, String detail) {
  boolean isLeaseLost() {
    return !hasSucceeded && reason.equals("lease-lost");
  }
}
