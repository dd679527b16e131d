package fencegate;

import java.time.Duration;
import java.util.concurrent.Semaphore;
import java.util.concurrent.locks.LockSupport;
import java.util.function.BooleanSupplier;

/**
 * Releases the leases that requests may have got whose responses were lost in an outage. Other
 * clients would wait for their whole ttl.
 */
final class Undos {
  /** Each one has a thread. */
  private static final int MAX_PENDING = 16;

  private static final Duration RETRY_PAUSE = Duration.ofMillis(500);

  private final Semaphore pending = new Semaphore(MAX_PENDING);
  private final BooleanSupplier isClosed;

  Undos(BooleanSupplier isClosed) {
    this.isClosed = isClosed;
  }

  /** Runs the undo in the background, until it gets a response or the lease has expired. */
  void add(Duration ttl, Runnable undo) {
    if (pending.tryAcquire()) {
      Deadline expiry = Deadline.after(ttl);
      Threads.start("undo", () -> repeat(undo, expiry));
    }
  }

  private void repeat(Runnable undo, Deadline expiry) {
    try {
      while (!expiry.hasPassed() && !isClosed.getAsBoolean()) {
        try {
          undo.run();
          return;
        } catch (NoAnswerException e) {
          LockSupport.parkNanos(RETRY_PAUSE.toNanos());
        }
      }
    } catch (RuntimeException e) {
      Errors.LOG.log(System.Logger.Level.DEBUG, "could not undo a request: " + e.getMessage());
    } finally {
      pending.release();
    }
  }
}
