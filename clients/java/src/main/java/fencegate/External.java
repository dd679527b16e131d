package fencegate;

import java.time.Duration;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;

/**
 * Calls the program's own lock service. A call stays in its thread, because many locks belong to
 * one. It runs without the thread's leases, because the locks may be in a guarded table.
 */
record External(OutsideLock lock) implements Grant.ExternalLock {
  /** After this time the thread is interrupted. */
  private static final Duration TIMEOUT = Duration.ofSeconds(30);

  @Override
  public boolean renew() {
    return call(lock::renew, TIMEOUT);
  }

  @Override
  public void release(boolean isReplaced) {
    call(
        () -> {
          if (isReplaced) {
            lock.releaseAfterTakeover();
          } else {
            lock.release();
          }
          return true;
        },
        TIMEOUT);
  }

  static boolean call(Callable<Boolean> request, Duration timeout) {
    Thread caller = Thread.currentThread();
    var end = new CompletableFuture<Void>().orTimeout(timeout.toNanos(), TimeUnit.NANOSECONDS);
    CompletableFuture<Void> alarm =
        end.exceptionally(late -> {
          caller.interrupt();
          return null;
        });
    Context before = Context.replace(Context.UNGUARDED);
    try {
      return request.call();
    } catch (Exception e) {
      if (end.isDone()) {
        throw new NoAnswerException(
            "the other lock service did not answer within " + timeout.toSeconds() + " s", e);
      }
      if (e instanceof InterruptedException) {
        caller.interrupt();
      }
      throw new FencegateException("the other lock service has failed: " + e, e);
    } finally {
      Context.replace(before);
      if (!end.complete(null)) {
        // The program must not see the alarm's interrupt.
        alarm.join();
        Thread.interrupted();
      }
    }
  }
}
