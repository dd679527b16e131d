package fencegate;

import java.time.Duration;
import java.util.LinkedHashSet;
import java.util.Set;
import java.util.concurrent.locks.LockSupport;

/**
 * Repeats releases that met an outage or an open transaction. Otherwise waiters would wait for the
 * whole ttl, and for the fence of an external lock without end.
 */
final class Releaser {
  private static final Duration RETRY_PAUSE = Duration.ofMillis(200);

  private final Set<Grant> pending = new LinkedHashSet<>();
  private boolean isRunning;
  private boolean isClosed;

  synchronized void add(Grant grant) {
    pending.add(grant);
    if (!isRunning) {
      isRunning = true;
      Threads.start("releaser", this::run);
    }
  }

  synchronized void close() {
    isClosed = true;
  }

  private void run() {
    for (Grant grant; (grant = next()) != null; ) {
      if (!release(grant)) {
        add(grant);
        LockSupport.parkNanos(RETRY_PAUSE.toNanos());
      }
    }
  }

  /** Returns false if it has to be called again. */
  private static boolean release(Grant grant) {
    try {
      return grant.repeatRelease();
    } catch (NoAnswerException e) {
      return false;
    } catch (RuntimeException e) {
      Errors.warnOfFailedRelease(grant.token, e);
      return true;
    }
  }

  private synchronized Grant next() {
    Grant first = isClosed ? null : pending.stream().findFirst().orElse(null);
    pending.remove(first);
    isRunning = first != null;
    return first;
  }
}
