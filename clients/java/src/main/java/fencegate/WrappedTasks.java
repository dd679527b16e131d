package fencegate;

import java.time.Duration;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.locks.LockSupport;
import java.util.function.BooleanSupplier;

/** Counts the tasks of {@link Lease#wrap}, so that a job can wait for them before it is done. */
final class WrappedTasks {
  /** The longest wait, because a task may be meant to run until the lease ends. */
  private static final Duration MAX_WAIT = Duration.ofSeconds(10);

  /** A task that has not begun by then counts as cancelled, or as unused. */
  private static final Duration MAX_START_DELAY = Duration.ofMillis(500);

  private static final Duration POLL_INTERVAL = Duration.ofMillis(5);

  private final AtomicInteger unstarted = new AtomicInteger();
  private final AtomicInteger running = new AtomicInteger();

  /** One task, which may run several times. */
  final class Task {
    private final AtomicBoolean hasStarted = new AtomicBoolean();

    void begin() {
      running.incrementAndGet();
      if (!hasStarted.getAndSet(true)) {
        unstarted.decrementAndGet();
      }
    }

    void end() {
      running.decrementAndGet();
    }
  }

  Task add() {
    unstarted.incrementAndGet();
    return new Task();
  }

  /** Waits until no task is running or about to start, or until the caller gives up. */
  void await(Duration limit, BooleanSupplier givesUp) {
    Deadline end = Deadline.after(Deadline.min(MAX_WAIT, limit));
    Deadline latestStart = Deadline.after(MAX_START_DELAY);
    while (!end.hasPassed() && !givesUp.getAsBoolean()) {
      // In this order: a task counts as running before it stops counting as unstarted.
      boolean mayStart = unstarted.get() > 0;
      if (running.get() > 0) {
        latestStart = Deadline.after(MAX_START_DELAY);
      } else if (!mayStart || latestStart.hasPassed()) {
        return;
      }
      LockSupport.parkNanos(POLL_INTERVAL.toNanos());
    }
  }
}
