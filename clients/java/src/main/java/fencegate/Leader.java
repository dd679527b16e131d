package fencegate;

import java.time.Duration;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;

/** Runs a job whenever this client holds a lock, and interrupts it when the lock is lost. */
final class Leader {
  private static final long WATCH_INTERVAL_MILLIS = 50;
  private static final Duration RETRY_PAUSE = Duration.ofSeconds(1);

  private Leader() {}

  static <E extends Exception> void lead(
      Fencegate client, String name, LockOptions options, Job<E> job)
      throws E, InterruptedException {
    while (!client.isClosed()) {
      Lease lease;
      try {
        lease = client.lock(name, options);
      } catch (NoAnswerException e) {
        Errors.LOG.log(System.Logger.Level.WARNING, "standing for leader: " + e.getMessage());
        Thread.sleep(RETRY_PAUSE.toMillis());
        continue;
      } catch (IllegalStateException e) {
        if (client.isClosed()) {
          return;
        }
        throw e;
      }
      try {
        if (runTerm(lease, job)) {
          return;
        }
      } finally {
        lease.endQuietly();
      }
    }
  }

  /** Returns true if the job has ended by itself, and false after a loss. */
  private static <E extends Exception> boolean runTerm(Lease lease, Job<E> job)
      throws E, InterruptedException {
    var task =
        new FutureTask<Void>(
            lease.wrap(
                () -> {
                  job.run(lease);
                  return null;
                }));
    // In a thread of its own, the job's interruption cannot be mistaken for the caller's.
    Thread worker = Threads.start("leader", task);
    boolean isLost;
    try {
      do {
        worker.join(WATCH_INTERVAL_MILLIS);
        isLost = lease.mayBeLost();
      } while (worker.isAlive() && !isLost);
    } finally {
      worker.interrupt();
      // Two terms of one process must not overlap.
      worker.join();
    }
    try {
      task.get();
    } catch (ExecutionException e) {
      if (e.getCause() instanceof Error error) {
        throw error;
      }
      if (!isLost) {
        lease.markFailed();
        @SuppressWarnings("unchecked") // The job throws E, or an unchecked exception.
        E cause = (E) e.getCause();
        throw cause;
      }
    }
    return !isLost;
  }
}
